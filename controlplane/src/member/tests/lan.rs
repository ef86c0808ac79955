//! Tests in which one node's service LAN fails in one or both directions while the link stays up.

use contract::LanResponses;

use super::*;
use crate::status::LanState;

const A: usize = 0;
const B: usize = 1;

/// A pair with LAN neighbors that respond to a node's probes if its LAN works in both directions.
struct World {
    pair: Pair,
    /// Whether each node can transmit (`tx`) and receive (`rx`) on the LAN.
    tx: [bool; 2],
    rx: [bool; 2],
    neighbors: [u8; 2],
    unanswered_since_us: [Option<u64>; 2],
    /// Whether the NICs report loss of carrier.
    reports_carrier: bool,
}

impl World {
    fn formed() -> World {
        let mut pair = Pair::formed();
        pair.run_ms(100);
        World::new(pair)
    }

    fn new(pair: Pair) -> World {
        World {
            pair,
            tx: [true; 2],
            rx: [true; 2],
            neighbors: [3; 2],
            unanswered_since_us: [None; 2],
            reports_carrier: false,
        }
    }

    /// Returns a formed pair whose NICs are polled for carrier every 10 ms.
    fn with_carrier_detection() -> World {
        World { reports_carrier: true, ..World::formed() }
    }

    fn run_ms(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.poll_once());
    }

    fn poll_once(&mut self) {
        for side in [A, B] {
            self.pair.lan_tx_down[side] = !(self.tx[side] && self.rx[1 - side]);
            let directive = self.pair.directive(side);
            let works = self.tx[side] && self.rx[side];
            let probes = directive.probe_lan && self.neighbors[side] > 0;
            let since_us = self.unanswered_since_us[side].unwrap_or(self.pair.now_us);
            self.unanswered_since_us[side] = (probes && !works).then_some(since_us);
            let responses = LanResponses {
                neighbors: self.neighbors[side],
                responded: probes && works,
                unanswered_since_us: self.unanswered_since_us[side],
            };
            let report = &mut self.pair.reports[side];
            report.lan = directive.probe_lan.then_some(responses);
            report.quiesced = directive.quiesce != 0;
            if self.reports_carrier && (self.pair.now_us / 1_000).is_multiple_of(10) {
                let carrier = self.tx[side] || self.rx[side];
                self.pair.note_carrier(side, carrier);
            }
        }
        self.pair.run_ms(1);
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
        (self.tx[side], self.rx[side]) = (false, false);
    }

    fn plug_in(&mut self, side: usize) {
        (self.tx[side], self.rx[side]) = (true, true);
    }

    fn count(&self, side: usize, name: &str) -> usize {
        self.pair.events[side].iter().filter(|event| event.name() == name).count()
    }

    fn lan(&self, side: usize) -> LanState {
        self.pair.status(side).lan
    }

    /// Returns whether each node's directive enables LAN probing.
    fn probe_lan(&self) -> [bool; 2] {
        self.pair.directives.map(|directive| directive.unwrap().probe_lan)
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
        let mut world = World::formed();
        (world.tx[A], world.rx[A]) = (tx, rx);
        let after_ms = world.run_until_serving(B);
        assert!((150..=180).contains(&after_ms), "{after_ms} ms, tx {tx}, rx {}", rx);
        world.run_ms(5);
        assert_eq!(world.pair.role(A), Role::Backup, "both nodes should stay in sync");
        assert_eq!([world.lan(A), world.lan(B)], [LanState::Silent, LanState::Answers]);
        let names: Vec<_> = world.pair.events[A].iter().map(Event::name).collect();
        let expected = ["lan_lost", "leaves_lan", "switchover_began", "handed_over"];
        assert!(names.ends_with(&expected), "{names:?}");
        let peer = world.pair.status(B);
        assert_eq!(peer.peers[0].lan_state, LanState::Silent);
        world.run_ms(60_000);
        assert_eq!(world.pair.role(B), CONFIRMED, "b should remain primary");
        world.plug_in(A);
        world.run_ms(200);
        assert_eq!(world.lan(A), LanState::Untested);
        assert_eq!((world.count(A, "lan_lost"), world.count(A, "lan_regained")), (1, 1));
        assert_eq!(world.count(B, "lan_lost"), 0);
        assert_eq!(world.pair.role(B), CONFIRMED, "the service must not move back automatically");
    }
}

