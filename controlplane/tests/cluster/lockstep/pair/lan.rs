//! Tests in which one node's service LAN fails in one or both directions while the link stays up.

use super::*;
use controlplane::status::LanState;

const A: usize = 0;
const B: usize = 1;

/// Drives a pair whose nodes have LAN neighbors, and whose workers quiesce immediately.
struct Rig {
    pair: World,
    /// Whether the NICs report loss of carrier.
    reports_carrier: bool,
}

impl Rig {
    fn formed() -> Rig {
        let mut pair = World::formed_pair();
        pair.run_ms(100);
        Rig::new(pair)
    }

    fn new(pair: World) -> Rig {
        Rig { pair: World { neighbors: Some([3; 3]), ..pair }, reports_carrier: false }
    }

    /// Returns a formed pair whose NICs are polled for carrier every 10 ms.
    fn with_carrier_detection() -> Rig {
        Rig { reports_carrier: true, ..Rig::formed() }
    }

    fn run_ms(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.poll_once());
    }

    fn poll_once(&mut self) {
        let pair = &mut self.pair;
        for side in [A, B] {
            pair.reports[side].quiesced = pair.directive(side).quiesce != 0;
            if self.reports_carrier && (pair.now_us / 1_000).is_multiple_of(10) {
                pair.note_carrier(side, !(pair.lan_tx_down[side] && pair.lan_rx_down[side]));
            }
        }
        pair.run_ms(1);
    }

    /// Runs until `side` is serving, and returns the elapsed milliseconds.
    #[track_caller]
    fn run_until_serving(&mut self, side: usize) -> u64 {
        for ms in 0..20_000 {
            if self.pair.role(side) == CONFIRMED {
                return ms;
            }
            self.poll_once();
        }
        panic!("the node never started serving");
    }

    fn unplug(&mut self, side: usize) {
        self.pair.set_unplugged(side, true);
    }

    fn plug_in(&mut self, side: usize) {
        self.pair.set_unplugged(side, false);
    }

    fn count(&self, side: usize, name: &str) -> usize {
        self.pair.events[side].iter().filter(|event| event.name() == name).count()
    }

    fn lan(&self, side: usize) -> LanState {
        self.pair.status(side).lan
    }

    /// Returns whether each node's directive enables LAN probing.
    fn probe_lan(&self) -> [bool; 2] {
        [A, B].map(|side| self.pair.directive(side).probe_lan)
    }

    #[track_caller]
    fn assert_roles_unchanged(&self) {
        assert_eq!(self.pair.roles(), (CONFIRMED, Role::Backup));
        assert_eq!(self.pair.directive(A).epoch, Epoch(1));
        assert_eq!(self.count(A, "switchover_began"), 0);
    }
}

#[test]
fn unreachable_primary_switches_over_to_reachable_backup() {
    for (tx, rx) in [(false, false), (true, false), (false, true)] {
        let mut rig = Rig::formed();
        (rig.pair.lan_tx_down[A], rig.pair.lan_rx_down[A]) = (!tx, !rx);
        let after_ms = rig.run_until_serving(B);
        assert!((150..=180).contains(&after_ms), "{after_ms} ms, tx {tx}, rx {}", rx);
        rig.run_ms(5);
        assert_eq!(rig.pair.role(A), Role::Backup, "both nodes should stay in sync");
        assert_eq!([rig.lan(A), rig.lan(B)], [LanState::Silent, LanState::Answers]);
        let names: Vec<_> = rig.pair.events[A].iter().map(Event::name).collect();
        let expected = ["lan_lost", "leaves_lan", "switchover_began", "handed_over"];
        assert!(names.ends_with(&expected), "{names:?}");
        let peer = rig.pair.status(B);
        assert_eq!(peer.peers[0].lan_state, LanState::Silent);
        rig.run_ms(60_000);
        assert_eq!(rig.pair.role(B), CONFIRMED, "b should remain primary");
        rig.plug_in(A);
        rig.run_ms(200);
        assert_eq!(rig.lan(A), LanState::Untested);
        assert_eq!((rig.count(A, "lan_lost"), rig.count(A, "lan_regained")), (1, 1));
        assert_eq!(rig.count(B, "lan_lost"), 0);
        assert_eq!(rig.pair.role(B), CONFIRMED, "the service must not move back automatically");
    }
}

