//! Tests which decisions in a pair with a fence must wait for the peer to be powered off.

use contract::{GateMode, Incarnation, Path, Report, Role, Transfer};

use super::Member;
use crate::config::MemberConfig;
use crate::events::Event;
use crate::identity::Identity;
use crate::register::{FenceChannels, FencePriority, FenceRequest, FencedRegister};

struct Node {
    member: Member<FencedRegister>,
    fence: FenceChannels,
    role: Role,
    report: Report,
    events: Vec<Event>,
}

fn node(side: usize, incarnation: u64, now_us: u64) -> Node {
    let names = ["a", "b"];
    let identity = Identity::sample(names[side], incarnation, [names[1 - side]]);
    let (mut registers, fence) = FencedRegister::for_groups(1);
    let register = registers.remove(0);
    let config = MemberConfig::default();
    let member = Member::with_register(config, identity, register, now_us).unwrap();
    Node { member, fence, role: Role::Spare, report: Report::default(), events: Vec::new() }
}

/// The paths that are down in one direction.
#[derive(Clone, Copy)]
struct Cut {
    link: bool,
    lan: bool,
}

const NONE: Cut = Cut { link: false, lan: false };
const LINK: Cut = Cut { link: true, lan: false };
const ALL: Cut = Cut { link: true, lan: true };

struct Pair {
    now_us: u64,
    nodes: [Option<Node>; 2],
    /// Indexed by sender.
    cut: [Cut; 2],
    sent: Vec<(usize, Path, Vec<u8>)>,
}

impl Pair {
    fn formed() -> Pair {
        let nodes = [Some(node(0, 1, 0)), Some(node(1, 2, 0))];
        let mut pair = Pair { now_us: 0, nodes, cut: [NONE; 2], sent: Vec::new() };
        pair.run_ms(50);
        assert_eq!(pair.node(0).role, Role::Primary(GateMode::Confirmed));
        assert_eq!(pair.node(1).role, Role::Backup);
        pair
    }

    /// Returns a pair in which a has just added a restarted b to the in-sync set, with that heartbeat still in flight.
    fn adding_backup() -> Pair {
        let mut pair = Pair::formed();
        pair.nodes[1] = Some(node(1, 3, pair.now_us));
        pair.run_ms(1_100);
        (0..2).for_each(|side| pair.node(side).report.transfer = Transfer::Complete);
        pair.run_ms(20);
        pair.node(0).report.transfer = Transfer::Settled;
        pair.run_ms(1);
        assert_eq!(pair.node(0).member.status(0).in_sync.len(), 2);
        assert_eq!(pair.node(1).role, Role::Joining);
        pair
    }

    /// Starts the fence command that `side` has requested.
    #[track_caller]
    fn begin_fence(&mut self, side: usize) {
        assert!(
            self.node(side)
                .fence
                .requests
                .try_recv()
                .expect("a fence request should be pending")
                .begin()
        );
    }

    /// Completes the fence command of `side`. On success, the peer is powered off.
    fn end_fence(&mut self, side: usize, succeeds: bool) {
        self.nodes[1 - side].take_if(|_| succeeds);
        self.node(side).fence.outcomes[0].try_send(succeeds).unwrap();
        self.run_ms(2);
    }

    fn run_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_us += 1_000;
            for (from, path, bytes) in std::mem::take(&mut self.sent) {
                let lost = if path == Path::Lan { self.cut[from].lan } else { self.cut[from].link };
                if let Some(node) = self.nodes[1 - from].as_mut().filter(|_| !lost) {
                    let _refused = node.member.receive(self.now_us, path, &bytes);
                }
            }
            for side in 0..2 {
                let Some(node) = &mut self.nodes[side] else { continue };
                let sent = &mut self.sent;
                let mut emit = |path, _, bytes: &[u8]| sent.push((side, path, bytes.to_vec()));
                node.role = node.member.poll(self.now_us, &node.report, &mut emit).role;
                let events = std::iter::from_fn(|| node.member.next_event());
                node.events.extend(events.map(|(_, event)| event));
            }
        }
    }

    #[track_caller]
    fn node(&mut self, side: usize) -> &mut Node {
        self.nodes[side].as_mut().expect("node should be running")
    }

    fn happened(&mut self, side: usize, event: impl Fn(&Event) -> bool) -> bool {
        self.node(side).events.iter().any(event)
    }
}

#[test]
fn takeover_waits_until_silent_primary_is_fenced() {
    let mut pair = Pair::formed();
    pair.nodes[0] = None;
    pair.run_ms(500);
    assert_eq!(pair.node(1).role, Role::Backup);
    assert!(pair.happened(1, |event| matches!(event, Event::Fencing { .. })));
    let request = pair.node(1).fence.requests.try_recv().unwrap();
    assert!(
        request.begin()
            && request.priority
                == FencePriority { first: false, incarnation: Some(Incarnation(1)) }
    );
    pair.node(1).fence.outcomes[0].try_send(false).unwrap();
    pair.run_ms(2);
    assert_eq!(pair.node(1).role, Role::Backup);
    assert!(pair.happened(1, |event| matches!(event, Event::FenceFailed { .. })));
    assert!(pair.node(1).fence.requests.try_recv().unwrap().begin(), "the fence should be retried");
    pair.node(1).fence.outcomes[0].try_send(true).unwrap();
    pair.run_ms(2);
    assert_eq!(pair.node(1).role, Role::Primary(GateMode::Open));
}

