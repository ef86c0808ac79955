//! Formats a node's status as human-readable text.

use admin::{
    EtcdStatus, FastPathStatus, RegisterStatus, StateTransferStatus, Status, VoterStatus,
    VotingStatus,
};
use controlplane::{
    Event, MemberStatus, NodeState,
    fitness::Test,
    status::{Gate, LanState, PathStatus, PeerStatus},
};

use super::{groups, ports, reload, services, tls};
use crate::{
    certificates::now_unix,
    commands::backends,
    output::text::{self, Table},
};

/// These belong to the log, which repeats what is lost. Among the other drops, they would look like client traffic.
const DISCARDED_DATAGRAMS: &str = "drop_session_datagram";

/// Renders the status. `previous` is an earlier status of the same incarnation, used to compute rates.
pub fn render(status: &Status, previous: Option<&Status>) -> String {
    let mut overview = Overview::default();
    overview.add_node(status);
    overview.add_network(status);
    overview.add_cluster(status);
    overview.add_activity(status, previous);

    let mut text = overview.table.render(0);
    text.push_str(&groups::render(status));
    text.push_str(&services::render(status));
    text.push_str(&takeover(status));
    text.push_str(&switchover(status));
    text.push_str(&refusals(status));
    text
}

/// The labeled lines at the top of the status.
#[derive(Default)]
struct Overview {
    table: Table,
}

impl Overview {
    fn add_node(&mut self, status: &Status) {
        let member = &status.member;
        let node =
            format!("{} in cluster {}, version {}", member.node, status.cluster, status.version);
        self.line("node", node);
        self.line("role", role(status));
        if let Some(reason) = &member.reason {
            self.line("", reason.clone());
        }

        self.line("in sync", in_sync(status));
        for pool in &member.held_pools {
            self.line("", format!("NO SERVICE: {}", Event::PoolHeld { pool: pool.clone() }));
        }
        if member.holds_clients {
            self.line("", format!("NO SERVICE: {}", Event::ClientsHeld));
        }
        if let Some(obstacle) = &member.takeover_obstacle {
            self.line("", format!("A TAKEOVER COULD FAIL: {obstacle}"));
        }

        self.lines("fitness", fitness(member));
        self.lines("load", status.overloads.iter().map(overload));
        self.lines("reload", reload::lines(member));
        if status.groups.is_empty() {
            self.line("epoch", epoch(status));
        }
    }

    fn add_network(&mut self, status: &Status) {
        let member = &status.member;
        for vip in &status.vips {
            let owner = if vip.owned { "owned by this node" } else { "not owned by this node" };
            self.line("service", format!("{} at {}, {owner}", vip.address, vip.mac));
            if let Some(mac) = &vip.conflict {
                self.line(
                    "",
                    format!("ADDRESS CONFLICT with {mac}; remove the address from that host"),
                );
            }
        }
        match member.announcers.as_deref() {
            None => {}
            Some([]) => self.line("routes", "NOT ANNOUNCED by any node".into()),
            Some(nodes) => self.line("routes", format!("announced by {}", nodes.join(", "))),
        }

        self.lines("ports", ports::lines(&status.ports));
        self.lines("networks", ports::networks(&status.networks));
        self.lines("backends", status.pools.iter().flat_map(backends::warnings));
        // A missing carrier is already reported on the ports line.
        let carrier = status.ports.first().is_none_or(|lan| lan.carrier);
        if member.lan == LanState::Silent && carrier {
            let warning =
                "NO NEIGHBOR RESPONDS to this node: check the cable, the NIC and the switch port";
            self.line("LAN", warning.into());
        }
    }

    fn add_cluster(&mut self, status: &Status) {
        let member = &status.member;
        for other in &member.peers {
            self.line("peer", peer(other));
            self.line("  link", link(other, 1, &other.link));
            if let Some(second) = &other.second_link {
                self.line("  link 2", link(other, 2, second));
            }
            self.line("  LAN", format!("{}{}", path(&other.lan), lan(other.lan_state)));
        }

        if let Some(register) = &status.register {
            self.line("register", self::register(register));
        } else if member.learner {
            let state = if member.lacks_register { "; ROLE CHANGES BLOCKED" } else { "" };
            self.line(
                "register",
                format!("Raft learner{state}; the voting nodes show the details"),
            );
        }
    }

