//! Isolation and packet loss on a shared path, and the probe of the VIPs at a cold start.

use contract::ProbeCounts;

use super::*;

fn shared() -> World {
    World::pair_with(
        [(); 2].map(|()| MemberConfig { shared_path: true, ..MemberConfig::default() }),
    )
    .form()
}

fn run(pair: &mut World, ms: u64, connected: [bool; 2]) {
    for _ in 0..ms {
        pair.run_ms(1);
        for (member, is_connected) in pair.members.iter_mut().zip(connected) {
            member
                .iter_mut()
                .for_each(|member| member.note_connectivity(pair.now_us, is_connected));
        }
    }
}

#[test]
fn unplugged_node_yields_although_the_gateway_returns_before_the_peer() {
    for side in 0..2 {
        let mut pair = shared();
        pair.cut.fill(ALL);
        run(&mut pair, 60, [side != 0, side != 1]);
        assert_eq!(pair.role(1 - side), OPEN);
        run(&mut pair, 5_000, [side != 0, side != 1]);
        run(&mut pair, 1_500, [true; 2]);
        assert!(pair.directive(side).silent && pair.role(side) != OPEN);
        pair.cut.fill(NONE);
        run(&mut pair, 50, [true; 2]);
        assert!(matches!(pair.role(side), Role::Spare | Role::Joining));
    }
}

#[test]
fn switch_outage_changes_no_role() {
    let mut pair = shared();
    pair.cut.fill(ALL);
    (0..2).for_each(|side| pair.note_carrier(side, false));
    run(&mut pair, 5_000, [false; 2]);
    pair.cut.fill(NONE);
    (0..2).for_each(|side| pair.note_carrier(side, true));
    run(&mut pair, 50, [true; 2]);
    assert!(matches!(pair.role(0), Role::Primary(_)) && !pair.directive(0).silent);
    assert!(!pair.happened(1, |event| matches!(event, Event::TookOver { .. })));
}

#[test]
fn backup_that_cannot_receive_does_not_block_the_primary() {
    let mut pair = shared();
    (pair.cut[0], pair.cut[1]) = (ALL, NONE);
    run(&mut pair, 200, [true, false]);
    assert_eq!(pair.roles(), (OPEN, Role::Backup));
}

/// Drops two of three heartbeats of a, and at first all of those on the link. The host of `lossy` loses its probes.
fn lose_packets(pair: &mut World, lossy: usize) {
    for ms in 0..4_000 {
        pair.cut[0] = match ms {
            _ if ms % 15 < 10 => ALL,
            0..1_500 => LINKS,
            _ => NONE,
        };
        for (side, member) in pair.members.iter_mut().flatten().enumerate() {
            let (answered, lost) = if side == lossy { (0, ms / 200) } else { (ms / 200, 0) };
            member.note_loss(ProbeCounts { answered, lost });
            pair.reports[side].quiesced = member.directive(0).quiesce != 0;
        }
        run(pair, 1, [true; 2]);
    }
}

fn has_removed_backup(pair: &World) -> bool {
    pair.happened(0, |event| matches!(event, Event::BackupRemoved { .. }))
}

#[test]
fn lossy_primary_keeps_its_backup_and_switches_over() {
    let mut pair = shared();
    lose_packets(&mut pair, 0);
    assert!(!has_removed_backup(&pair));
    assert_eq!(pair.roles(), (Role::Backup, CONFIRMED));
}

#[test]
fn healthy_primary_removes_a_lossy_backup_and_does_not_readmit_it() {
    let mut pair = shared();
    lose_packets(&mut pair, 1);
    assert!(has_removed_backup(&pair));
    assert_eq!(pair.roles(), (OPEN, Role::Spare));
}

#[test]
fn loss_is_tested_on_both_nodes_but_only_after_a_lost_heartbeat() {
    let mut pair = shared();
    let testing = |pair: &World| [0, 1].map(|side| pair.member(side).tests_loss());
    run(&mut pair, 1_000, [true; 2]);
    assert_eq!(testing(&pair), [false; 2]);

    pair.cut[0] = LAN;
    run(&mut pair, 10, [true; 2]);
    pair.cut[0] = NONE;
    run(&mut pair, 20, [true; 2]);
    assert_eq!(testing(&pair), [true; 2]);

    run(&mut pair, 3_100, [true; 2]);
    assert_eq!(testing(&pair), [false; 2]);
}

#[test]
fn conflict_delays_a_cold_start_but_not_a_takeover() {
    let config = MemberConfig { vip_probe_us: Some(300_000), ..MemberConfig::default() };
    let mut pair = World::pair_with([config.clone(), config]);
    for _ in 0..50 {
        pair.run_ms(100);
        pair.reports[0].conflict_us = Some(pair.now_us);
    }
    pair.run_ms(1_200);
    assert_eq!(
        pair.roles(),
        (Role::Spare, Role::Spare),
        "the next probe may have to wait for a second"
    );
    pair.run_ms(300);
    let mut pair = pair.form();
    (pair.members[0], pair.reports[1].conflict_us) = (None, Some(pair.now_us));
    pair.run_ms(60);
    assert_eq!(pair.role(1), OPEN);
}
