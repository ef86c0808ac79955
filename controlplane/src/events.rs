//! Events for the log. Each states what happened, and what to do if something has to be done.

mod reasons;

use std::collections::VecDeque;
use std::fmt;

use contract::{Epoch, KeyId, Link, Mismatch, Path};

use crate::identity::{NodeId, NodeName};
use crate::status::SwitchoverBy;
use crate::timeline::Timeline;
pub use reasons::{AbortReason, Difference, LanLoss, Removal, SpareReason, Suspicion};

/// Events kept until the caller drains them.
const CAPACITY: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Info,
    /// Redundancy or certainty was lost; service goes on.
    Warning,
    /// Somebody has to look at it.
    Error,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    PeerDiscovered {
        peer: NodeId,
    },
    PeerRestarted {
        peer: NodeId,
    },
    PathUp {
        path: Path,
        peer: NodeName,
    },
    PathDown {
        path: Path,
        peer: NodeName,
        for_us: u64,
        other_link_up: bool,
    },
    CannotPair {
        peer: NodeName,
        link_up: bool,
        lan_up: bool,
    },
    Forming {
        epoch: Epoch,
        peer: NodeName,
    },
    AdmissionBegan {
        epoch: Epoch,
        peer: NodeName,
    },
    AdmissionAbandoned {
        peer: NodeName,
        reason: AbortReason,
    },
    Joining {
        epoch: Epoch,
        primary: NodeName,
    },
    PairFormed {
        epoch: Epoch,
        backup: NodeName,
    },
    BecameBackup {
        epoch: Epoch,
        primary: NodeName,
    },
    LoneStart {
        epoch: Epoch,
        unpaired_peer: Option<NodeName>,
    },
    BecameSpare {
        epoch: Epoch,
        reason: SpareReason,
    },
    SwitchoverBegan {
        to: NodeName,
        by: SwitchoverBy,
    },
    SwitchoverFailed {
        to: NodeName,
        reason: &'static str,
    },
    LanLost {
        reason: LanLoss,
    },
    LanRegained,
    LanSwitchover {
        to: NodeName,
    },
    ReturningHome {
        to: NodeName,
    },
    HandedOver {
        epoch: Epoch,
        to: NodeName,
    },
    SwitchedOver {
        epoch: Epoch,
        from: NodeName,
    },
    Drained,
    Undrained,
    Frozen {
        primary: NodeName,
        suspicion: Suspicion,
    },
    AwaitingTails {
        needed: usize,
    },
    TookOver {
        epoch: Epoch,
        suspicion: Suspicion,
        silent_us: u64,
    },
    TakeoverDone {
        timeline: Timeline,
    },
    BackupRemoved {
        epoch: Epoch,
        backup: NodeName,
        removal: Removal,
    },
    GateOpened {
        epoch: Epoch,
        waited_us: u64,
    },
    LocalStall {
        for_us: u64,
        quarantined: bool,
    },
    QuarantineLifted {
        after_us: u64,
    },
    QuarantineExpired {
        stalled_us: u64,
    },
    Stranded {
        stalled_us: u64,
    },
    Refused {
        what: Difference,
        diff: String,
    },
    /// Other services, pools or limits hold from now on.
    Reloaded,
    Diverged {
        mismatch: Mismatch,
    },
    LogRefused,
    TwoPrimaries {
        epoch: Epoch,
        peer: NodeName,
        we_stay: bool,
    },
    Intrusion {
        path: Path,
        key: Option<KeyId>,
        refused: u64,
    },
    RegisterDelayed {
        what: &'static str,
        for_us: u64,
    },
    AwaitingHolder {
        holder: NodeId,
    },
    FreshStart {
        epoch: Epoch,
    },
    Fencing {
        peer: NodeName,
        what: &'static str,
    },
    FenceFailed {
        peer: NodeName,
    },
}

/// Implements name, severity and text from rows of `pattern => name, severity, format, arguments;`.
macro_rules! table {
    ($($event:ident $({ $($field:tt)* })? => $name:literal, $severity:expr, $($text:expr),+;)*) => {
        #[allow(unused_variables, clippy::match_same_arms, reason = "each reads one column")]
        impl Event {
            /// The event's name, for logs that programs read.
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

        impl fmt::Display for Event {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self { $(Event::$event $({ $($field)* })? => write!(f, $($text),+),)* }
            }
        }
    };
}

