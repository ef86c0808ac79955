//! Tests that writers, commands and revocations survive takeovers and restarts.

use std::sync::Arc;

use contract::Role;
use contract::decisions::{Command, Observation, Orders, PoolRecord, Weight, Writer, Writers};
use controlplane::decisions::{ClientTrust, Stored};
use controlplane::{Event, Manifest};

use crate::world::{A, B, RegisterType, World};

/// A world whose workers observe a pool with a single writer, and whose nodes have disks.
struct Site {
    world: World,
    disks: [Stored; 2],
    is_disk_stuck: [bool; 2],
    orders: [Arc<Orders>; 2],
    starts: u64,
}

fn writers(backend: &str) -> Writers {
    let writer = Some(Writer { backend: backend.into(), address: ([192, 0, 2, 1], 1).into() });
    let pools = [("db".into(), PoolRecord { writer, ..PoolRecord::default() })].into();
    Writers { pools, ..Writers::default() }
}

fn command(set: Option<u16>) -> Command {
    let weight = set.map(|set| Weight { set, configured: 1, address: None });
    Command { pool: "web".into(), backend: "s1".into(), at_us: 0, weight }
}

impl Site {
    /// Returns a pair in sync, whose primary A has recorded the writer "s1".
    fn new(register: RegisterType) -> Site {
        let mut world = World { register, ..World::external(2) };
        world.config.holder_timeout_us = Some(3_000_000);
        let (disks, is_disk_stuck, orders) = Default::default();
        let mut site = Site { world, disks, is_disk_stuck, orders, starts: 0 };

        site.start(A);
        site.start(B);
        site.run_ms(100);
        site.observe(A, "s1");
        site.run_ms(20);
        assert_eq!(site.writer(A), Some("s1"));
        site
    }

    fn start(&mut self, side: usize) {
        self.starts += 1;
        self.world.start(side, self.starts);
        self.world.reports[side].log_applied = true;
        self.orders[side] = Arc::default();

        let now_us = self.world.now_us;
        self.world.member_mut(side).restore_decisions(now_us, now_us, &self.disks[side..=side]);
    }

    fn kill(&mut self, side: usize) {
        self.world.members[side] = None;
    }

    fn run_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.world.run_ms(1);
            for side in [A, B] {
                let Some(node) = &mut self.world.members[side] else { continue };
                if !self.is_disk_stuck[side]
                    && let Some(write) = node.take_write(0)
                {
                    self.disks[side] = write.stored.clone();
                    node.note_written(self.world.now_us, &write);
                }
                if let Some(orders) = node.take_orders(0) {
                    self.orders[side] = orders;
                }
                if matches!(node.directive(0).role, Role::Primary(_)) {
                    let held = (!self.orders[side].is_current).then(|| "db".into());
                    let held = held.into_iter().collect();
                    node.observe(0, Observation { held, ..Observation::default() });
                }
            }
        }
    }

    fn observe(&mut self, side: usize, backend: &str) {
        let observation = Observation { writers: Some(writers(backend)), ..Default::default() };
        self.world.member_mut(side).observe(0, observation);
    }

    /// Returns the backend to which a node would send clients.
    fn writer(&self, side: usize) -> Option<&str> {
        let orders = &self.orders[side];
        let serves = matches!(self.world.role(side), Role::Primary(_));
        let pool = orders.record.writers.pools.get("db")?;
        let writer = pool.writer.as_ref().filter(|_| serves && orders.is_settled)?;
        orders.is_current.then_some(&writer.backend)
    }

    /// Moves the writer to "s2" while B is down, and then stops A.
    fn move_without_b(&mut self) {
        self.kill(B);
        self.run_ms(500);
        self.observe(A, "s2");
        self.run_ms(20);
        assert_eq!(self.writer(A), Some("s2"));
        self.kill(A);
    }

    fn start_alone(&mut self, side: usize) {
        self.start(side);
        self.run_ms(9_000);
        assert!(matches!(self.world.role(side), Role::Primary(_)));
    }
}

fn both_kinds() -> [Site; 2] {
    [RegisterType::Pair, RegisterType::External].map(Site::new)
}

#[test]
fn node_that_served_last_starts_alone_with_its_writer() {
    for mut site in both_kinds() {
        site.move_without_b();
        site.start_alone(A);
        assert_eq!(site.writer(A), Some("s2"));
    }
}

#[test]
fn absent_node_holds_the_pool_until_its_peer_returns() {
    for mut site in both_kinds() {
        site.move_without_b();
        site.start_alone(B);
        assert_eq!(site.writer(B), None);
        assert_eq!(site.world.status(B).held_pools, ["db"]);
        assert!(site.world.happened(B, |event| matches!(event, Event::PoolHeld { .. })));

        site.start(A);
        site.run_ms(100);
        assert_eq!(site.writer(B), Some("s2"));
        assert!(site.world.status(B).held_pools.is_empty());
    }
}

#[test]
fn new_machine_does_not_replace_the_record_of_its_peer() {
    for mut site in both_kinds() {
        site.move_without_b();
        site.disks[B] = Stored::default();
        site.start_alone(B);
        assert_eq!(site.world.status(B).held_pools, ["db"]);

        site.start(A);
        site.run_ms(100);
        assert_eq!(site.writer(B), Some("s2"));
    }
}