#[test]
fn no_probes_while_lan_path_is_up() {
    let mut world = World::formed();
    for _ in 0..3_000 {
        world.poll_once();
        assert_eq!(world.probe_lan(), [false; 2]);
    }
    world.assert_roles_unchanged();
    world.rx[A] = false;
    world.run_ms(70);
    assert_eq!(world.probe_lan(), [true; 2], "both nodes should probe after a one-way failure");
    world.plug_in(A);
    world.run_ms(20);
    assert_eq!(world.probe_lan(), [false; 2]);
    world.run_ms(1_000);
    world.assert_roles_unchanged();
}

#[test]
fn backup_lan_loss_causes_no_switchover() {
    for (tx, rx) in [(false, false), (true, false), (false, true)] {
        let mut world = World::formed();
        (world.tx[B], world.rx[B]) = (tx, rx);
        world.run_ms(30_000);
        world.assert_roles_unchanged();
        assert_eq!([world.lan(A), world.lan(B)], [LanState::Answers, LanState::Silent]);
        assert_eq!((world.count(A, "lan_lost"), world.count(B, "lan_lost")), (0, 1));
    }
}

#[test]
fn switch_failure_on_both_nodes_causes_no_switchover() {
    let mut world = World::formed();
    world.unplug(A);
    world.unplug(B);
    world.run_ms(30_000);
    world.assert_roles_unchanged();
    assert_eq!([world.lan(A), world.lan(B)], [LanState::Silent; 2]);
    // The backup's port recovers first.
    world.plug_in(B);
    world.run_until_serving(B);
}

#[test]
fn no_switchover_without_neighbors_to_probe() {
    for neighbors in [[0, 3], [3, 0], [0, 0]] {
        let mut world = World::formed();
        world.neighbors = neighbors;
        world.unplug(A);
        world.run_ms(10_000);
        world.assert_roles_unchanged();
        assert_eq!(world.lan(A) == LanState::Silent, neighbors[0] > 0);
    }
}

#[test]
fn no_switchover_to_backup_unreachable_on_link() {
    let mut world = World::formed();
    world.unplug(A);
    world.pair.cut = [FIRST; 2];
    world.run_ms(1_000);
    assert_eq!(
        world.count(A, "switchover_began"),
        0,
        "losing all paths should cause a takeover, not a switchover"
    );
}

#[test]
fn alternating_lan_failures_cause_few_switchovers() {
    let mut world = World::formed();
    let mut moves = 0;
    for round in 0..120 {
        let (bad, good) = if round % 2 == 0 { (A, B) } else { (B, A) };
        world.plug_in(good);
        world.unplug(bad);
        world.run_ms(500);
        moves = world.count(A, "handed_over") + world.count(B, "handed_over");
    }
    assert!((2..=7).contains(&moves), "{moves} switchovers in one minute");
}

#[test]
fn failed_switchover_is_retried_with_backoff() {
    let mut world = World::formed();
    world.unplug(A);
    world.pair.reports[B].log_applied = false;
    world.run_ms(20_000);
    let began = world.count(A, "switchover_began");
    assert!((3..=5).contains(&began), "{began} attempts");
    assert_eq!(world.count(A, "switchover_failed"), began);
    world.pair.reports[B].log_applied = true;
    world.run_until_serving(B);
}

#[test]
fn manual_switchover_follows_same_lan_rule() {
    let mut world = World::formed();
    world.unplug(A);
    world.run_ms(120);
    assert_eq!(world.lan(B), LanState::Answers);
    let began = world.pair.command(A, &SWITCHOVER);
    assert_eq!(began, Ok(Accepted::Began { attempt: 1 }));
    world.run_until_serving(B);
    // A switchover to the node without a LAN is rejected.
    let back = world.pair.command(B, &SWITCHOVER);
    assert!(matches!(back, Err(RoleCommandError::PeerUnreachable { .. })), "{back:?}");
}