    fn add_activity(&mut self, status: &Status, previous: Option<&Status>) {
        let counts = &status.connections;
        let limit = text::count(counts.capacity.max(counts.limit));
        let open = text::count(counts.open);
        let half_open = text::count(counts.half_open);
        let connections = if status.knows_counts() {
            format!("{open} open, {half_open} of them half-open, limit {limit}")
        } else {
            "unknown, because this node does not hold them".into()
        };
        self.line("connections", connections);
        if let Some(state) = &status.tls {
            self.lines("TLS", tls::lines(state, now_unix()));
        }
        self.line("memory", memory(status));
        self.line("gate", gate(status));
        self.line("keys", keys(status));

        self.line("traffic", traffic(status, previous));
        if let Some(state) = &status.fast_path {
            self.line("fast path", fast_path(state, status, previous));
        }
        self.line("log", log(status, previous));
        if let Some(transfers) = state_transfers(status) {
            self.line("transfers", transfers);
        }
        self.line("dropped", dropped(status));
        self.line("uptime", text::duration_us(status.uptime_us));
    }

    fn line(&mut self, label: &str, value: String) {
        self.table.row([label.into(), value]);
    }

    /// Adds a line for each value, and labels only the first.
    fn lines(&mut self, label: &str, values: impl IntoIterator<Item = String>) {
        for (index, value) in values.into_iter().enumerate() {
            self.line(if index == 0 { label } else { "" }, value);
        }
    }
}

fn overload(status: &admin::OverloadStatus) -> String {
    let cause = if status.resource == "buffers" { "buffers are low" } else { "input is waiting" };
    format!("OVERLOADED: {cause}, which slows down service {:?}", status.service)
}

pub fn role(status: &Status) -> String {
    let member = &status.member;
    let name = match member.state {
        NodeState::Starting => "starting",
        NodeState::Forming => "forming a pair",
        NodeState::Primary => "primary",
        NodeState::Backup => "backup",
        NodeState::Joining => "joining",
        NodeState::Spare | NodeState::Withdrawn => "spare",
    };
    let since = text::duration_us(status.now_us.saturating_sub(member.since_us));
    let silent = match &member.silence {
        Some(silence) => format!(", {silence}"),
        None if member.silent => ", paused".into(),
        None => String::new(),
    };
    let drained = if member.drained { ", drained" } else { "" };
    format!("{name} for {since}{drained}{silent}")
}

fn in_sync(status: &Status) -> String {
    let member = &status.member;
    match (member.pair_in_sync, member.state) {
        (true, _) if !status.groups.is_empty() => "yes: all groups".into(),
        (false, _) if !status.groups.is_empty() => "NO: see the groups below".into(),
        (true, _) => format!("yes: {} hold the same state", member.in_sync.join(" and ")),
        (false, NodeState::Primary) => {
            "NO: all connections would be lost if this node failed".into()
        }
        (false, _) => "no".into(),
    }
}

fn epoch(status: &Status) -> String {
    let primary = status.member.primary.as_deref().unwrap_or("unassigned");
    format!("{}, primary is {primary}", status.member.epoch)
}

fn peer(peer: &PeerStatus) -> String {
    match &peer.state {
        Some(state) => {
            let drained = if peer.drained { ", drained" } else { "" };
            format!("{}, last seen as {state}{drained}", peer.name)
        }
        None => format!("{}, never seen", peer.name),
    }
}

/// Describes a link. If there are two, marks the one that is in use.
fn link(peer: &PeerStatus, number: u8, status: &PathStatus) -> String {
    let in_use = peer.second_link.is_some() && peer.active_link == number;
    format!("{}{}", path(status), if in_use { "; carries the log" } else { "" })
}

fn path(path: &PathStatus) -> String {
    let last_seen = match (path.heard, path.last_heard_us_ago) {
        (true, Some(ago)) => format!("last seen {} ago", text::duration_us(ago)),
        (false, Some(ago)) => format!("NO HEARTBEAT for {}", text::duration_us(ago)),
        (_, None) => "never seen".into(),
    };
    format!("{last_seen}, timeout {}", text::duration_us(path.timeout_us))
}

/// Describes whether the peer can reach its neighbors on the service LAN.
/// Describes the failed tests of all nodes, except for the one that is already shown as the obstacle to a takeover.
fn fitness(member: &MemberStatus) -> impl Iterator<Item = String> {
    let peers = member.peers.iter().map(|peer| (&peer.name, &peer.failed_tests));
    let failures = [(&member.node, &member.failed_tests)].into_iter().chain(peers).flat_map(
        |(node, names)| {
            // The LAN has its own lines.
            let tests = names
                .iter()
                .filter_map(|name| Test::from_name(name))
                .filter(|test| *test != Test::Lan);
            tests.map(move |test| format!("{node} {test}"))
        },
    );
    failures.filter(|text| member.takeover_obstacle.as_ref() != Some(text))
}

fn lan(state: LanState) -> &'static str {
    match state {
        LanState::Untested => "",
        LanState::Answers => "; the peer reaches its neighbors",
        LanState::Silent => "; PEER LOST THE LAN: no carrier, or no neighbor responds",
    }
}

