//! Generates `docs/events.md` from the doc comments of the event enums, and from the table below.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::page::{self, header, read, row};
use crate::source::{between, files, identifier, members};

/// One `NAME: TEXT` line per event, with the description of an event that is not an enum variant, or the action for a
/// variant of `worker::Event`.
const DESCRIPTIONS: &str = "\
address_conflict: Action: Remove the VIP from the logged host. On a direct backend, [set `arp_ignore`](client-address.md#direct-server-return) instead.
backend_address: A backend's DNS name gained, changed or lost its address.
backend_command: An operator drained, disabled or enabled a backend, or changed its weight.
backend_failing: A backend [fails real clients](health-checks.md#failing-backends), whatever its checks show. Action: Check its service \
    port, and that it accepts connections from the VIP.
backend_recovered: A failing backend has served a client again, or has had none for five minutes.
backend_down: Action: See `holdfast backends` for the cause. The backend must accept connections from the nodes' own \
    addresses.
backend_unnamed: A backend's DNS name did not resolve to a usable address, so the previous address, if any, is kept. A name that no longer exists loses it after 30 s. \
    Action: Check the name, `/etc/hosts` and `/etc/resolv.conf`.
backends_left_out: A DNS name has more addresses than the backend's `servers` setting. Action: Raise `servers`.
backend_stale: Action: [Resynchronize it](backend-failover.md#stale-backends).
backends_unreachable: Action: Check that this node can reach the backends and that they accept connections from it.
buffers_low: Action: See [Buffers](sizing.md#buffers).
overloaded: Action: See [Overload](sizing.md#overload).
silent_peers_reset: Action: Find out why these peers are unreachable, and see [Overload](sizing.md#overload).
claim_called_off: The `node.claim` command was canceled by a role change.
claim_done: The `node.claim` command succeeded.
claim_failed: The `node.claim` command failed, and will be retried. Action: Run it manually, because clients may be \
    unable to reach the VIPs.
client_certificate_refused: A client's certificate was refused. Each worker logs up to ten of these per second.
connection_ended: A connection ended. See the [connection log](load-balancing.md#connection-log).
connection_opened: A backend accepted a client of a service with `log_connections = \"start_and_end\"`.
connection_refused: `allow`, `deny` or a limit turned a client away.
connections_omitted: The connection log has reached its rate limit, and omitted this many lines.
digest_mismatch: Action: See `diverged`.
disconnected: An operator [ended connections](operations.md#disconnect-clients). The event has the filter and their number.
fence_began: The fence command started. Action: See `fencing`.
fence_called_off: Fencing was canceled because the peer responded again.
fence_done: The fence command succeeded. Action: See `fencing`.
limit_reached: Action: See [Limits](sizing.md#limits) before you raise the logged key.
metrics: The node started listening on `metrics.listen`.
metrics_failed: The node cannot listen on `metrics.listen`, and retries every 5 s. Action: Free the port, or add the address.
no_backend: Action: See `holdfast backends` for the cause. Backends must be reachable and accept connections from the \
    VIP.
no_return_route: A backend of a transparent pool is not down, but sent no reply to a client's address. This is logged at \
    most once a minute. Action: [Route its replies through a VIP](client-address.md).
not_flooded: Action: Configure the switch for [flood mode](flood-mode.md).
pool_down: Action: See `backend_down`.
record_refused: Action: See `log_refused`.
resumed_outdated: Action: See `survivor_started`.
register_answers: The register in etcd became available.
register_keeper_ended: The etcd client could not start, so roles cannot change. Action: Fix the logged cause, and restart the node.
register_leader: This voter became the Raft leader.
register_silent: etcd is unreachable, so roles cannot change. Action: Check etcd and the path to it.
register_unfit: etcd refuses writes, or its key is missing or has an unexpected value. Action: Apply the logged remedy, or \
    [repair the key](recovery.md#repair-the-key-in-etcd).
register_lost: A majority of the voters lost their state, and cannot create a new register yet. Action: Apply the \
    [remedy](recovery.md#restore-or-rebuild-several-machines) in the message.
register_voter_ended: This voter stopped voting because it could not save its state. Action: Repair the disk. The voter then resumes by itself.
register_voter_resumed: This voter can save its state again.
stalled: Action: Give the workers [dedicated cores](sizing.md#cores).
voter_heard: Another Raft voter became reachable.
voter_silent: A Raft voter has been unreachable for 10 s. Action: Restore it before another failure leaves the voters \
    without a majority.
";

/// The log levels in ascending order, each with the identifiers that denote it in the sources.
const LEVELS: [(&str, [&str; 2]); 4] = [
    ("debug", ["debug", "Debug"]),
    ("info", ["info", "Info"]),
    ("warning", ["warn", "Warning"]),
    ("error", ["error", "Error"]),
];

/// The index of the lowest level whose events need an action.
const WARNING: usize = 2;

#[derive(Default)]
struct Event {
    /// Indices into [`LEVELS`].
    levels: BTreeSet<usize>,
    doc: String,
    /// Whether `holdfast events` lists the event.
    is_retained: bool,
}

type Events = BTreeMap<String, Event>;

/// Adds the event `name`, with the log levels that `code` mentions.
fn add<'a>(events: &'a mut Events, name: &str, code: &str) -> &'a mut Event {
    let event = events.entry(name.to_owned()).or_default();
    for word in code.split(|letter: char| !letter.is_alphabetic()) {
        event.levels.extend(LEVELS.iter().position(|(_, words)| words.contains(&word)));
    }
    event
}

/// Returns the doc comment of the variant of `Event` that `pattern` starts with.
fn variant_doc(source: &str, pattern: &str) -> String {
    let mut variants = members(source, "enum Event").into_iter();
    variants.find(|variant| variant.name() == identifier(pattern)).expect(pattern).doc
}

/// Adds the control plane's events from the rows of its `table!`, which start with `Variant => "name", Severity,`.
fn add_member_events(events: &mut Events) {
    let source = read("controlplane/src/events.rs");
    let table = between(&source, "\ntable! {", "\n}").expect("the table of events");
    for (at, indent) in table.match_indices("\n    ") {
        let row = &table[at + indent.len()..];
        if row.starts_with(char::is_uppercase) {
            let parts: Vec<_> = row.splitn(4, '"').collect();
            let event = add(events, parts[1], parts[2]);
            (event.doc, event.is_retained) = (variant_doc(&source, row), true);
        }
    }
}

/// Adds the workers' events from the match arms that log them with `log!(level "name"` or `health!(Level "name"`.
fn add_worker_events(events: &mut Events) {
    let (logger, source) =
        (read("daemon/src/run/events.rs"), read("dataplane/worker/src/events.rs"));
    let function = between(&logger, "fn worker_event(", "\n}").expect("`worker_event`");
    for arm in function.split("Event::").skip(1) {
        let (_, call) = arm.split_once("log!(").or(arm.split_once("health!(")).expect(arm);
        let event = add(events, between(call, "\"", "\"").expect(arm), identifier(call));
        event.doc = variant_doc(&source, arm);
        event.is_retained = arm.contains("health!(") || arm.contains("history.push(");
    }
}

/// Adds the events that are logged directly, as in `warn!(event = "name", …)`.
fn add_other_events(events: &mut Events) {
    const FIELD: &str = "event = \"";
    let directories =
        ["config", "controlplane", "dataplane", "hw-profiles", "replication", "daemon/src"];
    for path in directories.iter().flat_map(|directory| files(directory, ".rs")) {
        let source = read(&path);
        for (at, _) in source.match_indices(FIELD) {
            let (before_call, _) = source[..at].rsplit_once("!(").expect(&path);
            let level = before_call.split_whitespace().next_back().expect(&path);
            let name = identifier(&source[at + FIELD.len()..]);
            let retention =
                |line: &str| line.contains("events.push(") && line.contains(&format!("\"{name}\""));
            add(events, name, level).is_retained |= source.lines().any(retention);
        }
    }
}

#[test]
fn events_page_is_current() {
    let mut events = Events::new();
    add_member_events(&mut events);
    add_worker_events(&mut events);
    add_other_events(&mut events);
    for (name, text) in DESCRIPTIONS.lines().map(|line| line.split_once(':').expect(line)) {
        events.get_mut(name).unwrap_or_else(|| panic!("event `{name}` is never logged")).doc +=
            text;
    }
    // The rows by whether they are only logged, and by their highest level.
    let mut tables = BTreeMap::<_, String>::new();
    for (name, Event { levels, doc, is_retained }) in &events {
        let remedy = format!("add it to the variant's doc comment, or to {}", file!());
        let (meaning, action) = doc.split_once(" Action: ").unwrap_or((doc, ""));
        let mut levels = levels.iter().copied();
        let highest = levels
            .next_back()
            .unwrap_or_else(|| panic!("cannot find the severity of event `{name}`"));
        let needs_action = highest >= WARNING;
        assert!(!meaning.is_empty(), "event `{name}` has no description; {remedy}");
        assert!(!needs_action || !action.is_empty(), "event `{name}` has no `Action:`; {remedy}");
        let lower: Vec<_> = levels.map(|level| LEVELS[level].0).collect();
        let name = match lower[..] {
            [] => format!("`{name}`"),
            _ => format!("`{name}` (also {})", lower.join(", ")),
        };
        *tables.entry((!is_retained, Reverse(highest))).or_default() += &match needs_action {
            true => row(&[&name, meaning.trim(), action]),
            false => row(&[&name, doc.trim()]),
        };
    }
    let (mut text, mut section) = (String::new(), None);
    for ((is_only_logged, Reverse(level)), rows) in tables {
        if section.replace(is_only_logged) != Some(is_only_logged) {
            text += match is_only_logged {
                true => "## Only in the log\n\n",
                false => "## In the log and in `holdfast events`\n\n",
            };
        }
        let columns = [LEVELS[level].0, "meaning", "action"];
        let columns = if level >= WARNING { &columns[..] } else { &columns[..2] };
        text += &format!("{}{rows}\n", header(columns));
    }
    page::check("docs/events.md", &text);
}