#[test]
fn gate_stays_closed_until_silent_backup_is_fenced() {
    let mut pair = Pair::formed();
    pair.cut = [ALL; 2];
    pair.run_ms(500);
    assert_eq!(pair.node(0).role, Role::Primary(GateMode::Confirmed));
    assert_eq!(
        pair.node(1).role,
        Role::Backup,
        "neither node may proceed before the other is fenced"
    );
    let request = pair.node(0).fence.requests.try_recv().unwrap();
    assert!(request.begin() && request.priority.first);
    pair.node(0).fence.outcomes[0].try_send(true).unwrap();
    pair.nodes[1] = None;
    pair.run_ms(2);
    assert_eq!(pair.node(0).role, Role::Primary(GateMode::Open));
}

#[test]
fn fence_is_canceled_if_peer_responds_in_time() {
    let mut pair = Pair::formed();
    pair.cut = [ALL; 2];
    pair.run_ms(500);
    let requests = [0, 1].map(|side| pair.node(side).fence.requests.try_recv().unwrap());
    pair.cut = [NONE; 2];
    pair.run_ms(50);
    assert!(requests.iter().all(FenceRequest::is_canceled));
    assert_eq!(pair.node(0).role, Role::Primary(GateMode::Confirmed));
    assert_eq!(pair.node(1).role, Role::Backup);
}

#[test]
fn restarted_peer_is_not_fenced() {
    let mut pair = Pair::formed();
    let now_us = pair.now_us;
    pair.nodes[0] = Some(node(0, 3, now_us));
    pair.run_ms(20);
    assert_eq!(pair.node(1).role, Role::Primary(GateMode::Open));
    assert!(pair.node(1).fence.requests.try_recv().is_err());
}

#[test]
fn gate_stays_closed_if_lan_fails_shortly_after_link() {
    for lag_ms in (0..50).step_by(5) {
        let mut pair = Pair::formed();
        pair.cut = [LINK; 2];
        pair.run_ms(lag_ms);
        pair.cut = [ALL; 2];
        pair.run_ms(500);
        assert_eq!(pair.node(1).role, Role::Backup, "lag of {lag_ms} ms");
        for succeeds in [false, true] {
            assert_eq!(pair.node(0).role, Role::Primary(GateMode::Confirmed), "lag of {lag_ms} ms");
            pair.begin_fence(0);
            pair.end_fence(0, succeeds);
        }
        assert_eq!(pair.node(0).role, Role::Primary(GateMode::Open));
    }
}

#[test]
fn gate_stays_closed_for_backup_last_seen_joining() {
    for lag_ms in [0, 40] {
        let mut pair = Pair::adding_backup();
        // Node b learns late that it is in sync, and a never receives its reply.
        let in_flight = std::mem::take(&mut pair.sent);
        pair.cut = [ALL, LINK];
        pair.run_ms(lag_ms);
        pair.cut = [NONE, ALL];
        pair.sent = in_flight;
        pair.run_ms(1);
        pair.cut = [ALL; 2];
        pair.run_ms(500);
        assert_eq!(pair.node(1).role, Role::Backup);
        pair.begin_fence(0);
        pair.end_fence(0, false);
        assert_eq!(pair.node(0).role, Role::Primary(GateMode::Confirmed), "lag of {lag_ms} ms");
    }
}

#[test]
fn backup_does_not_acknowledge_removal_while_fencing() {
    for succeeds in [true, false] {
        let mut pair = Pair::formed();
        pair.cut = [ALL, NONE];
        pair.run_ms(500);
        pair.begin_fence(1);
        pair.cut = [LINK; 2];
        pair.run_ms(500);
        assert_eq!(pair.node(0).role, Role::Primary(GateMode::Confirmed));
        pair.end_fence(1, succeeds);
        pair.run_ms(20);
        assert_eq!(pair.node(usize::from(succeeds)).role, Role::Primary(GateMode::Open));
    }
}

#[test]
fn node_does_not_start_alone_while_peer_fences_it() {
    let nodes = [Some(node(0, 1, 0)), Some(node(1, 2, 0))];
    let mut pair = Pair { now_us: 0, nodes, cut: [LINK; 2], sent: Vec::new() };
    pair.run_ms(50);
    pair.nodes[0] = None;
    pair.run_ms(3_200);
    pair.begin_fence(1);
    // The fence command has found node a powered off, but has not exited yet.
    pair.nodes[0] = Some(node(0, 3, pair.now_us));
    pair.run_ms(3_200);
    assert_eq!(pair.node(0).role, Role::Spare);
}

#[test]
fn stale_view_does_not_make_stateless_node_a_backup() {
    let mut pair = Pair::formed();
    pair.cut = [ALL; 2];
    pair.node(1).report.log_rejected = true;
    pair.run_ms(10);
    pair.node(1).report.log_rejected = false;
    pair.run_ms(3_200);
    assert!(pair.happened(1, |event| matches!(event, Event::FreshStart { .. })));
    pair.cut = [NONE, ALL];
    pair.run_ms(50);
    assert_eq!(pair.node(1).role, Role::Spare);
}