#[test]
fn no_probes_while_lan_path_is_up() {
    let mut rig = Rig::formed();
    for _ in 0..3_000 {
        rig.poll_once();
        assert_eq!(rig.probe_lan(), [false; 2]);
    }
    rig.assert_roles_unchanged();
    rig.pair.lan_rx_down[A] = true;
    rig.run_ms(70);
    assert_eq!(rig.probe_lan(), [true; 2], "both nodes should probe after a one-way failure");
    rig.plug_in(A);
    rig.run_ms(20);
    assert_eq!(rig.probe_lan(), [false; 2]);
    rig.run_ms(1_000);
    rig.assert_roles_unchanged();
}

#[test]
fn backup_lan_loss_causes_no_switchover() {
    for (tx, rx) in [(false, false), (true, false), (false, true)] {
        let mut rig = Rig::formed();
        (rig.pair.lan_tx_down[B], rig.pair.lan_rx_down[B]) = (!tx, !rx);
        rig.run_ms(30_000);
        rig.assert_roles_unchanged();
        assert_eq!([rig.lan(A), rig.lan(B)], [LanState::Answers, LanState::Silent]);
        assert_eq!((rig.count(A, "lan_lost"), rig.count(B, "lan_lost")), (0, 1));
    }
}

#[test]
fn switch_failure_on_both_nodes_causes_no_switchover() {
    let mut rig = Rig::formed();
    rig.unplug(A);
    rig.unplug(B);
    rig.run_ms(30_000);
    rig.assert_roles_unchanged();
    assert_eq!([rig.lan(A), rig.lan(B)], [LanState::Silent; 2]);
    // The backup's port recovers first.
    rig.plug_in(B);
    rig.run_until_serving(B);
}

#[test]
fn nodes_without_a_lan_notice_that_their_link_has_returned() {
    let mut rig = Rig::formed();
    [A, B].into_iter().for_each(|side| rig.unplug(side));
    rig.run_ms(300);
    rig.pair.cut.fill(ALL);
    rig.run_ms(200);

    rig.pair.cut.fill(NONE);
    rig.run_ms(2_000);
    assert_eq!(rig.pair.roles(), (CONFIRMED, Role::Backup));
}

#[test]
fn no_switchover_without_neighbors_to_probe() {
    for neighbors in [[0, 3, 0], [3, 0, 0], [0; 3]] {
        let mut rig = Rig::formed();
        rig.pair.neighbors = Some(neighbors);
        rig.unplug(A);
        rig.run_ms(10_000);
        rig.assert_roles_unchanged();
        assert_eq!(rig.lan(A) == LanState::Silent, neighbors[0] > 0);
    }
}

#[test]
fn no_switchover_to_backup_unreachable_on_link() {
    let mut rig = Rig::formed();
    rig.unplug(A);
    rig.pair.cut.fill(FIRST);
    rig.run_ms(1_000);
    assert_eq!(
        rig.count(A, "switchover_began"),
        0,
        "losing all paths should cause a takeover, not a switchover"
    );
}

#[test]
fn alternating_lan_failures_cause_few_switchovers() {
    let mut rig = Rig::formed();
    let mut moves = 0;
    for round in 0..120 {
        let (bad, good) = if round % 2 == 0 { (A, B) } else { (B, A) };
        rig.plug_in(good);
        rig.unplug(bad);
        rig.run_ms(500);
        moves = rig.count(A, "handed_over") + rig.count(B, "handed_over");
    }
    assert!((2..=7).contains(&moves), "{moves} switchovers in one minute");
}

#[test]
fn failed_switchover_is_retried_with_backoff() {
    let mut rig = Rig::formed();
    rig.unplug(A);
    rig.pair.reports[B].log_applied = false;
    rig.run_ms(20_000);
    let began = rig.count(A, "switchover_began");
    assert!((3..=5).contains(&began), "{began} attempts");
    assert_eq!(rig.count(A, "switchover_failed"), began);
    rig.pair.reports[B].log_applied = true;
    rig.run_until_serving(B);
}

#[test]
fn manual_switchover_follows_same_lan_rule() {
    let mut rig = Rig::formed();
    rig.unplug(A);
    rig.run_ms(120);
    assert_eq!(rig.lan(B), LanState::Answers);
    let began = rig.pair.command(A, &SWITCHOVER);
    assert_eq!(began, Ok(Accepted::Began { attempt: 1 }));
    rig.run_until_serving(B);
    // A switchover to the node without a LAN is rejected.
    let back = rig.pair.command(B, &SWITCHOVER);
    assert!(matches!(back, Err(RoleCommandError::PeerUnreachable { .. })), "{back:?}");
}

