//! Tests in which the nodes reload their files one after the other.

use super::*;
use crate::identity::LegacyManifests;
use crate::manifest::difference;
use crate::member::{Need, Offer};

fn offer(config: &str) -> Offer {
    Offer::new(Manifest::new(config), Manifest::new("c0ffee 12 index.html\n"))
}

fn read(pair: &mut World, side: usize, config: &str) {
    let now_us = pair.now_us;
    pair.member_mut(side).offer(now_us, offer(config));
}

/// Returns the number of the settings in effect on each node.
fn settings(pair: &World) -> [u64; 2] {
    [0, 1].map(|side| pair.directive(side).settings)
}

#[test]
fn config_takes_effect_after_both_nodes_reload() {
    for first in [0, 1] {
        let mut pair = World::formed_pair();
        read(&mut pair, first, "new\n");
        pair.run_ms(100);
        assert_eq!(settings(&pair), [0, 0]);
        let view = pair.member(first).reload_view();
        assert_eq!(view.waits_for.len(), 1);
        read(&mut pair, 1 - first, "new\n");
        pair.run_ms(20);
        assert_eq!(settings(&pair), [offer("new\n").number(); 2]);
        for side in [0, 1] {
            assert!(pair.happened(side, |event| matches!(event, Event::Reloaded)));
            let status = pair.status(side);
            assert_eq!((status.reload, status.pair_in_sync), (None, true));
        }
    }
}

#[test]
fn conflicting_offer_is_shown_as_diff() {
    let mut pair = World::formed_pair();
    read(&mut pair, 0, "a = 1\nb = 2\n");
    read(&mut pair, 1, "a = 1\nb = 3\n");
    pair.run_ms(100);
    assert_eq!(settings(&pair), [0, 0]);
    let view = pair.member(0).reload_view();
    let [differing] = &view.differs[..] else { panic!("{view:?}") };
    let [(what, ours, Some(theirs))] = &differing.texts[..] else { panic!("{view:?}") };
    assert!(differing.complete && *what == Difference::Config);
    assert_eq!(difference(ours.text(), theirs), "- b = 2\n+ b = 3\n");
    // Fix the configuration of one node.
    read(&mut pair, 1, "a = 1\nb = 2\n");
    pair.run_ms(20);
    assert_eq!(settings(&pair), [offer("a = 1\nb = 2\n").number(); 2]);
}

#[test]
fn file_found_at_startup_waits_even_for_a_dead_node() {
    let mut pair = World::formed_pair();
    let now_us = pair.now_us;
    pair.member_mut(1).offer(now_us, Offer { waits_for_all: true, ..offer("outdated\n") });
    pair.members[0] = None;
    pair.sent.clear();
    pair.run_ms(500);
    assert_eq!((pair.role(1), pair.directive(1).settings), (OPEN, 0));
    assert_eq!(pair.member(1).reload_view().waits_for.len(), 1);
}

#[test]
fn new_primary_adopts_its_pending_offer() {
    let mut pair = World::formed_pair();
    read(&mut pair, 1, "new\n");
    pair.run_ms(100);
    pair.members[0] = None;
    pair.sent.clear();
    pair.run_ms(500);
    assert_eq!(pair.role(1), OPEN);
    assert_eq!(pair.directive(1).settings, offer("new\n").number());
    // Node a restarts with the old file, and joins once it has read the new one.
    pair.members[0] = World::pair(Some(identity("a", 3)), None).members[0].take();
    pair.run_ms(2_000);
    assert!(pair.happened(0, |event| matches!(event, Event::Refused { .. })));
    read(&mut pair, 0, "new\n");
    pair.reports.fill(Report { transfer: Transfer::Complete, ..Report::default() });
    pair.run_ms(100);
    pair.reports[1].transfer = Transfer::Settled;
    pair.run_ms(3_000);
    assert_eq!(pair.role(0), Role::Backup);
}

#[test]
fn offer_is_not_sent_to_previous_release() {
    let older = LegacyManifests {
        log_version: 1,
        config: Manifest::new("service[web].port = 80\nshards = 4\n"),
        content: Manifest::new("c0ffee 12 index.html\n"),
    };
    let mut new = identity("a", 1);
    (new.log_version, new.older) = (2, vec![older]);
    let mut pair = World::pair(Some(new), Some(identity("b", 2)));
    read(&mut pair, 0, "new\n");
    // The previous release would reject a heartbeat with an unknown field, and `World` panics on rejections.
    pair.run_ms(100);
    assert!(pair.status(1).peers[0].link.heard);
    let heartbeat = pair.member(1).peers[PeerIndex(0)].heartbeat().unwrap();
    assert_eq!(heartbeat.offered, None);
}

/// Returns a pair in which node b has restarted with node a's offer, and waits for the switchover.
fn awaiting_switchover() -> World {
    let running = |name, incarnation, config| {
        let config = Manifest::new(config);
        Identity { log_version: 7, config, ..identity(name, incarnation) }
    };
    let mut pair = World::pair(Some(running("a", 1, "old\n")), None);
    pair.member_mut(0).share_source(Manifest::new("old\n"));
    pair.run_ms(3_100);
    let now_us = pair.now_us;
    pair.member_mut(0).offer(now_us, Offer { needs_switchover: true, ..offer("new\n") });
    pair.start_as(1, running("b", 2, "new\n"));
    pair.member_mut(1).share_source(Manifest::new("new\n"));
    pair.run_ms(500);
    assert_eq!(pair.member(0).need(), Some(&Need::Approval));
    assert_eq!(pair.member(1).need(), None);
    pair
}

#[test]
fn successor_that_reverts_its_file_follows_the_primary() {
    let mut pair = awaiting_switchover();
    let now_us = pair.now_us;
    pair.member_mut(1).offer(now_us, Offer { needs_switchover: true, ..offer("old\n") });
    pair.run_ms(100);
    assert_eq!(pair.member(0).need(), None);
    assert_eq!(pair.member(0).reload_view().waits_for.len(), 1);
    assert!(matches!(pair.member(1).need(), Some(Need::RestartWith(_))));
}

#[test]
fn successor_follows_the_primary_while_it_is_drained() {
    let mut pair = awaiting_switchover();
    for (command, follows) in [(RoleCommand::Drain, true), (RoleCommand::Undrain, false)] {
        pair.command(1, &command).unwrap();
        pair.run_ms(100);
        assert_eq!(matches!(pair.member(1).need(), Some(Need::RestartWith(_))), follows);
    }
}
