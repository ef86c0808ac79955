//! `holdfast conns`: lists the connections of a running node, like `ss`.

use std::{
    fmt::Display,
    io::{self, IsTerminal, Write},
    process::ExitCode,
};

use admin::{
    AdminClient, ConnMode, ConnPage, ConnRow, ConnStandby, ConnStats, ConnTls, Coverage, Filter,
    filter::{Expression, Side},
};

use crate::{
    cli::ConnsArgs,
    commands::{node_socket, status},
    exit::Failure,
    output::{
        self,
        text::{self, Table},
    },
};

const TABLE_ROWS: usize = 1000;
const COLUMNS: [&str; 19] = [
    "STATE", "RECV-Q", "SEND-Q", "LOCAL", "REMOTE", "SERVICE", "MODE", "BACKEND", "SOURCE", "IN",
    "OUT", "RTT", "CWND", "RETRANS", "IDLE", "GROUP", "REPLAY", "STANDBY", "TLS",
];

/// Lists the connections that match the filter.
///
/// # Errors
/// Fails if the filter is invalid, the node is unreachable or truncates the list, or writing the output fails.
pub fn conns(args: &ConnsArgs) -> anyhow::Result<ExitCode> {
    let expression = validate_filter(&args.filter)?;
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    let limit = args.limit.unwrap_or(if args.json { usize::MAX } else { TABLE_ROWS });
    let page = client.connections(&expression, limit).map_err(|error| status::failure(&error))?;
    if page.total == 0 {
        let status = client.status().map_err(|error| status::failure(&error))?;
        anyhow::ensure!(
            status.knows_counts(),
            "cannot list the connections: this node does not hold them; run this command on the primary"
        );
    }

    let text = if args.json { serde_json::to_string(&page.rows)? + "\n" } else { render(&page) };
    output::stdout().write_all(text.as_bytes())?;
    output::warnings::print(&page.warnings);
    if page.matched == 0 && page.total > 0 && !args.json {
        explain_sides(&expression);
    }
    check_complete(&page, limit)?;
    Ok(ExitCode::SUCCESS)
}

/// Fails if the node's own row limit, rather than the requested `limit`, truncated the list.
fn check_complete(page: &ConnPage, limit: usize) -> anyhow::Result<()> {
    let (rows, matched) = (page.rows.len(), page.matched);
    anyhow::ensure!(
        rows >= limit || rows as u64 >= matched,
        "the list is truncated: {matched} connections match, but the node returns at most {rows}; use a filter to \
         list them in parts"
    );
    Ok(())
}

/// Joins and validates a filter from the command line, so that errors are reported without contacting a node.
///
/// # Errors
/// Fails if the filter is invalid. The message marks the position of the error.
pub fn validate_filter(words: &[String]) -> Result<String, Failure> {
    let expression = words.join(" ");
    match Filter::parse(&expression) {
        Ok(_) => Ok(expression),
        Err(error) => {
            let marker = " ".repeat(error.column.saturating_sub(1));
            let message = error.message;
            Err(Failure::usage(format!("invalid filter: {message}\n  {expression}\n  {marker}^")))
        }
    }
}

/// Prints a hint if a filter that has matched nothing may have confused the sides of a connection. For a script,
/// that result is routine.
pub fn explain_sides(expression: &str) {
    if !io::stderr().is_terminal() {
        return;
    }

    let has_side = |test: &Expression| matches!(test, Expression::Address { side, .. } | Expression::Port { side, .. } if *side != Side::Any);
    if Filter::parse(expression).is_ok_and(|filter| filter.tests().iter().any(has_side)) {
        output::eprint_line(
            "note: src and sport select the node's side, and dst and dport the client or the backend; host and port \
             select any side",
        );
    }
}

pub fn table(rows: &[ConnRow]) -> String {
    let visible = COLUMNS.map(|column| applies_to_any(column, rows));
    let mut table = Table::with_headings(&only_visible(COLUMNS, &visible));
    for row in rows {
        table.row(only_visible(cells(row), &visible));
    }
    table.render(0)
}