fn register(register: &RegisterStatus) -> String {
    match register {
        RegisterStatus::Raft(voting) => self::voting(voting),
        RegisterStatus::Etcd(etcd) => self::etcd(etcd),
    }
}

fn etcd(etcd: &EtcdStatus) -> String {
    let EtcdStatus { key, endpoint, .. } = etcd;
    let last_response = match etcd.answered_us_ago {
        Some(ago) => format!("last response {} ago", text::duration_us(ago)),
        None => "no response yet".into(),
    };
    match &etcd.problem {
        Some(problem) => {
            format!("ROLE CHANGES BLOCKED: {endpoint}: {problem}; {last_response}; {key}")
        }
        None => format!("etcd at {endpoint}, {last_response}; {key}"),
    }
}

fn voting(voting: &VotingStatus) -> String {
    let voter = |voter: &VoterStatus| {
        let state = if voter.heard { "reachable" } else { "UNREACHABLE" };
        let problem = voter.problem.as_ref().map(|it| format!(" ({it})"));
        format!("{} {state}{}", voter.name, problem.unwrap_or_default())
    };
    let others: Vec<String> = voting.others.iter().map(voter).collect();
    let leader = match &voting.leader {
        Some(leader) => format!("leader is {leader}"),
        None => "NO LEADER: role changes are blocked".into(),
    };
    format!("Raft {}, {leader}; {}", voting.role, others.join(", "))
}

fn memory(status: &Status) -> String {
    let memory = &status.memory;
    let block = memory.block_bytes;
    format!(
        "{} B per idle connection; buffers {} of {}; engine {}",
        memory.bytes_per_idle_connection,
        text::bytes(memory.pool_blocks_used * block),
        text::bytes(memory.pool_blocks * block),
        text::bytes(memory.engine_bytes),
    )
}

fn gate(status: &Status) -> String {
    let rule = match status.member.gate {
        Some(Gate::Confirmed) => "confirmed: packets wait for the backup",
        Some(Gate::Open) => "open: no other node holds the state",
        None => return "none".into(),
    };
    format!("{rule}; {} waiting", text::count(status.link.gate_waiting))
}

/// Describes the key that encrypts this node's messages, and the numbers of rejected messages.
fn keys(status: &Status) -> String {
    let member = &status.member;
    let sealing = member.keys.first().map_or("none", String::as_str);
    let more = member.keys.len().saturating_sub(1);
    let more = if more > 0 { format!(", {more} more for decryption") } else { String::new() };
    let counters = &member.counters;
    let on_link = |name| status.link.counters.get(name).copied().unwrap_or(0);
    let refused = [
        ("with an unknown key", counters.unknown_key + on_link("rejected_unknown_key")),
        ("forged or corrupted", counters.unauthentic + on_link("rejected_unauthentic")),
        ("replayed", counters.replayed + on_link("rejected_replayed")),
    ];
    let refused: Vec<String> = refused
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .map(|(label, count)| format!("{} {label}", text::count(count)))
        .collect();
    let refused = if refused.is_empty() { "none".into() } else { refused.join(", ") };
    format!("encrypting with {sealing}{more}; rejected messages: {refused}")
}

/// Returns the sum of a counter over all workers.
fn total(status: &Status, name: &str) -> u64 {
    status.workers.iter().filter_map(|worker| worker.counters.get(name)).sum()
}

fn rate(status: &Status, previous: Option<&Status>, count: impl Fn(&Status) -> u64) -> Option<f64> {
    let previous = previous.filter(|previous| previous.now_us < status.now_us)?;
    let seconds = (status.now_us - previous.now_us) as f64 / 1e6;
    Some(count(status).saturating_sub(count(previous)) as f64 / seconds)
}

fn volume(status: &Status, previous: Option<&Status>, count: impl Fn(&Status) -> u64) -> String {
    match rate(status, previous, &count) {
        Some(bytes_per_s) => format!("{:.1} Mbit/s", bytes_per_s * 8.0 / 1e6),
        None => text::bytes(count(status)),
    }
}

fn traffic(status: &Status, previous: Option<&Status>) -> String {
    let bytes_in = volume(status, previous, |status| total(status, "lan_rx_bytes"));
    let bytes_out = volume(status, previous, |status| total(status, "lan_tx_bytes"));
    format!("{bytes_in} in, {bytes_out} out")
}

