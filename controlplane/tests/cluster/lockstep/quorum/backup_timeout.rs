//! Tests that a backup is removed before the detection timeout if packets are waiting for it.

use super::*;

fn with_waiting_packets(backup_timeout_us: Option<u64>) -> World {
    let config = MemberConfig { backup_timeout_us, ..MemberConfig::default() };
    let mut world = World { config, ..World::external(2) }.start_all().form();
    world.reports[A].unconfirmed_since_us[0] = Some(world.now_us);
    world
}

#[test]
fn timed_out_backup_is_removed_and_cannot_take_over() {
    let mut world = with_waiting_packets(Some(10_000));
    world.cut.fill(ALL);
    world.run_ms(10);
    assert_eq!(world.role(A), CONFIRMED);
    world.run_ms(3);
    assert_eq!(world.role(A), OPEN);
    world.run_ms(300);
    assert_eq!(world.roles(), (OPEN, Role::Spare));
}

#[test]
fn timeout_requires_setting_silence_and_held_packets() {
    for (timeout_us, cut, waits) in
        [(None, true, true), (Some(10_000), false, true), (Some(10_000), true, false)]
    {
        let mut world = with_waiting_packets(timeout_us);
        world.cut.fill(if cut { ALL } else { NONE });
        world.reports[A].unconfirmed_since_us[0].take_if(|_| !waits);
        world.run_ms(35);
        assert_eq!(world.role(A), CONFIRMED, "{timeout_us:?} {cut} {waits}");
    }
}

#[test]
fn primary_without_register_holds_packets_and_goes_silent() {
    let mut world = with_waiting_packets(Some(10_000));
    (world.cut, world.register_cut[A]) = ([ALL; 3], true);
    world.run_ms(300);
    assert_eq!(world.roles(), (CONFIRMED, OPEN));
    assert!(world.directive(A).silent);
}