fn render(page: &ConnPage) -> String {
    let shown = page.rows.len() as u64;
    let more = page.matched.saturating_sub(shown);
    let suffix = if more > 0 {
        format!(" ({more} more match; raise --limit to show them)")
    } else {
        String::new()
    };
    format!("{}{shown} of {} connections{suffix}\n", table(&page.rows), page.total)
}

/// Returns whether a column applies to any of the rows. The table omits the other columns.
fn applies_to_any(column: &str, rows: &[ConnRow]) -> bool {
    match column {
        "MODE" => rows.iter().any(|row| row.mode.is_some()),
        "BACKEND" | "SOURCE" => rows.iter().any(|row| row.backend.is_some()),
        "GROUP" => rows.iter().any(|row| row.group.is_some()),
        "REPLAY" => rows.iter().any(|row| row.stats.replay.is_some()),
        "STANDBY" => rows.iter().any(|row| row.stats.standby.is_some()),
        "TLS" => rows.iter().any(|row| row.stats.tls.is_some()),
        "RECV-Q" | "SEND-Q" | "RTT" | "CWND" | "RETRANS" => {
            rows.is_empty() || rows.iter().any(|row| !row.forwarded)
        }
        _ => true,
    }
}

fn only_visible<T>(cells: [T; COLUMNS.len()], visible: &[bool]) -> Vec<T> {
    cells
        .into_iter()
        .zip(visible)
        .filter_map(|(cell, is_visible)| is_visible.then_some(cell))
        .collect()
}

/// Formats a connection, with one cell for each of [`COLUMNS`].
fn cells(row: &ConnRow) -> [String; COLUMNS.len()] {
    let backend = row.backend.as_deref();
    // A forwarded connection has a single state, and the node cannot see the endpoints' queues.
    let leg = backend.filter(|_| !row.forwarded);
    let known = |text: String| if row.forwarded { "-".into() } else { text };

    [
        both(row.state, leg.map(|leg| leg.state)),
        known(both(row.stats.recv_queue, leg.map(|leg| leg.stats.recv_queue))),
        known(both(row.stats.send_queue, leg.map(|leg| leg.stats.send_queue))),
        row.local.to_string(),
        remote(row),
        text::printable(&row.service),
        row.mode.map_or("-", ConnMode::name).into(),
        backend.map_or("-".into(), |backend| text::printable(&backend.name)),
        source(row),
        text::bytes(row.stats.bytes_in),
        text::bytes(row.stats.bytes_out),
        known(both(rtt(&row.stats), leg.map(|leg| rtt(&leg.stats)))),
        known(both(text::bytes(row.stats.cwnd), leg.map(|leg| text::bytes(leg.stats.cwnd)))),
        known(both(row.stats.retransmissions, leg.map(|leg| leg.stats.retransmissions))),
        row.stats.idle_us.map_or("-".into(), text::duration_us),
        row.group.unwrap_or(0).to_string(),
        replay(&row.stats),
        row.stats.standby.as_ref().map_or("-".into(), standby),
        row.stats.tls.as_deref().map_or("-".into(), tls),
    ]
}

/// Formats the client's address, followed by that of its proxy, if any.
fn remote(row: &ConnRow) -> String {
    match row.client {
        Some(client) => format!("{client} via {}", row.remote),
        None => row.remote.to_string(),
    }
}

/// Formats the endpoint from which the backend sees the connection.
fn source(row: &ConnRow) -> String {
    row.backend.as_ref().map_or("-".into(), |backend| backend.local.to_string())
}

/// Formats a value as `client/backend`, or just `client` if there is no backend leg.
fn both(client: impl Display, backend: Option<impl Display>) -> String {
    backend.map_or_else(|| client.to_string(), |backend| format!("{client}/{backend}"))
}

fn replay(stats: &ConnStats) -> String {
    let state = stats.replay.map_or("-", coverage);
    let cause = stats.replay_cause.as_ref();
    cause.map_or_else(|| state.into(), |cause| format!("{state}:{}", text::printable(cause)))
}

