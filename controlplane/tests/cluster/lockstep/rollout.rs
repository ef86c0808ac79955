//! Tests in which the nodes reload their files one after the other. The simulator covers restarts and groups.

mod outcomes;

use contract::{Report, Role, Transfer};

use controlplane::events::Difference;
use controlplane::fields::FileState;
use controlplane::manifest::difference;
use controlplane::{
    Accepted, Action, AnyRegister, Event, FileStamp, History, Identity, Manifest, MemberConfig,
    Node, Offer, Origin, PairRegister, RoleCommand, RoleCommandError, Target,
};

use crate::world::{CONFIRMED, OPEN, World, identity};

fn offer(config: &str) -> Offer {
    let source = Some(Manifest::new(config));
    Offer { source, ..Offer::new(Manifest::new(config), Manifest::new("c0ffee 12 index.html\n")) }
}

fn read(pair: &mut World, side: usize, config: &str) {
    pair.reload(side, offer(config));
}

fn stamp(config: &str, changed_ms: u64) -> FileStamp {
    FileStamp { digest: offer(config).number(), changed_ms }
}

fn running(side: usize, incarnation: u64, config: &str) -> Identity {
    let Offer { config, source, .. } = offer(config);
    Identity { config, source, ..identity(["a", "b"][side], incarnation) }
}

/// Starts a node as the daemon does, with the history that it had when it last ran.
fn boot(pair: &mut World, side: usize, file: &str, changed_ms: u64) {
    let before = pair.members[side]
        .take()
        .map_or(pair.histories[side].clone(), |node| node.history().clone());
    let history = before.at_start(stamp(file, changed_ms));
    let (config, now_us) = (history.newer_source().unwrap_or(file).to_owned(), pair.now_us);
    pair.histories[side] = history;
    pair.start_as(side, running(side, now_us + 1 + side as u64, &config));
    pair.member_mut(side).offer(now_us, offer(file), Origin::Start(stamp(file, changed_ms)));
}

fn stop(pair: &mut World, side: usize) {
    pair.histories[side] = pair.members[side].take().unwrap().history().clone();
    pair.sent.clear();
}

/// Returns the next action other than storing the history.
fn action(pair: &mut World, side: usize) -> Option<Action> {
    std::iter::from_fn(|| pair.member_mut(side).take_action())
        .find(|action| *action != Action::Store)
}

/// Returns whether `config` is in effect on a node.
fn runs(pair: &World, side: usize, config: &str) -> bool {
    pair.status(side).configuration == Some(format!("{:016x}", offer(config).number()))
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
        let view = pair.member(first).reload_view(pair.now_us);
        assert_eq!(view.waits_for.len(), 1);
        read(&mut pair, 1 - first, "new\n");
        pair.run_ms(20);
        assert_eq!(settings(&pair), [offer("new\n").number(); 2]);
        for side in [0, 1] {
            assert!(pair.happened(side, |event| matches!(event, Event::Reloaded { .. })));
            let status = pair.status(side);
            assert_eq!((status.reload, status.pair_in_sync), (None, true));
        }
    }
}

#[test]
fn primary_adopts_an_offer_only_after_its_backup_knows_of_it() {
    let mut pair = World::formed_pair();
    read(&mut pair, 1, "new\n");
    pair.run_ms(100);
    read(&mut pair, 0, "new\n");
    let now_us = pair.now_us;
    let directive = pair.member_mut(0).poll(now_us, 0, &Report::default(), &mut |_, _, _| {});
    assert_eq!(directive.settings, 0);
}

#[test]
fn conflicting_offer_is_shown_as_diff() {
    let mut pair = World::formed_pair();
    read(&mut pair, 0, "a = 1\nb = 2\n");
    read(&mut pair, 1, "a = 1\nb = 3\n");
    pair.run_ms(100);
    assert_eq!(settings(&pair), [0, 0]);
    let view = pair.member(0).reload_view(pair.now_us);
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
    pair.member_mut(1).offer(now_us, offer("outdated\n"), Origin::Start(stamp("outdated\n", 0)));
    pair.members[0] = None;
    pair.sent.clear();
    pair.run_ms(500);
    assert_eq!((pair.role(1), pair.directive(1).settings), (OPEN, 0));
    assert_eq!(pair.member(1).reload_view(pair.now_us).waits_for.len(), 1);
}