#[test]
fn operators_choice_outranks_the_record_of_the_absent_node() {
    for mut site in both_kinds() {
        site.move_without_b();
        site.start_alone(B);
        site.observe(B, "s3");
        site.run_ms(20);
        assert_eq!(site.writer(B), Some("s3"));

        site.kill(B);
        site.start(A);
        site.start(B);
        site.run_ms(9_000);
        assert_eq!(site.writer(A).or(site.writer(B)), Some("s3"));
    }
}

#[test]
fn lone_node_serves_after_a_power_cut_only_with_a_register() {
    for (mut site, expected) in both_kinds().into_iter().zip([None, Some("s1")]) {
        site.kill(A);
        site.kill(B);
        site.start_alone(B);
        assert_eq!(site.writer(B), expected);
    }
}

#[test]
fn node_that_has_missed_only_a_takeover_serves_alone_with_a_register() {
    let mut site = Site::new(RegisterType::External);
    site.kill(A);
    site.run_ms(500);
    assert_eq!(site.writer(B), Some("s1"));

    site.kill(B);
    site.start_alone(A);
    assert_eq!(site.writer(A), Some("s1"));
}

impl Site {
    /// Gives a node the revocation list with this version.
    fn load_list(&mut self, side: usize, version_us: u64) {
        let document = Manifest::new(version_us.to_string());
        let own = ClientTrust { document, version_us, is_used: true, is_applied: true };
        let now_us = self.world.now_us;
        self.world.member_mut(side).set_client_trust(now_us, own);
        self.run_ms(20);
    }

    /// Revokes a certificate on A while B is down, and then stops A. Returns the new version.
    fn revoke_without_b(&mut self) -> u64 {
        [A, B].into_iter().for_each(|side| self.load_list(side, 1));
        self.kill(B);
        self.run_ms(500);

        let version_us = self.world.now_us;
        self.load_list(A, version_us);
        assert!(self.world.member(A).shares_client_trust(self.world.now_us));
        self.kill(A);
        version_us
    }

    fn refuses_clients(&self, side: usize) -> bool {
        let refuses = self.world.member(side).refuses_clients();
        assert_eq!(refuses, self.world.status(side).holds_clients);
        refuses
    }
}

#[test]
fn node_that_has_missed_a_revocation_refuses_clients_until_it_has_the_list() {
    for mut site in both_kinds() {
        let version_us = site.revoke_without_b();
        site.start_alone(B);
        site.load_list(B, 1);
        assert!(site.refuses_clients(B));

        site.start(A);
        site.load_list(A, version_us);
        site.run_ms(100);
        assert!(site.refuses_clients(B), "the list has not been applied yet");
        site.load_list(B, version_us);
        assert!(!site.refuses_clients(B));
    }
}

#[test]
fn node_that_made_the_last_revocation_admits_clients_alone() {
    for mut site in both_kinds() {
        let version_us = site.revoke_without_b();
        site.start_alone(A);
        site.load_list(A, version_us);
        assert!(!site.refuses_clients(A));
    }
}

#[test]
fn only_a_new_version_ends_the_refusal_and_choosing_a_backend_does_not() {
    for mut site in both_kinds() {
        site.revoke_without_b();
        site.start_alone(B);
        site.load_list(B, 1);
        site.observe(B, "s1");
        site.run_ms(2_000);
        assert!(site.refuses_clients(B) && !site.disks[B].is_sole);
        assert!(site.world.happened(B, |event| matches!(event, Event::ClientsHeld)));

        site.load_list(B, site.world.now_us);
        assert!(!site.refuses_clients(B));
    }
}

#[test]
fn edit_on_the_backup_does_not_interrupt_the_primary_but_binds_a_takeover() {
    for mut site in both_kinds() {
        [A, B].into_iter().for_each(|side| site.load_list(side, 1));
        site.load_list(B, 2);
        assert!(!site.refuses_clients(A));

        site.load_list(A, 3);
        site.kill(A);
        site.run_ms(500);
        assert!(site.refuses_clients(B));
    }
}

#[test]
fn backup_takes_over_with_a_current_record() {
    for mut site in both_kinds() {
        site.kill(A);
        site.run_ms(500);
        assert_eq!(site.writer(B), Some("s1"));
    }
}

#[test]
fn new_writer_waits_for_the_backups_disk_but_not_forever() {
    let mut site = Site::new(RegisterType::Pair);
    site.is_disk_stuck[B] = true;
    site.observe(A, "s2");
    site.run_ms(900);
    assert_eq!(site.writer(A), None);
    site.run_ms(200);
    assert_eq!(site.writer(A), Some("s2"));
}

#[test]
fn new_writer_needs_the_register_or_all_nodes() {
    let mut site = Site::new(RegisterType::External);
    site.world.register_cut = [true; 3];
    site.observe(A, "s2");
    site.run_ms(20);
    assert_eq!(site.writer(A), Some("s2"));

    site.world.register_cut = [false; 3];
    site.kill(B);
    site.run_ms(500);
    site.world.register_cut[A] = true;
    site.observe(A, "s3");
    site.run_ms(1_500);
    assert_eq!(site.writer(A), None);

    site.world.register_cut[A] = false;
    site.run_ms(20);
    assert_eq!(site.writer(A), Some("s3"));
}

#[test]
fn command_reaches_a_node_that_has_started_without_it() {
    let mut site = Site::new(RegisterType::Pair);
    site.kill(B);
    site.world.member_mut(A).give(0, command(Some(0)));
    site.run_ms(500);
    site.kill(A);

    site.start_alone(B);
    site.start(A);
    site.run_ms(100);
    assert_eq!(site.orders[B].record.commands.all()[0].weight, command(Some(0)).weight);
}