fn standby(standby: &ConnStandby) -> String {
    text::printable(&match standby {
        ConnStandby::Protected { backend: None } => "protected".into(),
        ConnStandby::Protected { backend: Some(name) } => format!("protected:{name}"),
        ConnStandby::Unprotected { cause } => format!("unprotected:{cause}"),
    })
}

fn tls(tls: &ConnTls) -> String {
    let names = [("sni", &tls.server_name), ("alpn", &tls.alpn), ("client", &tls.client_name)];
    // Quoting keeps a name from imitating another field.
    let named = |(key, name): (&str, &Option<String>)| Some(format!(" {key}={:?}", name.as_ref()?));
    let names: String = names.into_iter().filter_map(named).collect();
    let resumed = if tls.resumed { " resumed" } else { "" };
    text::printable(&format!("{} {}{resumed}{names}", tls.version, tls.cipher_suite))
}

fn coverage(coverage: Coverage) -> &'static str {
    match coverage {
        Coverage::Covered => "covered",
        Coverage::Replayed => "replayed",
        Coverage::Uncovered => "uncovered",
        Coverage::Diverged => "diverged",
    }
}

fn rtt(stats: &ConnStats) -> String {
    stats.rtt_us.map_or("-".into(), text::duration_us)
}

#[cfg(test)]
mod tests {
    use admin::{BackendLeg, ConnStats, TcpState};

    use super::*;

    fn row() -> ConnRow {
        ConnRow {
            group: None,
            shard: 0,
            state: TcpState::Established,
            local: ([10, 77, 0, 100], 5432).into(),
            remote: ([10, 77, 0, 9], 40_000).into(),
            service: "db".into(),
            stats: ConnStats {
                recv_queue: 1,
                send_queue: 2,
                rtt_us: Some(120),
                rtt_var_us: Some(10),
                rto_us: 200_000,
                cwnd: 14_336,
                mss: 1460,
                retransmissions: 5,
                bytes_in: 6,
                bytes_out: 7,
                ..ConnStats::default()
            },
            client: None,
            backend: None,
            standby_backend: None,
            forwarded: false,
            mode: None,
        }
    }

    fn relayed() -> ConnRow {
        let backend = BackendLeg {
            name: "pg1\x1b[2J".into(),
            pool: Some("db".into()),
            state: TcpState::SynSent,
            local: ([10, 77, 0, 100], 2000).into(),
            remote: ([10, 0, 5, 11], 5432).into(),
            stats: ConnStats {
                recv_queue: 3,
                send_queue: 4,
                rto_us: 1_000_000,
                cwnd: 14_600,
                mss: 1460,
                retransmissions: 11,
                bytes_in: 8,
                bytes_out: 9,
                idle_us: Some(1),
                ..ConnStats::default()
            },
        };
        ConnRow { backend: Some(Box::new(backend)), ..row() }
    }

