//! `holdfast events`: prints the event history of a running node.

use std::{process::ExitCode, thread, time::Duration};

use admin::{AdminClient, AdminError, EventRecord};

use crate::{
    cli::EventsArgs,
    commands::{node_socket, status},
    output::{self, text},
};

/// A query limit that exceeds the number of events a node retains.
pub const ALL: usize = 1_000_000;
/// Polling interval of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the events that the node has retained and, with `--follow`, new events as they occur.
pub fn events(args: &EventsArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    let fetch = |after| client.events(after, ALL);
    let mut last = None;
    loop {
        let records =
            events_after(last.as_ref(), fetch).map_err(|error| status::failure(&error))?;
        let mut lines = String::new();
        for record in &records {
            lines += &if args.json { serde_json::to_string(record)? } else { line(record) };
            lines.push('\n');
        }
        if !output::print_next(&lines)? || !args.follow {
            return Ok(ExitCode::SUCCESS);
        }
        last = records.into_iter().last().or(last);
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the events after `last`. `fetch` returns the events with a sequence number above its argument. Numbering
/// restarts at 1 with each incarnation, so `last` is fetched again to detect a restart.
pub fn events_after(
    last: Option<&EventRecord>,
    fetch: impl Fn(u64) -> Result<Vec<EventRecord>, AdminError>,
) -> Result<Vec<EventRecord>, AdminError> {
    let Some(last) = last else { return fetch(0) };
    let mut records = fetch(last.seq.saturating_sub(1))?;
    match records.first() {
        Some(first) if first == last => {
            records.remove(0);
            Ok(records)
        }
        // The node has already evicted `last`, so some events were missed.
        Some(first) if first.seq > last.seq => Ok(records),
        _ => fetch(0),
    }
}

fn line(record: &EventRecord) -> String {
    let time = text::utc_ms(record.unix_ms);
    format!(
        "{time}  {:19}  {}",
        text::printable(&record.name),
        text::printable(&with_group(record))
    )
}

/// Returns an event's text, prefixed with its group if it has one.
pub fn with_group(record: &EventRecord) -> String {
    record.group.map(|group| format!("group {group}: ")).unwrap_or_default() + &record.text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(seq: u64, unix_ms: u64) -> EventRecord {
        let (severity, name, text) = ("info".into(), "took_over".into(), "it\x1b[2Jdied".into());
        EventRecord { group: None, seq, unix_ms, severity, name, text }
    }

    fn fetch(stored: &[EventRecord]) -> impl Fn(u64) -> Result<Vec<EventRecord>, AdminError> {
        move |after| Ok(stored.iter().filter(|record| record.seq > after).cloned().collect())
    }

    #[test]
    fn event_line_escapes_control_characters() {
        let line = line(&record(1, 1_000));
        assert_eq!(line, "1970-01-01T00:00:01.000Z  took_over            it\\u{1b}[2Jdied");
    }

    #[test]
    fn follows_events_across_a_restart() {
        let run = [record(1, 10), record(2, 20), record(3, 30)];
        assert_eq!(events_after(None, fetch(&run)).unwrap(), run);
        assert_eq!(events_after(Some(&run[1]), fetch(&run)).unwrap(), run[2..]);
        assert_eq!(events_after(Some(&run[2]), fetch(&run)).unwrap(), []);
        assert_eq!(
            events_after(Some(&run[0]), fetch(&run[2..])).unwrap(),
            run[2..],
            "the second event was missed"
        );
        let next = [record(1, 40), record(2, 50)];
        assert_eq!(events_after(Some(&run[1]), fetch(&next)).unwrap(), next);
        assert_eq!(events_after(Some(&run[2]), fetch(&next)).unwrap(), next);
    }
}
