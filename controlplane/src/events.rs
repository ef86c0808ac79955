//! Control plane log events. Each message states what happened and, where needed, what the operator should do.

mod reasons;

use std::collections::VecDeque;
use std::fmt;

use contract::{Epoch, Incarnation, KeyId, Link, Mismatch, Path};

use crate::fitness::Test;
use crate::identity::{NodeId, NodeName};
use crate::message::MessageError;
use crate::status::SwitchoverBy;
use crate::timeline::Timeline;
use SpareReason::{Drained, HandedOver, Refused, Removed};
pub use reasons::{AbortReason, Difference, LanLoss, Removal, SpareReason, Suspicion};

/// Maximum number of events queued until the caller drains them.
const CAPACITY: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Info,
    /// Redundancy was lost or the cluster state is uncertain, but the service continues.
    Warning,
    /// Requires an operator's attention.
    Error,
}

/// `docs/events.md` is generated from these doc comments. Warnings and errors need a sentence that starts with
/// `Action:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A peer was seen for the first time.
    PeerDiscovered { peer: NodeId },
    /// A peer restarted and holds no state. It is a warning unless the peer was drained. Action: None; it rejoins.
    PeerRestarted { peer: NodeId, is_planned: bool },
    /// Two running processes have the same node name. Action: Turn off the copy, which is usually a cloned machine.
    Duplicate { peer: NodeId, other: Incarnation },
    /// A peer became reachable on a link or the service LAN.
    PathUp { path: Path, peer: NodeName },
    /// Heartbeats from a peer stopped on one path. Action: Unless the peer was drained, check that path's cable, switch
    /// and MTU.
    PathDown { path: Path, peer: NodeName, for_us: u64, other_link_up: bool, is_planned: bool },
    /// A peer is reachable over the link or the LAN, but not both. Action: Fix the other path; both are required.
    CannotPair { peer: NodeName, link_up: bool, lan_up: bool },
    /// This node proposed a new pair, with itself as primary.
    Forming { epoch: Epoch, peer: NodeName },
    /// A state transfer to a joining node started.
    AdmissionBegan { epoch: Epoch, peer: NodeName },
    /// A state transfer was aborted, and will be retried. Action: If it recurs, check the link's capacity and
    /// `node.handover_mbit`.
    AdmissionAbandoned { peer: NodeName, reason: AbortReason },
    /// This node started receiving the state from the primary.
    Joining { epoch: Epoch, primary: NodeName },
    /// A backup is now in sync with this primary.
    PairFormed { epoch: Epoch, backup: NodeName },
    /// This node became an in-sync backup.
    BecameBackup { epoch: Epoch, primary: NodeName },
    /// No pair formed within `node.lone_start_ms`, so this node is serving without a backup. Action: Start the peer. If
    /// it is running, it joins by itself once the cause that its status shows is fixed.
    LoneStart { epoch: Epoch, unpaired_peer: Option<NodeName> },
    /// This node holds no state and serves no traffic. A mismatch is reported by `refused`, and the cause of a removal
    /// by the primary. Action: For an error, fix the logged cause.
    BecameSpare { epoch: Epoch, reason: SpareReason },
    /// A switchover to another node started.
    SwitchoverBegan { to: NodeName, by: SwitchoverBy },
    /// A switchover failed, and this node remains primary. Action: Fix the logged cause and retry.
    SwitchoverFailed { to: NodeName, reason: &'static str },
    /// The service LAN has no carrier, or no neighbor responds. Action: Check the cable, NIC and switch port. If all
    /// nodes report it, check the switch.
    LanLost { reason: LanLoss },
    /// This node's service LAN works again.
    LanRegained,
    /// Neither a peer nor the gateway responds, so this node waits. Action: Check the cable and the
    /// switch port.
    Isolated,
    /// This primary is switching over because it lost its service LAN. Action: See `lan_lost`.
    LanSwitchover { to: NodeName },
    /// This node fails a [fitness test](fitness.md). Action: Follow the remedy in the message.
    Unfit { test: Test },
    /// This node passes its fitness tests again.
    Fit,
    /// This primary is switching over because a backup is fitter. Action: See `unfit`.
    UnfitSwitchover { to: NodeName },
    /// A group is switching back to its home node.
    ReturningHome { to: NodeName },
    /// This node completed a switchover and is no longer primary.
    HandedOver { epoch: Epoch, to: NodeName },
    /// This node became primary through a switchover.
    SwitchedOver { epoch: Epoch, from: NodeName },
    /// This node was drained, and stays out of the cluster until `holdfast undrain` or a restart.
    Drained,
    /// The drain has ended, so this node may rejoin.
    Undrained,
    /// This backup lost its primary, and is exchanging log tails with the other backups. Action: None.
    Frozen { primary: NodeName, suspicion: Suspicion },
    /// A takeover under the `majority` rule needs the logs of more backups. Action: Make sure that the other backups
    /// are running and reachable on the link.
    AwaitingTails { needed: usize },
    /// This node became primary because the previous one failed. Action: Find the cause and restart that node. Until a
    /// backup is in sync, a second failure would lose the connections.
    TookOver { epoch: Epoch, suspicion: Suspicion, silent_us: u64 },
    /// A takeover completed. The message includes the timing of each step.
    TakeoverDone { timeline: Timeline },
    /// A backup was removed from the in-sync set. Action: For a warning, fix the logged cause, and start the backup if
    /// it is down.
    BackupRemoved { epoch: Epoch, backup: NodeName, removal: Removal, is_planned: bool },
    /// This primary has no backup left, and sends packets without waiting for confirmation.
    GateOpened { epoch: Epoch, waited_us: u64 },
    /// The poll loop stalled for too long. Action: Give the workers [dedicated cores](sizing.md#cores), and avoid
    /// pausing the virtual machine.
    LocalStall { for_us: u64, quarantined: bool },
    /// The peer responded after a stall, and this node resumed.
    QuarantineLifted { after_us: u64 },
    /// The peer did not respond after a short stall, and is treated as failed. Action: Check the peer.
    QuarantineExpired { stalled_us: u64 },
    /// The peer did not respond after a stall, so this node may have stale state and is not serving. Action: Restore
    /// the paths to the peer, or wait for `node.holder_timeout_s`.
    Stranded { stalled_us: u64 },
    /// The nodes' configurations, files or protocol versions differ. Action: Fix the logged mismatch, then reload or
    /// restart.
    Refused { what: Difference, diff: String },
    /// A peer runs a release with another log version. The nodes can switch over, but cannot be in sync.
    OtherRelease { peer: NodeName, ours: u16, theirs: u16 },
    /// A peer runs a release before 0.7.0. This node ignores it, and does not start serving while it runs. Action:
    /// Upgrade all nodes to 0.7.0 first, or stop all nodes and then start them with this release.
    OutdatedPeer { peer: NodeName },
    /// The reloaded services, pools and limits took effect. The text lists up to ten changes.
    Reloaded { summary: String },
    /// A configuration change was abandoned, and the previous configuration remains in effect. Action: Fix the logged
    /// cause, then reload this node.
    ReloadFailed { reason: String },
    /// A reload could not apply one or more of its parts. Action: Fix the logged cause, then reload this node.
    ReloadRefused { reason: String },
    /// This node cannot run the primary's configuration, so it is not in sync. Action: Provide what is missing. The node
    /// keeps trying, and a reload makes it try at once.
    CannotFollow { primary: NodeName, reason: String },
    /// This node's file is older than the configuration in effect, and is ignored. Action: Copy the `[cluster]` table
    /// from another node, then reload this node.
    FileOutdated,
    /// A peer has returned with a newer configuration, which this node adopts. Action: See `file_outdated`.
    CatchingUp { peer: NodeName },
    /// A peer has returned with a newer configuration, which this node cannot run. Action: Provide what is missing, copy
    /// the peer's `[cluster]` table, then reload all nodes.
    CannotCatchUp { peer: NodeName, reason: String },
    /// This backup's state differed from the primary's, so the backup is rejoining. Action: Report this bug with both
    /// nodes' logs.
    Diverged { mismatch: Mismatch },
    /// This backup could not apply part of the log, so it is rejoining. Action: Check that all nodes run the same
    /// release. If they do, report this bug with both nodes' logs.
    LogRefused,
    /// Both nodes served during a partition. One steps down and loses its connections. Action: Find out why all paths
    /// failed, and add a [witness or fence](high-availability.md).
    TwoPrimaries { epoch: Epoch, peer: NodeName, we_stay: bool },
    /// Control messages had an unknown key or failed authentication. Action: Compare `holdfast keys` on all nodes. If
    /// they match, look for another sender on that network.
    Intrusion { path: Path, key: Option<KeyId>, refused: u64 },
    /// A role change is waiting for the register. Action: Restore etcd or a majority of the voters.
    RegisterDelayed { what: &'static str, for_us: u64 },
    /// This node is waiting for an unreachable node that may hold the connections. Action: Start that node, or wait
    /// for `node.holder_timeout_s`.
    AwaitingHolder { holder: NodeId, left_us: Option<u64> },
    /// The node that may hold the connections has not returned, so this node starts without them. Action: Repair that
    /// node.
    GaveUpHolder { holder: NodeId },
    /// Another node may have replaced this primary, which was paused or disconnected, or saw it announce the VIPs. It
    /// admits no clients until the register has confirmed its role. Action: Restore its network and a majority of the
    /// voters.
    LeaseLapsed,
    /// This primary has reached neither the register nor all peers for 25 s, so its pools with a single writer or a
    /// stateful standby are paused. Action: Restore a majority of the voters, or promote this node if the other
    /// machines are down.
    WritersStopped,
    /// This node cannot know which backend of a pool has the current data, so the pool serves no client. Action: Start
    /// the node that served last, or choose the backend with `holdfast backends enable`.
    PoolHeld { pool: String },
    /// This node may have missed a change of the client CAs or revocation lists, so the services that require client
    /// certificates refuse all clients. Action: Start the node that served last, or update this node's files and run
    /// `holdfast reload --force`.
    ClientsHeld,
    /// No node holds the previous connections, so their clients are reset. Action: Find out why all nodes stopped.
    FreshStart { epoch: Epoch },
    /// This node was out of sync, and serves with the forwarded connections that it knew. Action: Repair the previous
    /// primary.
    SurvivorStarted { epoch: Epoch },
    /// An operator promoted this node, which serves without the register. Action: Restore the other machines.
    Promoted,
    /// The peer is unresponsive on all paths, and is being fenced. Action: Find the cause, then power the peer on.
    Fencing { peer: NodeName, what: &'static str },
    /// The fence command failed, and will be retried. Action: Power off the peer manually, then fix the command.
    FenceFailed { peer: NodeName },
}

/// Implements `name`, `severity` and `Display` from rows of `pattern => name, severity, format, arguments;`.
macro_rules! table {
    ($($event:ident $({ $($field:tt)* })? => $name:literal, $severity:expr, $($text:expr),+;)*) => {
        #[allow(unused_variables, clippy::match_same_arms, reason = "each method uses only one column of the table")]
        impl Event {
            /// Returns the machine-readable event name.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self { $(Event::$event $({ $($field)* })? => $name,)* }
            }

            #[must_use]
            pub fn severity(&self) -> Severity {
                use Severity::{Error, Info, Warning};
                match self { $(Event::$event $({ $($field)* })? => $severity,)* }
            }
        }

        #[allow(unused_variables, reason = "some fields determine only the severity")]
        impl fmt::Display for Event {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self { $(Event::$event $({ $($field)* })? => write!(f, $($text),+),)* }
            }
        }
    };
}