    fn lines(rows: Vec<ConnRow>) -> Vec<String> {
        let text =
            render(&ConnPage { matched: rows.len() as u64, total: 9, rows, warnings: Vec::new() });
        text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn relayed_connection_is_one_row_with_its_backend() {
        let lines = lines(vec![relayed(), row()]);
        assert_eq!(
            lines,
            [
                "STATE RECV-Q SEND-Q LOCAL REMOTE SERVICE BACKEND SOURCE IN OUT RTT CWND RETRANS IDLE",
                "established/syn-sent 1/3 2/4 10.77.0.100:5432 10.77.0.9:40000 db pg1\\u{1b}[2J \
                 10.77.0.100:2000 6 B 7 B 120 us/- 14.0 KiB/14.3 KiB 5/11 -",
                "established 1 2 10.77.0.100:5432 10.77.0.9:40000 db - - 6 B 7 B 120 us 14.0 KiB 5 -",
                "2 of 9 connections",
            ]
        );
    }

    #[test]
    fn forwarded_connection_has_bytes_instead_of_queues() {
        let forwarded = || ConnRow { forwarded: true, ..relayed() };
        let only_forwarded = lines(vec![forwarded()]);
        assert_eq!(only_forwarded[0], "STATE LOCAL REMOTE SERVICE BACKEND SOURCE IN OUT IDLE");
        let row = "established 10.77.0.100:5432 10.77.0.9:40000 db pg1\\u{1b}[2J 10.77.0.100:2000 6 B 7 B -";
        assert_eq!(only_forwarded[1], row);
        let mixed = lines(vec![forwarded(), self::row()]);
        assert!(mixed[1].starts_with("established - - 10.77.0.100:5432"), "{mixed:?}");
        assert!(mixed[2].starts_with("established 1 2 10.77.0.100:5432"), "{mixed:?}");
    }

    #[test]
    fn mode_has_a_column_and_a_field() {
        let late = ConnRow { forwarded: true, mode: Some(ConnMode::LateBound), ..relayed() };
        assert_eq!(serde_json::to_value(&late).unwrap()["mode"], "late-bound");

        let lines = lines(vec![late]);
        assert_eq!(lines[0], "STATE LOCAL REMOTE SERVICE MODE BACKEND SOURCE IN OUT IDLE");
        assert!(lines[1].contains(" db late-bound pg1"), "{lines:?}");
    }

    #[test]
    fn truncation_by_the_node_is_an_error() {
        let page = |matched| ConnPage { matched, rows: vec![row(), row()], ..ConnPage::default() };
        assert!(check_complete(&page(2), usize::MAX).is_ok());
        assert!(check_complete(&page(3), 2).is_ok(), "the user requested this limit");
        let error = check_complete(&page(3), usize::MAX).unwrap_err().to_string();
        assert!(error.contains("3 connections match, but the node returns at most 2"), "{error}");
    }

    #[test]
    fn backend_column_is_omitted_without_relays() {
        let lines = lines(vec![row()]);
        assert_eq!(
            lines[0],
            "STATE RECV-Q SEND-Q LOCAL REMOTE SERVICE IN OUT RTT CWND RETRANS IDLE"
        );
        let row = "established 1 2 10.77.0.100:5432 10.77.0.9:40000 db 6 B 7 B 120 us 14.0 KiB 5 -";
        assert_eq!(lines[1], row);
    }

    #[test]
    fn replay_has_a_column_and_a_field() {
        let mut replayed = relayed();
        replayed.stats.replay = Some(Coverage::Replayed);
        assert_eq!(serde_json::to_value(&replayed).unwrap()["replay"], "replayed");
        let lines = lines(vec![replayed, row()]);
        let last: Vec<_> = lines.iter().filter_map(|line| line.rsplit(' ').next()).collect();
        assert_eq!(last[..3], ["REPLAY", "replayed", "-"]);
    }

    #[test]
    fn names_from_a_tls_client_are_escaped() {
        let mut row = row();
        row.stats.tls = Some(Box::new(ConnTls {
            version: "TLSv1.3".into(),
            cipher_suite: "AES".into(),
            client_name: Some("a\"\n\x1b[2J".into()),
            ..ConnTls::default()
        }));
        let lines = lines(vec![row]);
        assert!(lines[1].ends_with(r#" TLSv1.3 AES client="a\"\n\u{1b}[2J""#), "{lines:?}");
    }

    /// External programs depend on these fields, which predate relays.
    #[test]
    fn connection_json_fields_are_stable() {
        let json = serde_json::to_value(row()).unwrap();
        let expected = serde_json::json!({
            "shard": 0, "state": "established", "local": "10.77.0.100:5432",
            "remote": "10.77.0.9:40000", "service": "db", "recv_queue": 1, "send_queue": 2,
            "rtt_us": 120, "rtt_var_us": 10, "rto_us": 200_000, "cwnd": 14_336, "mss": 1460,
            "retransmissions": 5, "bytes_in": 6, "bytes_out": 7, "idle_us": null,
        });
        assert_eq!(json, expected);
        let mut relayed = serde_json::to_value(relayed()).unwrap();
        let backend = relayed.as_object_mut().and_then(|row| row.remove("backend")).unwrap();
        assert_eq!(relayed, expected, "the client's fields must stay at the top level");
        assert_eq!(backend["remote"], "10.0.5.11:5432");
    }
}