fn fast_path(state: &FastPathStatus, status: &Status, previous: Option<&Status>) -> String {
    if let Some(reason) = &state.off_reason {
        return format!("off: {reason}");
    }
    let [offloaded, forwarded] = ["offloaded", "forwarded"].map(|name| {
        total(status, name).saturating_sub(previous.map_or(0, |previous| total(previous, name)))
    });
    let share = match forwarded {
        0 => String::new(),
        _ => format!(
            ", {:.1} % of the forwarded packets",
            100.0 * offloaded as f64 / forwarded as f64
        ),
    };
    let plural = if state.connections == 1 { "" } else { "s" };
    format!("on: {} connection{plural} in the kernel{share}", text::count(state.connections))
}

fn log(status: &Status, previous: Option<&Status>) -> String {
    let counter = |name: &'static str| {
        move |status: &Status| status.link.counters.get(name).copied().unwrap_or(0)
    };
    let sent = volume(status, previous, counter("bytes_sent"));
    let received = volume(status, previous, counter("bytes_received"));
    let retransmitted = counter("frames_retransmitted")(status);
    let link = &status.link;
    let [hits, misses] = ["tap_hit_bytes", "tap_miss_bytes"].map(|name| counter(name)(status));
    let tap = match hits.saturating_add(misses) {
        0 => String::new(),
        all => format!(
            "; tap hit rate {:.1} % of {}",
            100.0 * hits as f64 / all as f64,
            text::bytes(all)
        ),
    };
    let discarded = match total(status, DISCARDED_DATAGRAMS) {
        0 => String::new(),
        count => format!(", {} datagrams ignored", text::count(count)),
    };
    format!(
        "{sent} sent, {received} received, {} frames retransmitted{discarded}; {} of {} sessions open{tap}",
        text::count(retransmitted),
        link.sessions_open,
        link.sessions
    )
}

/// Describes the state transfers, or returns `None` if there have been none.
fn state_transfers(status: &Status) -> Option<String> {
    let StateTransferStatus { shards_given, shards_taken, longest_pause_us } = status.handover;
    (shards_given + shards_taken > 0).then(|| {
        let pause = text::duration_us(longest_pause_us);
        format!("{shards_given} shards sent, longest pause {pause}; {shards_taken} received")
    })
}

fn dropped(status: &Status) -> String {
    let names: std::collections::BTreeSet<&str> = status
        .workers
        .iter()
        .flat_map(|worker| worker.counters.keys())
        .filter(|name| *name != DISCARDED_DATAGRAMS)
        .filter_map(|name| name.strip_prefix("drop_"))
        .collect();
    let reasons: Vec<String> = names
        .into_iter()
        .map(|name| (name, total(status, &format!("drop_{name}"))))
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| format!("{} {}", text::count(count), name.replace('_', " ")))
        .collect();
    if reasons.is_empty() { "none".into() } else { reasons.join(", ") }
}

/// Renders the steps of a role change in the order in which they happened, each with its time.
fn render_steps(steps: impl IntoIterator<Item = (&'static str, Option<u64>)>) -> String {
    let mut steps = Vec::from_iter(steps);
    steps.sort_by_key(|(_, after_us)| after_us.unwrap_or(u64::MAX));

    let mut table = Table::default();
    for (step, after_us) in steps {
        let after = after_us.map_or("not yet".into(), |us| format!("{} us", text::count(us)));
        table.row([step.into(), after]);
    }
    table.render(2)
}

fn takeover(status: &Status) -> String {
    let Some(timeline) = &status.member.takeover else { return String::new() };
    let steps = render_steps(timeline.steps());
    let kind = if timeline.planned { "switchover" } else { "takeover" };
    format!(
        "\n{kind} to epoch {}, timed from the old primary's last heartbeat:\n{}",
        timeline.epoch, steps
    )
}

fn switchover(status: &Status) -> String {
    let Some(switchover) = &status.member.switchover else { return String::new() };
    let steps = render_steps(switchover.steps());
    let outcome = match (&switchover.failed, switchover.epoch) {
        (Some(reason), _) => format!("failed: {reason}"),
        (None, Some(epoch)) => format!("epoch {epoch}"),
        (None, None) => "in progress".into(),
    };
    format!("\nswitchover to {}, {outcome}; timeline on this node:\n{}", switchover.to, steps)
}

fn refusals(status: &Status) -> String {
    let refusal = |refusal: &controlplane::status::Refusal| {
        format!(
            "\nthis node and its peer differ in their {} (- this node only, + peer only):\n{}\n",
            refusal.what,
            refusal.diff.trim_end()
        )
    };
    status.member.refusals.iter().map(refusal).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_in_the_order_in_which_they_happened() {
        let steps = [("won", Some(5)), ("kick", None), ("claim", Some(9)), ("packet", Some(5))];
        let text = render_steps(steps);
        let names = text.lines().filter_map(|line| line.split_whitespace().next());
        assert_eq!(Vec::from_iter(names), ["won", "packet", "claim", "kick"]);
    }
}