table! {
    PeerDiscovered { peer } => "peer_heard", Info, "peer {peer} is heard (run {})", peer.incarnation;
    PeerRestarted { peer } => "peer_restarted", Warning,
        "peer {peer} was restarted (run {}) and holds no state", peer.incarnation;
    PathUp { path, peer } => "path_heard", Info, "{peer} is heard on the {}", path_name(*path);
    PathDown { path, peer, for_us, other_link_up: spared } => "path_silent", Warning,
        "{peer} is silent on the {} since {}{}; check cable, port and addresses there",
        path_name(*path), Ms(*for_us),
        if *spared { ", and the other link does its work" } else { "" };
    CannotPair { peer, link_up: hears_link, lan_up: hears_lan } => "cannot_pair", Error,
        "cannot form a pair with {peer}: link {}, service LAN {}; a pair needs both; check \
         addresses, MTU and firewall of the other path", path_state(*hears_link), path_state(*hears_lan);
    Forming { epoch, peer } => "forming", Info, "proposed epoch {epoch} with {peer} as backup";
    AdmissionBegan { epoch, peer } => "admission_began", Info,
        "gives its state to {peer} in epoch {epoch}; the service goes on";
    AdmissionAbandoned { peer, reason: why } => "admission_abandoned", Warning,
        "gave up giving its state to {peer}: {}; tries again later", why.description();
    Joining { epoch, primary } => "joining", Info,
        "takes in the state of {primary} in epoch {epoch}";
    PairFormed { epoch, backup } => "pair_formed", Info,
        "primary of epoch {epoch}, {backup} is in sync; serving";
    BecameBackup { epoch, primary } => "became_backup", Info,
        "backup of {primary} in epoch {epoch}";
    LoneStart { epoch, unpaired_peer: None } => "lone_start", Warning,
        "no peer was heard: serving alone in epoch {epoch}; a node that starts later joins it";
    LoneStart { epoch, unpaired_peer: Some(peer) } => "lone_start", Error,
        "serving alone in epoch {epoch} although {peer} runs, since the two cannot pair; mend \
         what is reported above and restart {peer}, then this node";
    BecameSpare { epoch, reason } => "became_spare",
        if reason.is_routine() { Warning } else { Error },
        "spare in epoch {epoch}: {}; this run of the node disturbs nothing and serves nothing",
        reason.description();
    SwitchoverBegan { to, by: SwitchoverBy::Log } => "switchover_began", Info,
        "gives the service to {to}, which holds the state";
    SwitchoverBegan { to, by: SwitchoverBy::Snapshot } => "switchover_began", Info,
        "gives the service to {to}, with the state; clients wait meanwhile";
    SwitchoverFailed { to, reason } => "switchover_failed", Warning,
        "did not give the service to {to} after all: {reason}; serving on";
    LanLost { reason: LanLoss::NoCarrier } => "lan_lost", Warning,
        "the card on the service LAN has no carrier; check its cable and the switch port";
    LanLost { reason: LanLoss::Unanswered { neighbors } } => "lan_lost", Warning,
        "none of {neighbors} neighbours on the service LAN answers this node; check its cable, \
         card and switch port there";
    LanRegained => "lan_regained", Info, "the service LAN works again at this node";
    LanSwitchover { to } => "leaves_lan", Warning,
        "clients cannot reach this node, and the service LAN works at {to}: gives it the service";
    ReturningHome { to } => "goes_home", Info, "{to} has been in sync for a while: gives it its group back";
    HandedOver { epoch, to } => "handed_over", Info,
        "handed the service over to {to} in epoch {epoch}";
    SwitchedOver { epoch, from } => "switched_over", Info,
        "primary of epoch {epoch}: {from} handed the service over";
    Drained => "drained", Warning, "an operator drains this node: it leaves the pair and stays out";
    Undrained => "undrained", Info, "an operator lets this node join the pair again";
    Frozen { primary, suspicion } => "sealed", Warning,
        "{primary} {}: confirms nothing more, and exchanges with the other backups what each \
         holds of its log",
        match suspicion {
            Suspicion::AllPathsSilent => "is silent on all paths",
            Suspicion::Restarted => "was restarted",
            Suspicion::SteppedDown => "serves no more",
        };
    AwaitingTails { needed } => "awaits_others", Error,
        "may not take over yet: clients may have been told what this node lacks (commit rule \
         quorum), and {needed} more of the other backups in sync must say what they hold; see to \
         it that they run and are reached on the link";
    TookOver { epoch, suspicion, silent_us } => "took_over", Warning,
        "took over as primary of epoch {epoch}: {}, last heard {} before",
        match suspicion {
            Suspicion::AllPathsSilent => "the primary was silent on all paths",
            Suspicion::Restarted => "the primary's process ended",
            Suspicion::SteppedDown => "the primary gave up its role",
        }, Ms(*silent_us);
    TakeoverDone { timeline } => "takeover_done", Info,
        "takeover of epoch {} is complete; after the last heartbeat:{} done",
        timeline.epoch, steps(timeline);
    BackupRemoved { epoch, backup, removal } => "backup_removed", Warning,
        "removed {backup} from the in-sync set in epoch {epoch}: {}",
        removal_text(*backup, *removal);
    GateOpened { epoch, waited_us } => "gate_opened", Info,
        "serving alone in epoch {epoch}, the gate opened after {}", Ms(*waited_us);
    LocalStall { for_us, quarantined: doubtful } => "own_stall", Warning,
        "this node's poll loop stood still for {}{}; check for CPU contention, a paused VM or \
         SIGSTOP",
        Ms(*for_us),
        if *doubtful { "; it serves nothing until it has heard its peer" } else { "" };
    QuarantineLifted { after_us } => "doubt_settled", Info,
        "heard the peer {} after the stall; going on", Ms(*after_us);
    QuarantineExpired { stalled_us } => "doubt_lapsed", Warning,
        "the peer is silent since this node stood still for {}; the stall was too short to miss a \
         change of roles, so this node acts on the silence", Ms(*stalled_us);
    Stranded { stalled_us } => "stranded", Error,
        "this node stood still for {} and its peer is silent since: its state may be old, so it \
         serves nothing; if the peer is gone for good, restart this node to serve afresh",
        Ms(*stalled_us);
    Refused { what, diff } => "refused", Error,
        "this node and its peer differ in their {what}; make both equal and `holdfast reload` or \
         restart this node (- only here, + only there):\n{}", diff.trim_end();
    Reloaded => "reloaded", Info,
        "the services, pools and limits that were read again hold from now on";
    Diverged { mismatch } => "diverged", Error, "{mismatch}";
    LogRefused => "log_refused", Error,
        "a part of the primary's log could not be applied: this node leaves the in-sync set until \
         the primary admits it again; run the same release on both nodes";
    TwoPrimaries { epoch, peer, we_stay } => "two_primaries", Error,
        "after a partition {peer} is primary of epoch {epoch} too; {}; connections that the other \
         served are lost",
        if *we_stay { "this node stays primary" } else { "this node steps back" };
    Intrusion { path, key: Some(key), refused } => "intrusion", Warning,
        "refused {refused} control messages, the last on the {}: it was sealed with key {key}, \
         which this node does not have; compare [cluster] name and secret and node.key_file of \
         both nodes, or see who else speaks there", path_name(*path);
    Intrusion { path, key: None, refused } => "intrusion", Warning,
        "refused {refused} control messages, the last on the {}: its seal does not fit; it was \
         damaged on the way, or somebody forges", path_name(*path);
    RegisterDelayed { what, for_us } => "register_delays", Error,
        "asked the register {what}, and no majority of it has answered for {}; nothing changes \
         until it does; check that a majority of its voters runs and is reached", Ms(*for_us);
    AwaitingHolder { holder } => "awaits_holder", Error, "{}", awaits_holder(*holder);
    Fencing { peer, what } => "fencing", Warning,
        "{peer} is silent on all paths and may live: fences it first, {what}";
    FenceFailed { peer } => "fence_failed", Error,
        "{peer} could not be fenced, so it may live: nothing is done without it; the log says why \
         the command failed; it is run again";
    FreshStart { epoch } => "starts_afresh", Warning,
        "nobody is left that holds the connections of epoch {epoch}: starts afresh, clients' old \
         connections get a RST";
}