table! {
    PeerDiscovered { peer } => "peer_heard", Info, "discovered peer {peer} (incarnation {})", peer.incarnation;
    PeerRestarted { peer, is_planned } => "peer_restarted", if *is_planned { Info } else { Warning },
        "peer {peer} restarted (incarnation {}) and holds no state", peer.incarnation;
    PathUp { path, peer } => "path_heard", Info, "{peer} became reachable on the {}", path_name(*path);
    PathDown { path, peer, is_planned: true, .. } => "path_silent", Info,
        "heartbeats from the drained node {peer} stopped on the {}", path_name(*path);
    PathDown { path, peer, for_us, other_link_up: spared, .. } => "path_silent", Warning,
        "no heartbeat from {peer} on the {} for {}{}; if that node is running, check the cable, port and addresses",
        path_name(*path), Ms(*for_us),
        if *spared { " (the other link is still up)" } else { "" };
    CannotPair { peer, link_up: hears_link, lan_up: hears_lan } => "cannot_pair", Error,
        "cannot form a pair with {peer}: link {}, service LAN {}; both are required, so check the addresses, MTU and \
         firewall of the failing path", path_state(*hears_link), path_state(*hears_lan);
    Forming { epoch, peer } => "forming", Info, "proposed epoch {epoch} with {peer} as backup";
    AdmissionBegan { epoch, peer } => "admission_began", Info,
        "started state transfer to {peer} in epoch {epoch}; the service is not interrupted";
    AdmissionAbandoned { peer, reason: why } => "admission_abandoned", Warning,
        "aborted state transfer to {peer}: {}; will retry later", why.description();
    Joining { epoch, primary } => "joining", Info,
        "started receiving state from {primary} in epoch {epoch}";
    PairFormed { epoch, backup } => "pair_formed", Info,
        "backup {backup} is in sync; serving as primary in epoch {epoch}";
    BecameBackup { epoch, primary } => "became_backup", Info,
        "became backup of {primary} in epoch {epoch}";
    LoneStart { epoch, unpaired_peer: None } => "lone_start", Warning,
        "no peer is available: started serving alone in epoch {epoch}; a node that starts later will join";
    LoneStart { epoch, unpaired_peer: Some(peer) } => "lone_start", Error,
        "started serving alone in epoch {epoch}: {peer} is running, but the nodes could not form a pair; unless \
         {peer} joins by itself, fix the errors logged above and those that `holdfast status` shows on {peer}";
    BecameSpare { epoch, reason: SpareReason::PeerServing } => "became_spare", Info,
        "became spare in epoch {epoch}: the peer is already serving, so this node will join it";
    BecameSpare { epoch, reason: reason @ (Drained | HandedOver | Refused | Removed) } => "became_spare", Info,
        "became spare in epoch {epoch}: {}", reason.description();
    BecameSpare { epoch, reason } => "became_spare",
        if *reason == SpareReason::Superseded { Warning } else { Error },
        "became spare in epoch {epoch}: {}; this node serves no traffic and does not affect its peers",
        reason.description();
    SwitchoverBegan { to, by: SwitchoverBy::Log } => "switchover_began", Info,
        "started switchover to {to}, which already holds the state";
    SwitchoverBegan { to, by: SwitchoverBy::Snapshot } => "switchover_began", Info,
        "started switchover to {to} with a state transfer; traffic is paused until it completes";
    SwitchoverFailed { to, reason } => "switchover_failed", Warning,
        "switchover to {to} failed: {reason}; this node remains primary";
    LanLost { reason: LanLoss::NoCarrier } => "lan_lost", Warning,
        "the service LAN NIC has no carrier; check the cable and the switch port";
    LanLost { reason: LanLoss::Unanswered { neighbors } } => "lan_lost", Warning,
        "none of the {neighbors} neighbors on the service LAN responded to probes; check this node's cable, NIC and \
         switch port";
    Isolated => "isolated", Warning,
        "neither the peer nor the gateway is reachable; waiting for the network instead of continuing alone";
    LanRegained => "lan_regained", Info, "service LAN connectivity was restored on this node";
    LanSwitchover { to } => "leaves_lan", Warning,
        "clients cannot reach this node: switching over to {to}, whose service LAN is working";
    ReturningHome { to } => "goes_home", Info, "home node {to} has been in sync long enough: moving its group back";
    HandedOver { epoch, to } => "handed_over", Info,
        "completed switchover to {to} in epoch {epoch}";
    SwitchedOver { epoch, from } => "switched_over", Info,
        "became primary in epoch {epoch} after a switchover from {from}";
    Drained => "drained", Info, "node drained: leaving the pair until it is undrained or restarted";
    Undrained => "undrained", Info, "node undrained: it may now rejoin the pair";
    Frozen { primary, suspicion } => "sealed", Warning,
        "primary {primary} {}: stopped confirming its log and started exchanging log tails with the other backups",
        match suspicion {
            Suspicion::AllPathsSilent => "is unresponsive on all paths",
            Suspicion::Restarted => "has restarted",
            Suspicion::SteppedDown => "has stopped serving",
            Suspicion::Blocked => "cannot serve",
        };
    AwaitingTails { needed } => "awaits_others", Error,
        "cannot take over yet: this node may lack input that clients already depend on (commit rule majority) and \
         needs the log tails of {needed} more of the in-sync backups; make sure they are running \
         and reachable on the link";
    TookOver { epoch, suspicion, silent_us } => "took_over", Warning,
        "took over as primary in epoch {epoch}: {}, last seen {} ago",
        match suspicion {
            Suspicion::AllPathsSilent => "the primary was unresponsive on all paths",
            Suspicion::Restarted => "the primary's process exited",
            Suspicion::SteppedDown => "the primary stepped down",
            Suspicion::Blocked => "the primary could neither serve nor switch over",
        }, Ms(*silent_us);
    TakeoverDone { timeline } => "takeover_done", Info,
        "completed takeover in epoch {}; time since the last heartbeat:{} done",
        timeline.epoch, steps(timeline);
    BackupRemoved { epoch, backup, removal: Removal::Left, is_planned: true } => "backup_removed", Info,
        "removed {backup} from the in-sync set in epoch {epoch}: it was drained";
    BackupRemoved { epoch, backup, removal, is_planned } => "backup_removed", if *is_planned { Info } else { Warning },
        "removed {backup} from the in-sync set in epoch {epoch}: {}",
        removal_text(*backup, *removal);
    GateOpened { epoch, waited_us } => "gate_opened", Info,
        "serving alone in epoch {epoch}: the gate opened after {}", Ms(*waited_us);
    LocalStall { for_us, quarantined: doubtful } => "own_stall", Warning,
        "this node's poll loop stalled for {}{}; check for CPU contention, a paused VM or SIGSTOP",
        Ms(*for_us),
        if *doubtful { "; traffic is suspended until the peer responds" } else { "" };
    QuarantineLifted { after_us } => "doubt_settled", Info,
        "peer responded {} after the stall; resumed normal operation", Ms(*after_us);
    QuarantineExpired { stalled_us } => "doubt_lapsed", Warning,
        "no response from the peer since this node stalled for {}; the stall was too short to miss a role change, so \
         the peer is treated as failed", Ms(*stalled_us);
    Stranded { stalled_us } => "stranded", Error,
        "no response from the peer since this node stalled for {}: not serving, because the local state may be stale; \
         after node.holder_timeout_s or `holdfast promote --force`, this node serves without the relayed connections",
        Ms(*stalled_us);
    Refused { what, diff } => "refused", Error,
        "this node and its peer differ in their {what}; fix the mismatch, then restart the node \
         whose files you changed (- this node only, + peer only):\n{}", diff.trim_end();
    OtherRelease { peer, ours, theirs } => "other_release", Info,
        "{peer} runs another release (log version {theirs}, local {ours}): the nodes can switch over, but are not in \
         sync until both run the same release; continue to restart one node at a time";
    OutdatedPeer { peer } => "outdated_peer", Error, "{}", MessageError::Outdated(*peer);
    Reloaded { summary } => "reloaded", Info, "applied the new configuration: {summary}";
    ReloadFailed { reason } => "reload_failed", Error,
        "cannot apply the new configuration: {reason}; the previous one remains in effect";
    ReloadRefused { reason } => "reload_refused", Warning, "the reload failed: {reason}";
    FileOutdated => "file_outdated", Warning,
        "this node's file is older than the configuration in effect, and is ignored; update it, then run `holdfast \
         reload`";
    CatchingUp { peer } => "catching_up", Warning,
        "{peer} has a newer configuration, which took effect while this node was away; changing to it";
    CannotCatchUp { peer, reason } => "cannot_catch_up", Error,
        "cannot change to the newer configuration of {peer}: {reason}; the older one remains in effect";
    CannotFollow { primary, reason } => "cannot_follow", Error,
        "cannot join {primary} with its configuration: {reason}";
    Diverged { mismatch } => "diverged", Error, "{mismatch}";
    LogRefused => "log_refused", Error,
        "cannot apply part of the primary's log: left the in-sync set until the primary readmits this node; run the \
         same release on both nodes";
    TwoPrimaries { epoch, peer, we_stay } => "two_primaries", Error,
        "{peer} is also primary in epoch {epoch} after a partition; {}; the connections of the demoted node are lost",
        if *we_stay { "this node remains primary" } else { "this node is stepping down" };
    Intrusion { path, key: Some(key), refused } => "intrusion", Warning,
        "rejected {refused} control messages, most recently on the {}: encrypted with unknown key {key}; compare \
         [cluster] name and secret and node.key_file on both nodes, or look for another sender on that network", path_name(*path);
    Intrusion { path, key: None, refused } => "intrusion", Warning,
        "rejected {refused} control messages, most recently on the {}: authentication failed; the message was \
         corrupted in transit or forged", path_name(*path);
    RegisterDelayed { what, for_us } => "register_delays", Error,
        "request {what} has had no response from a majority of the register's voters for {}; roles cannot change \
         until then; see the register line of `holdfast status`", Ms(*for_us);
    AwaitingHolder { holder, left_us } => "awaits_holder", Error, "{}", awaits_holder(*holder, *left_us);
    GaveUpHolder { holder } => "holder_timeout", Warning,
        "{holder} has not returned within node.holder_timeout_s, and nothing responds for the VIPs: continuing \
         without it";
    LeaseLapsed => "lease_lapsed", Warning,
        "a peer may have replaced this node, which was paused or disconnected, or saw another host announce the VIPs; \
         traffic is suspended until the register confirms its role";
    WritersStopped => "writers_stopped", Error,
        "pools with a single writer or a stateful standby are paused, because this node cannot renew its role; restore \
         the register, or see `holdfast promote --help` if the other machines are down";
    PoolHeld { pool } => "pool_held", Error,
        "pool {pool} is held, because another node may have changed its writer or marked a backend as stale; start the \
         node that served last, or run `holdfast backends enable {pool}/BACKEND` for the backend with the current data; \
         once you have done that for one pool, the others need it too";
    ClientsHeld => "clients_held", Error,
        "all client certificates are refused, because another node may have newer client CAs or revocation lists; start \
         the node that served last, or update this node's files and run `holdfast reload --force`";
    Duplicate { peer, other } => "duplicate", Error,
        "two processes are running as node {peer}, with the incarnations {} and {other}; turn off the cloned machine or \
         the second process", peer.incarnation;
    Unfit { test } => "unfit", Warning, "this node {test}";
    Fit => "fit", Info, "this node passes its fitness tests again";
    UnfitSwitchover { to } => "unfit_switchover", Warning, "this node is unfit: switching over to {to}";
    Fencing { peer, what } => "fencing", Warning,
        "{peer} is unresponsive on all paths but may still be running: fencing it in order {what}";
    FenceFailed { peer } => "fence_failed", Error,
        "cannot fence {peer}, which may still be running: roles are unchanged and the fence command will be retried; \
         see the log for the cause";
    SurvivorStarted { epoch } => "survivor_started", Warning,
        "no in-sync node remains: started serving alone in epoch {epoch} with the forwarded connections that this node \
         knew; other connections will be reset, and recent backend commands may be missing";
    Promoted => "promoted", Warning,
        "promoted by an operator: serving without the register";
    FreshStart { epoch } => "starts_afresh", Warning,
        "no remaining node holds the connections of epoch {epoch}: starting with an empty state; existing client \
         connections will be reset";
}