#[test]
fn no_probes_or_switchover_if_lan_watch_is_off() {
    let config = MemberConfig { lan_watch: false, ..MemberConfig::default() };
    let pair = Pair::with_configs([config.clone(), config]).form();
    let mut world = World { reports_carrier: true, ..World::new(pair) };
    world.unplug(A);
    for _ in 0..5_000 {
        world.poll_once();
        assert_eq!(world.probe_lan(), [false; 2]);
    }
    world.assert_roles_unchanged();
}

#[test]
fn carrier_loss_switches_over_within_detection_timeout() {
    for neighbors in [3, 0] {
        let mut world = World::with_carrier_detection();
        world.neighbors = [neighbors; 2];
        world.unplug(A);
        let after_ms = world.run_until_serving(B);
        assert!((25..50).contains(&after_ms), "{after_ms} ms");
        world.run_ms(5);
        assert_eq!(world.pair.role(A), Role::Backup, "both nodes should stay in sync");
        let names: Vec<_> = world.pair.events[A].iter().map(Event::name).collect();
        let expected = ["lan_lost", "leaves_lan", "switchover_began", "handed_over"];
        assert!(names.ends_with(&expected), "{names:?}");
        assert!(world.pair.happened(A, |event| event.to_string().contains("no carrier")));
        world.run_ms(60_000);
        assert_eq!(world.pair.role(B), CONFIRMED, "b should remain primary");
        world.plug_in(A);
        world.run_ms(200);
        assert_eq!((world.count(A, "lan_lost"), world.count(A, "lan_regained")), (1, 1));
    }
}

#[test]
fn flapping_carrier_causes_no_switchover() {
    let mut world = World::with_carrier_detection();
    for _ in 0..100 {
        world.unplug(A);
        world.run_ms(20);
        world.plug_in(A);
        world.run_ms(30);
    }
    world.assert_roles_unchanged();
    assert_eq!(world.count(A, "lan_lost"), 0);
}

#[test]
fn spurious_carrier_loss_causes_no_switchover() {
    let mut world = World::formed();
    world.pair.note_carrier(A, false);
    world.run_ms(5_000);
    world.assert_roles_unchanged();
    assert_eq!(world.count(A, "lan_lost"), 0);
    world.unplug(A);
    let after_ms = world.run_until_serving(B);
    assert!(
        (150..=180).contains(&after_ms),
        "{after_ms} ms; the switchover should be triggered by probes"
    );
}

#[test]
fn carrier_loss_on_both_nodes_causes_no_switchover() {
    // The two NICs are polled at different times.
    for later_ms in [0, 3, 9] {
        let mut world = World::with_carrier_detection();
        world.unplug(A);
        world.run_ms(later_ms);
        world.unplug(B);
        world.run_ms(30_000);
        world.assert_roles_unchanged();
        assert_eq!([world.lan(A), world.lan(B)], [LanState::Silent; 2]);
        world.plug_in(B);
        world.run_until_serving(B);
        world.plug_in(A);
        world.run_ms(30_000);
        assert_eq!(world.pair.role(B), CONFIRMED, "b should remain primary");
    }
}

#[test]
fn backup_without_carrier_reports_it_and_is_not_promoted() {
    let mut world = World::with_carrier_detection();
    world.unplug(B);
    world.run_ms(100);
    assert_eq!([world.lan(A), world.lan(B)], [LanState::Answers, LanState::Silent]);
    world.unplug(A);
    world.run_ms(5_000);
    world.assert_roles_unchanged();
}

#[test]
fn lone_node_regains_lan_when_carrier_returns() {
    let mut pair = Pair::serving_alone();
    for (carrier, lan) in [(false, LanState::Silent), (true, LanState::Untested)] {
        pair.note_carrier(A, carrier);
        pair.run_ms(40);
        assert_eq!(pair.status(A).lan, lan);
    }
    assert_eq!(pair.role(A), OPEN);
}
