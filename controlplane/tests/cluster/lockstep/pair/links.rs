//! Tests for a pair with two replication links: which link carries the log, and the effect of one-way, complete and
//! repeated link failures.

use super::*;

/// Half the detection timeout, plus half a heartbeat interval for the phase offset between the nodes.
const BOUND_MS: u64 = 28;

impl World {
    fn started_with_links(links: [u8; 2]) -> World {
        World::pair_with(links.map(|links| MemberConfig { links, ..MemberConfig::default() }))
    }

    fn with_links(links: [u8; 2]) -> World {
        let mut pair = World::started_with_links(links);
        pair.run_ms(200);
        assert_eq!(pair.roles(), (CONFIRMED, Role::Backup));
        pair.events = Default::default();
        pair
    }

    /// Returns the link on which each node sends its log traffic.
    fn links(&self) -> [Link; 2] {
        [0, 1].map(|side| self.log(side).unwrap().link)
    }

    /// Asserts that both nodes kept their roles and logged only link events.
    #[track_caller]
    fn assert_roles_unchanged(&self) {
        assert_eq!(self.roles(), (CONFIRMED, Role::Backup));
        let is_link_event = |event: &Event| {
            let (Event::PathDown { path, .. } | Event::PathUp { path, .. }) = event else {
                return false;
            };
            matches!(path, Path::Link(_))
        };
        let others: Vec<_> =
            self.events.iter().flatten().filter(|event| !is_link_event(event)).collect();
        assert!(others.is_empty(), "{others:?}");
        assert!((0..2).all(|side| self.status(side).pair_in_sync));
    }
}

#[test]
fn pair_stays_on_first_link() {
    let mut pair = World::with_links([2, 2]);
    pair.run_ms(5_000);
    assert_eq!(pair.links(), [Link::First; 2]);
    assert_eq!(pair.events[..2], [Vec::new(), Vec::new()]);
    assert_eq!(pair.status(0).counters.link_changes, 0);
}

#[test]
fn link_failover_takes_half_a_timeout_and_logs_once() {
    for moment_ms in 0..10 {
        let mut pair = World::with_links([2, 2]);
        pair.run_ms(moment_ms);
        pair.cut.fill(FIRST);
        let after_ms = pair.run_until(|pair| pair.links() == [Link::Second; 2]);
        assert!(after_ms <= BOUND_MS, "{after_ms} ms");
        pair.run_ms(1_000);
        pair.assert_roles_unchanged();
        for side in 0..2 {
            let [Event::PathDown { path, other_link_up: true, .. }] = pair.events[side][..] else {
                panic!("{:?}", pair.events[side]);
            };
            assert_eq!([path], FIRST);
            let status = pair.status(side);
            let (peer, changes) = (&status.peers[0], status.counters.link_changes);
            assert_eq!((peer.active_link, changes), (2, 1));
            assert!(!peer.link.heard && peer.second_link.unwrap().heard);
        }
        // When the first link recovers, the log stays on the second link.
        pair.cut.fill(NONE);
        pair.run_ms(1_000);
        pair.assert_roles_unchanged();
        assert_eq!(pair.links(), [Link::Second; 2]);
        assert!(pair.events[..2].iter().all(|events| events.len() == 2), "{:?}", pair.events);
        // The log moves back only when the second link fails.
        pair.cut.fill(SECOND);
        let after_ms = pair.run_until(|pair| pair.links() == [Link::First; 2]);
        assert!(after_ms <= BOUND_MS, "{after_ms} ms");
        pair.run_ms(1_000);
        pair.assert_roles_unchanged();
    }
}

#[test]
fn one_way_link_failure_moves_only_affected_sender() {
    for from in 0..2 {
        let mut pair = World::with_links([2, 2]);
        pair.cut[from] = FIRST;
        let after_ms = pair.run_until(|pair| pair.links()[from] == Link::Second);
        assert!(after_ms <= BOUND_MS, "{after_ms} ms");
        pair.run_ms(1_000);
        assert_eq!(pair.links()[1 - from], Link::First);
        pair.assert_roles_unchanged();
        assert_eq!(pair.events[from], []);
        assert_eq!(pair.events[1 - from].len(), 1);
    }
}

#[test]
fn one_working_direction_per_link_is_enough() {
    let mut pair = World::with_links([2, 2]);
    pair.cut[0] = FIRST;
    pair.run_ms(100);
    pair.cut[1] = SECOND;
    pair.run_ms(1_000);
    assert_eq!(pair.links(), [Link::Second, Link::First]);
    pair.assert_roles_unchanged();
}

#[test]
fn losing_all_links_removes_backup() {
    for (links, paths) in [(1, FIRST), (2, LINKS)] {
        let mut pair = World::with_links([links; 2]);
        pair.cut.fill(paths);
        let after_ms = pair.run_until(|pair| pair.role(0) == OPEN);
        assert!((50..=70).contains(&after_ms), "{after_ms} ms");
        let removed = |event: &Event| {
            matches!(event, Event::BackupRemoved { removal: Removal::LinkSilent, .. })
        };
        assert!(pair.events[0].iter().any(removed), "{:?}", pair.events[0]);
        pair.run_ms(500);
        assert_eq!(pair.role(1), Role::Spare, "the removed backup must not take over");
    }
}

#[test]
fn alternating_link_failures_keep_pair_in_sync() {
    let mut pair = World::with_links([2, 2]);
    for round in 0..40 {
        pair.cut.fill(if round % 2 == 0 { FIRST } else { SECOND });
        pair.run_ms(30 + round * 7 % 40);
    }
    let changes = pair.status(0).counters.link_changes;
    assert!(changes <= 40, "{changes}");
    pair.assert_roles_unchanged();
}

#[test]
fn flapping_link_causes_one_link_change() {
    let mut pair = World::with_links([2, 2]);
    for _ in 0..40 {
        pair.cut.fill(FIRST);
        pair.run_ms(40);
        pair.cut.fill(NONE);
        pair.run_ms(40);
    }
    pair.assert_roles_unchanged();
    assert_eq!(pair.status(0).counters.link_changes, 1);
}

#[test]
fn link_is_kept_while_log_is_confirmed() {
    let mut pair = World::with_links([2, 2]);
    // Heartbeats on the first link are stuck in a long queue, but the log sent on it is still being confirmed.
    pair.cut.fill(FIRST);
    for _ in 0..40 {
        pair.reports[0].unconfirmed_since_us[0] = Some(pair.now_us);
        pair.run_ms(1);
    }
    assert_eq!(pair.links()[0], Link::First);
    for ms in 0..=BOUND_MS {
        assert!(ms < BOUND_MS, "the link should change once confirmations stop");
        pair.run_ms(1);
        if pair.links()[0] == Link::Second {
            break;
        }
    }
}

#[test]
fn single_link_peer_is_reached_on_first_link() {
    let mut pair = World::with_links([2, 1]);
    pair.run_ms(1_000);
    assert_eq!(pair.links(), [Link::First; 2]);
    assert_eq!(pair.status(0).counters.link_changes, 0);
}

#[test]
fn pair_forms_if_one_link_never_works() {
    let mut pair = World::started_with_links([2, 2]);
    pair.cut.fill(FIRST);
    pair.run_ms(500);
    assert_eq!(pair.roles(), (CONFIRMED, Role::Backup));
    assert_eq!(pair.links(), [Link::Second; 2]);
}