#[test]
fn offer_keeps_waiting_for_a_node_that_has_left_until_it_is_forced() {
    let mut pair = World::formed_pair();
    read(&mut pair, 1, "new\n");
    pair.run_ms(100);
    pair.members[0] = None;
    pair.sent.clear();
    pair.run_ms(500);
    assert_eq!(pair.role(1), OPEN);
    for (force, expected) in [(false, 0), (true, offer("new\n").number())] {
        let (now_us, file) = (pair.now_us, stamp("new\n", 0));
        pair.member_mut(1).offer(now_us, offer("new\n"), Origin::Reload { file, force });
        pair.run_ms(100);
        assert_eq!(pair.directive(1).settings, expected);
    }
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

/// Returns a pair in which node b has restarted with node a's offer, and waits for the switchover.
fn awaiting_switchover() -> World {
    let mut pair = World::pair(Some(running(0, 1, "old\n")), None);
    pair.run_ms(3_100);
    pair.reload(0, Offer { needs_switchover: true, ..offer("new\n") });
    pair.start_as(1, running(1, 2, "new\n"));
    pair.run_ms(20);
    let Some(Action::CheckFit(ticket, Target::Offer(_))) = action(&mut pair, 0) else {
        panic!("no check")
    };
    // This keeps the primary from switching over.
    (pair.lan_rx_down[1], pair.lan_tx_down[1]) = (true, true);
    pair.run_ms(200);
    let now_us = pair.now_us;
    pair.member_mut(0).respond(now_us, ticket, Ok(()));
    pair.run_ms(100);
    action(&mut pair, 1);
    assert!(!pair.status(1).restarting);
    pair
}

#[test]
fn successor_that_reverts_its_file_follows_the_primary() {
    let mut pair = awaiting_switchover();
    pair.reload(1, Offer { needs_switchover: true, ..offer("old\n") });
    pair.run_ms(100);
    assert_eq!(pair.member(0).reload_view(pair.now_us).waits_for.len(), 1);
    assert!(matches!(action(&mut pair, 1), Some(Action::Load(_, Target::Peer(_)))));
}

#[test]
fn nodes_that_run_each_others_offers_do_not_switch_over() {
    let mut pair = World::pair(Some(running(0, 1, "old\n")), None);
    pair.run_ms(3_100);
    pair.start_as(1, running(1, 2, "new\n"));
    pair.reload(1, Offer { needs_switchover: true, ..offer("old\n") });
    pair.run_ms(20);
    pair.reload(0, Offer { needs_switchover: true, ..offer("new\n") });
    pair.run_ms(20);
    assert_eq!(action(&mut pair, 0), None);
}

#[test]
fn restart_waits_until_the_operator_has_ended_a_drain() {
    let mut pair = World::pair(Some(running(0, 1, "old\n")), None);
    pair.run_ms(3_100);
    pair.start_as(1, running(1, 2, "other\n"));
    for is_interrupted in [true, false] {
        pair.run_ms(100);
        let Some(Action::Load(ticket, _)) = action(&mut pair, 1) else { panic!("no restart") };
        if is_interrupted {
            assert_eq!(pair.command(1, &RoleCommand::Drain), Ok(Accepted::Done));
        }
        let now_us = pair.now_us;
        pair.member_mut(1).respond(now_us, ticket, Ok(()));
        pair.run_ms(100);
        assert_eq!(matches!(action(&mut pair, 1), Some(Action::Restart(_))), !is_interrupted);
        pair.command(1, &RoleCommand::Undrain).unwrap();
    }
    assert_eq!(pair.command(1, &RoleCommand::Drain), Err(RoleCommandError::Busy));
}

#[test]
fn drain_outlasts_a_takeover() {
    let mut pair = World::formed_pair();
    stop(&mut pair, 0);
    pair.command(1, &RoleCommand::Drain).unwrap();
    pair.run_ms(500);
    assert!(pair.role(1) == OPEN && pair.status(1).drained);
    pair.start_as(0, identity("a", 3));
    pair.reports.fill(Report {
        transfer: Transfer::Complete,
        log_applied: true,
        quiesced: true,
        ..Report::default()
    });
    pair.run_until(|pair| pair.role(1) == CONFIRMED);
    pair.reports[1].transfer = Transfer::Settled;
    pair.run_until(|pair| pair.roles() == (OPEN, Role::Spare));
}

/// Returns two stopped nodes. Node a, which has the higher rank, was down when node b changed to a newer file.
fn after_a_missed_edit() -> World {
    let mut pair = World::pair(None, None);
    (0..2).for_each(|side| boot(&mut pair, side, "old\n", 100));
    let mut pair = pair.form();
    stop(&mut pair, 0);
    pair.run_ms(500);
    read(&mut pair, 1, "new\n");
    pair.run_ms(20);
    stop(&mut pair, 1);
    pair
}

#[test]
fn newer_configuration_wins_a_cold_start() {
    let mut pair = after_a_missed_edit();
    boot(&mut pair, 0, "old\n", 100);
    boot(&mut pair, 1, "new\n", 0);
    pair.run_ms(3_500);
    assert_eq!(pair.roles(), (Role::Spare, OPEN));
}

/// Returns a pair in which node a had started alone with its outdated file, and has then caught up.
fn caught_up() -> World {
    let mut pair = after_a_missed_edit();
    boot(&mut pair, 0, "old\n", 100);
    pair.run_ms(3_100);
    boot(&mut pair, 1, "new\n", 0);
    pair.run_ms(100);
    assert_eq!(action(&mut pair, 1), None, "the newer node must not follow");
    let Some(Action::Offer(_, peer)) = action(&mut pair, 0) else { panic!("no offer") };
    let now_us = pair.now_us;
    pair.member_mut(0).offer(now_us, offer(&peer.source), Origin::Peer);
    pair.member_mut(0).offer(now_us, offer("old\n"), Origin::Start(stamp("old\n", 100)));
    pair.run_ms(100);
    assert!(runs(&pair, 0, "new\n"));
    assert_eq!([pair.status(0).file, pair.status(1).peers[0].file], [FileState::Outdated; 2]);
    pair
}

#[test]
fn outdated_file_takes_effect_only_with_force() {
    let mut pair = caught_up();
    stop(&mut pair, 1);
    boot(&mut pair, 0, "old\n", 100);
    for (force, expected) in [(false, "new\n"), (true, "old\n")] {
        let now_us = pair.now_us;
        pair.member_mut(0).offer(
            now_us,
            offer("old\n"),
            Origin::Reload { file: stamp("old\n", 100), force },
        );
        pair.run_ms(3_500);
        assert_eq!(pair.role(0), OPEN);
        assert!(runs(&pair, 0, expected), "{expected}");
    }
}

#[test]
fn outdated_file_takes_effect_once_all_nodes_have_it() {
    let mut pair = caught_up();
    pair.reports.fill(Report { transfer: Transfer::Complete, ..Report::default() });
    pair.run_ms(100);
    pair.reports[0].transfer = Transfer::Settled;
    read(&mut pair, 1, "old\n");
    pair.run_ms(100);
    assert!(runs(&pair, 0, "old\n") && runs(&pair, 1, "old\n"));
    assert_eq!(pair.status(0).file, FileState::InEffect);
}

#[test]
fn no_group_starts_alone_while_the_first_differs_from_a_peer() {
    // The peer has only one group, and serves all traffic.
    let mut pair =
        World::pair(Some(Identity { config: Manifest::new("other\n"), ..identity("a", 1) }), None);
    pair.run_ms(3_100);
    let (config, registers) = (
        MemberConfig { groups: 2, ..MemberConfig::default() },
        [(); 2].map(|()| PairRegister::default()),
    );
    let registers = registers.map(AnyRegister::Pair);
    pair.members[1] = Some(
        Node::new(config, identity("b", 2), registers, History::default(), pair.now_us).unwrap(),
    );
    for has_peer in [true, false] {
        let mut role = Role::Spare;
        for _ in 0..4_000 {
            pair.run_ms(1);
            let now_us = pair.now_us;
            role = pair.member_mut(1).poll(now_us, 1, &Report::default(), &mut |_, _, _| {}).role;
        }
        assert_eq!(role == Role::Spare, has_peer);
        pair.members[0] = None;
    }
}