fn path_state(both_ways: bool) -> &'static str {
    if both_ways { "works" } else { "does not work both ways" }
}

fn path_name(path: Path) -> &'static str {
    match path {
        Path::Link(Link::First) => "link",
        Path::Link(Link::Second) => "second link",
        Path::Lan => "service LAN",
    }
}

/// Microseconds as milliseconds with one decimal.
struct Ms(u64);

impl fmt::Display for Ms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{} ms", self.0 / 1_000, self.0 % 1_000 / 100)
    }
}

/// Why a node starts nothing, in words.
#[must_use]
pub fn awaits_holder(holder: NodeId) -> String {
    let incarnation = holder.incarnation;
    format!(
        "waits for {holder} (run {incarnation}), which may hold the connections and is not heard; start \
         {holder}, or, if it is gone for good, restart this node with --assume-ended {incarnation}: \
         connections are lost then"
    )
}

fn removal_text(backup: NodeName, removal: Removal) -> String {
    match removal {
        Removal::AllPathsSilent => "it is silent on all paths".into(),
        Removal::Restarted => "its process ended".into(),
        Removal::Left => "it left by itself, see its log".into(),
        Removal::Switchover => "another backup is given the service, and it joins that".into(),
        Removal::LinkSilent => "no link is heard both ways; check them".into(),
        Removal::LogUnconfirmed { for_us } => format!(
            "it confirmed nothing for {}; check the link, its MTU and the load of {backup}",
            Ms(for_us)
        ),
    }
}

fn steps(timeline: &Timeline) -> String {
    let steps = timeline.steps().into_iter().skip(1);
    steps.filter_map(|(step, at_us)| Some(format!(" {step} {} µs,", at_us?))).collect()
}

/// Events that wait for the caller. A full queue drops the newest and counts it: what came first
/// explains the rest.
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

    /// The oldest event, with the time in µs at which it happened.
    pub fn pop(&mut self) -> Option<(u64, Event)> {
        self.waiting.pop_front()
    }

    /// Events that found no room since start.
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