fn path_state(both_ways: bool) -> &'static str {
    if both_ways { "is up" } else { "is down in at least one direction" }
}

fn path_name(path: Path) -> &'static str {
    match path {
        Path::Link(Link::First) => "link",
        Path::Link(Link::Second) => "second link",
        Path::Lan => "service LAN",
    }
}

/// Formats microseconds as milliseconds with one decimal place.
struct Ms(u64);

impl fmt::Display for Ms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{} ms", self.0 / 1_000, self.0 % 1_000 / 100)
    }
}

/// Returns a message explaining that this node cannot start because `holder` may still hold connections.
#[must_use]
pub fn awaits_holder(holder: NodeId, left_us: Option<u64>) -> String {
    let incarnation = holder.incarnation;
    if let Some(left_us) = left_us {
        return format!(
            "waiting for {holder} (incarnation {incarnation}), which is unreachable and may hold the connections; \
             starting without them in {} s, unless it returns or responds for a VIP",
            left_us.div_ceil(1_000_000)
        );
    }
    format!(
        "waiting for {holder} (incarnation {incarnation}), which is unreachable and may hold the \
         connections; start {holder}, check that both nodes have loaded each other's addresses, \
         or, if it is permanently lost, run `holdfast promote --force` or restart this node with \
         --assume-ended {incarnation}; both drop the connections that this node does not know"
    )
}

