//! Tests which decisions in a pair with a fence must wait for the peer to be powered off.

use super::*;
use crate::world::RegisterType;
use controlplane::register::{FencePriority, FenceRequest};

impl World {
    fn fenced_pair() -> World {
        let mut pair = World::new(2, RegisterType::Fenced);
        pair.start_as(0, identity("a", 1));
        pair.start_as(1, identity("b", 2));
        pair
    }

    /// Returns a pair in which a has just added a restarted b to the in-sync set, with that heartbeat still in flight.
    fn adding_backup() -> World {
        let mut pair = World::fenced_pair().form();
        pair.start_as(1, identity("b", 3));
        pair.run_ms(1_100);
        (0..2).for_each(|side| pair.reports[side].transfer = Transfer::Complete);
        pair.run_ms(20);
        pair.reports[0].transfer = Transfer::Settled;
        pair.run_ms(1);
        assert_eq!(pair.status(0).in_sync.len(), 2);
        assert_eq!(pair.role(1), Role::Joining);
        pair
    }

    fn fence_request(&mut self, side: usize) -> Option<FenceRequest> {
        self.fences[side].as_mut().unwrap().requests.try_recv().ok()
    }

    /// Starts the fence command that `side` has requested.
    #[track_caller]
    fn begin_fence(&mut self, side: usize) -> FencePriority {
        let request = self.fence_request(side).expect("a fence request should be pending");
        assert!(request.begin());
        request.priority
    }

    /// Completes the fence command of `side`. On success, the peer is powered off.
    fn end_fence(&mut self, side: usize, succeeds: bool) {
        self.members[1 - side].take_if(|_| succeeds);
        self.fences[side].as_ref().unwrap().outcomes[0].try_send(succeeds).unwrap();
        self.run_ms(2);
    }
}

#[test]
fn takeover_waits_until_silent_primary_is_fenced() {
    let mut pair = World::fenced_pair().form();
    pair.members[0] = None;
    pair.run_ms(500);
    assert_eq!(pair.role(1), Role::Backup);
    assert!(pair.happened(1, |event| matches!(event, Event::Fencing { .. })));
    let priority = FencePriority { first: false, incarnation: Some(Incarnation(1)) };
    assert_eq!(pair.begin_fence(1), priority);
    pair.end_fence(1, false);
    assert_eq!(pair.role(1), Role::Backup);
    assert!(pair.happened(1, |event| matches!(event, Event::FenceFailed { .. })));
    assert!(pair.fence_request(1).unwrap().begin(), "the fence should be retried");
    pair.end_fence(1, true);
    assert_eq!(pair.role(1), OPEN);
}

#[test]
fn gate_stays_closed_until_silent_backup_is_fenced() {
    let mut pair = World::fenced_pair().form();
    pair.cut.fill(ALL);
    pair.run_ms(500);
    assert_eq!(pair.role(0), CONFIRMED);
    assert_eq!(pair.role(1), Role::Backup, "neither node may proceed before the other is fenced");
    assert!(pair.begin_fence(0).first);
    pair.end_fence(0, true);
    assert_eq!(pair.role(0), OPEN);
}

#[test]
fn fence_is_canceled_if_peer_responds_in_time() {
    let mut pair = World::fenced_pair().form();
    pair.cut.fill(ALL);
    pair.run_ms(500);
    let requests = [0, 1].map(|side| pair.fence_request(side).unwrap());
    pair.cut.fill(NONE);
    pair.run_ms(50);
    assert!(requests.iter().all(FenceRequest::is_canceled));
    assert_eq!(pair.roles(), (CONFIRMED, Role::Backup));
}

#[test]
fn restarted_peer_is_not_fenced() {
    let mut pair = World::fenced_pair().form();
    pair.start_as(0, identity("a", 3));
    pair.run_ms(20);
    assert_eq!(pair.role(1), OPEN);
    assert!(pair.fence_request(1).is_none());
}

#[test]
fn gate_stays_closed_if_lan_fails_shortly_after_link() {
    for lag_ms in (0..50).step_by(5) {
        let mut pair = World::fenced_pair().form();
        pair.cut.fill(LINKS);
        pair.run_ms(lag_ms);
        pair.cut.fill(ALL);
        pair.run_ms(500);
        assert_eq!(pair.role(1), Role::Backup, "lag of {lag_ms} ms");
        for succeeds in [false, true] {
            assert_eq!(pair.role(0), CONFIRMED, "lag of {lag_ms} ms");
            pair.begin_fence(0);
            pair.end_fence(0, succeeds);
        }
        assert_eq!(pair.role(0), OPEN);
    }
}

#[test]
fn gate_stays_closed_for_backup_last_seen_joining() {
    for lag_ms in [0, 40] {
        let mut pair = World::adding_backup();
        // Node b learns late that it is in sync, and a never receives its reply.
        let in_flight = std::mem::take(&mut pair.sent);
        (pair.cut[0], pair.cut[1]) = (ALL, LINKS);
        pair.run_ms(lag_ms);
        (pair.cut[0], pair.cut[1]) = (NONE, ALL);
        pair.sent = in_flight;
        pair.run_ms(1);
        pair.cut.fill(ALL);
        pair.run_ms(500);
        assert_eq!(pair.role(1), Role::Backup);
        pair.begin_fence(0);
        pair.end_fence(0, false);
        assert_eq!(pair.role(0), CONFIRMED, "lag of {lag_ms} ms");
    }
}

#[test]
fn backup_does_not_acknowledge_removal_while_fencing() {
    for succeeds in [true, false] {
        let mut pair = World::fenced_pair().form();
        (pair.cut[0], pair.cut[1]) = (ALL, NONE);
        pair.run_ms(500);
        pair.begin_fence(1);
        pair.cut.fill(LINKS);
        pair.run_ms(500);
        assert_eq!(pair.role(0), CONFIRMED);
        pair.end_fence(1, succeeds);
        pair.run_ms(20);
        assert_eq!(pair.role(usize::from(succeeds)), OPEN);
    }
}

#[test]
fn node_does_not_start_alone_while_peer_fences_it() {
    let mut pair = World { cut: [LINKS; 3], ..World::fenced_pair() };
    pair.run_ms(50);
    pair.members[0] = None;
    pair.run_ms(3_200);
    pair.begin_fence(1);
    // The fence command has found node a powered off, but has not exited yet.
    pair.start_as(0, identity("a", 3));
    pair.run_ms(3_200);
    assert_eq!(pair.role(0), Role::Spare);
}

#[test]
fn stale_view_does_not_make_stateless_node_a_backup() {
    let mut pair = World::fenced_pair().form();
    pair.cut.fill(ALL);
    pair.reports[1].log_rejected = true;
    pair.run_ms(10);
    pair.reports[1].log_rejected = false;
    pair.run_ms(3_200);
    assert!(pair.happened(1, |event| matches!(event, Event::FreshStart { .. })));
    (pair.cut[0], pair.cut[1]) = (NONE, ALL);
    pair.run_ms(50);
    assert_eq!(pair.role(1), Role::Spare);
}