#[test]
fn no_probes_or_switchover_if_lan_watch_is_off() {
    let config = MemberConfig { lan_watch: false, ..MemberConfig::default() };
    let pair = World::pair_with([config.clone(), config]).form();
    let mut rig = Rig { reports_carrier: true, ..Rig::new(pair) };
    rig.unplug(A);
    for _ in 0..5_000 {
        rig.poll_once();
        assert_eq!(rig.probe_lan(), [false; 2]);
    }
    rig.assert_roles_unchanged();
}

#[test]
fn carrier_loss_switches_over_within_detection_timeout() {
    for neighbors in [3, 0] {
        let mut rig = Rig::with_carrier_detection();
        rig.pair.neighbors = Some([neighbors; 3]);
        rig.unplug(A);
        let after_ms = rig.run_until_serving(B);
        assert!((25..50).contains(&after_ms), "{after_ms} ms");
        rig.run_ms(5);
        assert_eq!(rig.pair.role(A), Role::Backup, "both nodes should stay in sync");
        let names: Vec<_> = rig.pair.events[A].iter().map(Event::name).collect();
        let expected = ["lan_lost", "leaves_lan", "switchover_began", "handed_over"];
        assert!(names.ends_with(&expected), "{names:?}");
        assert!(rig.pair.happened(A, |event| event.to_string().contains("no carrier")));
        rig.run_ms(60_000);
        assert_eq!(rig.pair.role(B), CONFIRMED, "b should remain primary");
        rig.plug_in(A);
        rig.run_ms(200);
        assert_eq!((rig.count(A, "lan_lost"), rig.count(A, "lan_regained")), (1, 1));
    }
}

#[test]
fn flapping_carrier_causes_no_switchover() {
    let mut rig = Rig::with_carrier_detection();
    for _ in 0..100 {
        rig.unplug(A);
        rig.run_ms(20);
        rig.plug_in(A);
        rig.run_ms(30);
    }
    rig.assert_roles_unchanged();
    assert_eq!(rig.count(A, "lan_lost"), 0);
}

#[test]
fn spurious_carrier_loss_causes_no_switchover() {
    let mut rig = Rig::formed();
    rig.pair.note_carrier(A, false);
    rig.run_ms(5_000);
    rig.assert_roles_unchanged();
    assert_eq!(rig.count(A, "lan_lost"), 0);
    rig.unplug(A);
    let after_ms = rig.run_until_serving(B);
    assert!(
        (150..=180).contains(&after_ms),
        "{after_ms} ms; the switchover should be triggered by probes"
    );
}

#[test]
fn carrier_loss_on_both_nodes_causes_no_switchover() {
    // The two NICs are polled at different times.
    for later_ms in [0, 3, 9] {
        let mut rig = Rig::with_carrier_detection();
        rig.unplug(A);
        rig.run_ms(later_ms);
        rig.unplug(B);
        rig.run_ms(30_000);
        rig.assert_roles_unchanged();
        assert_eq!([rig.lan(A), rig.lan(B)], [LanState::Silent; 2]);
        rig.plug_in(B);
        rig.run_until_serving(B);
        rig.plug_in(A);
        rig.run_ms(30_000);
        assert_eq!(rig.pair.role(B), CONFIRMED, "b should remain primary");
    }
}

#[test]
fn backup_without_carrier_reports_it_and_is_not_promoted() {
    let mut rig = Rig::with_carrier_detection();
    rig.unplug(B);
    rig.run_ms(100);
    assert_eq!([rig.lan(A), rig.lan(B)], [LanState::Answers, LanState::Silent]);
    rig.unplug(A);
    rig.run_ms(5_000);
    rig.assert_roles_unchanged();
}

#[test]
fn lone_node_regains_lan_when_carrier_returns() {
    let mut pair = World::serving_alone();
    for (carrier, lan) in [(false, LanState::Silent), (true, LanState::Untested)] {
        pair.note_carrier(A, carrier);
        pair.run_ms(40);
        assert_eq!(pair.status(A).lan, lan);
    }
    assert_eq!(pair.role(A), OPEN);
}

#[test]
fn lone_start_timer_begins_with_the_first_carrier() {
    let lone_start_ms = MemberConfig::default().lone_start_us / 1000;
    let mut pair = World::pair(Some(identity("a", 1)), None);
    let negotiate = |pair: &mut World, is_negotiating| {
        let now_us = pair.now_us;
        pair.member_mut(A).note_negotiation(now_us, is_negotiating);
    };

    negotiate(&mut pair, true);
    pair.run_ms(2 * lone_start_ms);
    negotiate(&mut pair, false);
    pair.run_ms(lone_start_ms - 100);
    assert_eq!(pair.status(A).state, NodeState::Starting);

    pair.run_ms(1_000);
    assert_eq!(pair.status(A).state, NodeState::Primary);
}