fn removal_text(backup: NodeName, removal: Removal) -> String {
    match removal {
        Removal::AllPathsSilent => "unresponsive on all paths".into(),
        Removal::Restarted => "its process exited".into(),
        Removal::Left => "it has discarded its state; see its log".into(),
        Removal::Switchover => {
            "a switchover to another backup is in progress, after which it will rejoin".into()
        }
        Removal::LinkSilent => "no link works in both directions; check the links".into(),
        Removal::LogUnconfirmed { for_us } => format!(
            "no log confirmation for {}; check the link, its MTU and the load on {backup}",
            Ms(for_us)
        ),
    }
}

fn steps(timeline: &Timeline) -> String {
    let steps = timeline.steps().into_iter().skip(1);
    steps.filter_map(|(step, at_us)| Some(format!(" {step} {} µs,", at_us?))).collect()
}

/// A bounded queue of events for the caller to drain. When full, it drops and counts new events, because the earliest
/// events usually explain the later ones.
#[derive(Debug, Default)]
pub struct EventQueue {
    waiting: VecDeque<(u64, Event)>,
    dropped: u64,
}

impl EventQueue {
    pub fn push(&mut self, now_us: u64, event: Event) {
        if self.waiting.len() < CAPACITY {
            self.waiting.push_back((now_us, event));
        } else {
            self.dropped += 1;
        }
    }

    /// Removes and returns the oldest event and its timestamp in µs.
    pub fn pop(&mut self) -> Option<(u64, Event)> {
        self.waiting.pop_front()
    }

    /// Returns the number of events dropped since startup because the queue was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_keeps_oldest_events_and_counts_drops() {
        let mut queue = EventQueue::default();
        for n in 0..CAPACITY as u64 + 3 {
            queue.push(n, Event::QuarantineLifted { after_us: n });
        }
        assert_eq!(queue.dropped(), 3);
        assert_eq!(queue.pop(), Some((0, Event::QuarantineLifted { after_us: 0 })));
    }

    #[test]
    fn refusal_is_formatted_as_diff() {
        let diff = "- shards = 4\n+ shards = 8\n".to_owned();
        let text = Event::Refused { what: Difference::Config, diff }.to_string();
        assert!(text.contains("cluster configuration"), "{text}");
        assert!(text.ends_with("\n- shards = 4\n+ shards = 8"), "{text}");
    }
}
