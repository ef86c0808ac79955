//! The sections of the screen below the header.

use std::{iter, time::Duration};

use admin::{BackendStatus, EventRecord, PoolStatus, PortStatus, Status};
use controlplane::status::{PathStatus, PeerStatus};
use ratatui::text::Line;

use super::lines::{self, BAD, DIM, PLAIN, STRONG, WARN};
use crate::{
    commands::{backends, status},
    output::{
        history::{SAMPLES, Sample},
        text,
    },
};

/// Renders the current measurements with bar charts of recent minutes. `interval` is the sampling interval.
pub fn measurements(
    status: &Status,
    samples: &[Sample],
    interval: Duration,
    width: usize,
) -> Vec<Line<'static>> {
    let rates = |received: String, sent: String| format!("{received}/s in, {sent}/s out");
    let time = |ns: Option<u64>| ns.map_or_else(|| "-".into(), text::duration_ns);
    let numbers = samples.last().map(|last| {
        [
            rates(text::bytes(last.received), text::bytes(last.sent)),
            rates(text::count(last.packets_received), text::count(last.packets_sent)),
            format!("median {}, p99 {}", time(last.p50_ns), time(last.p99_ns)),
        ]
    });
    // Rates are available only after the second poll.
    let [throughput, packets, latency] = numbers.unwrap_or_else(|| ["-"; 3].map(Into::into));
    let open = text::count(status.connections.open);
    let connections = format!("{open}, {} half-open", text::count(status.connections.half_open));
    let connections = text::if_known(status.knows_counts(), connections);

    let line = |name: &str, numbers: &str, value: fn(&Sample) -> Option<u64>| {
        let text = format!("{name:11} {numbers:35} ");
        let columns = width.saturating_sub(text.len());
        // Each bar covers at least two samples, so that a late sample does not leave a gap.
        let samples_each = u32::try_from(SAMPLES.div_ceil(columns.max(1)).max(2));
        let each_ms = (interval * samples_each.unwrap_or(u32::MAX)).as_millis() as u64;
        let values = samples.iter().map(|sample| (sample.unix_ms / each_ms, value(sample)));
        Line::from(text + &lines::bars(&values.collect::<Vec<_>>(), columns))
    };
    vec![
        line("throughput", &throughput, |sample| Some(sample.received.saturating_add(sample.sent))),
        line("packets", &packets, |sample| {
            Some(sample.packets_received.saturating_add(sample.packets_sent))
        }),
        line("connections", &connections, |sample| Some(sample.connections)),
        line("latency", &latency, |sample| sample.p99_ns),
    ]
}

/// Renders the link state of the NICs, followed by their loss counters.
pub fn ports(ports: &[PortStatus], width: usize) -> Vec<Line<'static>> {
    let all_up = ports.iter().all(|port| port.carrier);
    let bonds = ports.iter().filter(|port| !port.members.is_empty());
    let bonds =
        bonds.map(|bond| if bond.members.iter().all(|member| member.up) { PLAIN } else { WARN });
    let styles =
        [if all_up { PLAIN } else { BAD }].into_iter().chain(bonds).chain(iter::repeat(WARN));
    let names = ["ports"].into_iter().chain(iter::repeat(""));
    let lines = status::ports::lines(ports).into_iter().zip(styles).zip(names);
    let line = |((text, style), name): ((String, _), &str)| {
        lines::wrap(&[(&format!("{name:12}"), PLAIN), (&text, style)], width, 12)
    };
    lines.flat_map(line).collect()
}

/// Renders the peers and the state of each path to them.
pub fn peers(peers: &[PeerStatus]) -> Vec<Line<'static>> {
    let path_state = |path: &PathStatus| if path.heard { "up" } else { "down" }.to_owned();
    let row = |peer: &PeerStatus| {
        let second = peer.second_link.as_ref();
        let is_reachable =
            peer.link.heard || second.is_some_and(|link| link.heard) || peer.lan.heard;
        let role = match &peer.state {
            None => "never seen".into(),
            Some(state) if is_reachable => state.clone(),
            Some(state) => format!("unreachable, was {state}"),
        };
        let all_up = peer.link.heard && second.is_none_or(|link| link.heard) && peer.lan.heard;
        let cells = vec![
            peer.name.clone(),
            role,
            if peer.in_sync { "yes" } else { "no" }.into(),
            path_state(&peer.link),
            second.map_or_else(|| "-".into(), path_state),
            path_state(&peer.lan),
        ];
        (cells, if peer.in_sync && all_up { PLAIN } else { BAD })
    };
    lines::table(&["node", "role", "in sync", "link", "link 2", "LAN"], peers.iter().map(row))
}

pub fn backends(status: &Status) -> Vec<Line<'static>> {
    let pools = &status.pools;
    let if_known = |cell| text::if_known(status.knows_counts(), cell);
    let row = |pool: &PoolStatus, backend: &BackendStatus| {
        let is_up = backend.health.as_ref().is_none_or(|health| health.state == "up")
            && backend.stale.is_none();
        let cells = vec![
            format!("{}/{}", pool.name, backend.name),
            backend.address.clone(),
            backends::health(backend),
            if_known(backend.weight.to_string()),
            if_known(text::count(backend.connections)),
            if_known(text::count(backend.failed)),
            if_known(text::bytes(backend.bytes_to)),
            if_known(text::bytes(backend.bytes_from)),
        ];
        (cells, if is_up { PLAIN } else { BAD })
    };
    let headings = ["backend", "address", "health", "weight", "clients", "failed", "tx", "rx"];
    let rows =
        pools.iter().flat_map(|pool| pool.backends.iter().map(move |backend| row(pool, backend)));
    if pools.is_empty() { Vec::new() } else { lines::table(&headings, rows) }
}

/// Renders the recent events, newest first.
pub fn events(events: &[EventRecord], width: usize) -> Vec<Line<'static>> {
    let event_lines = |event: &EventRecord| {
        let style = match event.severity.as_str() {
            "error" => BAD,
            "warning" => WARN,
            _ => STRONG,
        };
        let date = text::utc_ms(event.unix_ms);
        let time = date.get(11..19).unwrap_or_default();
        let description = crate::commands::events::with_group(event);
        let parts = [
            (time, DIM),
            ("  ", PLAIN),
            (&event.name, style),
            ("  ", PLAIN),
            (&description, PLAIN),
        ];
        lines::wrap(&parts, width, time.len() + 2)
    };
    let heading = lines::with_heading("recent events (UTC)", Vec::new());
    heading.into_iter().chain(events.iter().flat_map(event_lines)).collect()
}
