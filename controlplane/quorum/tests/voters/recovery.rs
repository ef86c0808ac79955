//! Recovery after a majority of the voters was rebuilt or restored from backups.

use controlplane::register::Holder;
use quorum::Obstacle;

use super::*;

/// Enough for each voter to discard its state in turn.
const RECOVERY_MS: u64 = 10_000;

impl World {
    fn decide(&mut self, views: usize) {
        for _ in 0..views {
            self.propose(A);
            self.run_ms(700);
        }
    }

    fn set_holder(&mut self, holder: Holder) {
        self.usage = [Usage { holder, epoch: Epoch(0) }; 2];
    }

    fn restore(&mut self, index: usize, backup: &SimDisk) {
        self.may_fork = true;
        self.disks[index] = backup.clone();
        self.wire.retain(|_, (from, to, _)| *from != index && *to != index);
        self.start(index);
    }

    fn ids(&mut self) -> [u64; 3] {
        [A, B, WITNESS].map(|index| self.voter(index).raft_status().id)
    }

    /// Checks that the voters end up with a single history, which all of them extend.
    fn assert_converges(&mut self) {
        self.heal();
        // A fork becomes visible only with the first view, which a starting node always proposes.
        self.decide(1);
        self.run_ms(RECOVERY_MS);
        self.may_fork = false;
        self.decided.clear();
        self.assert_recovers();
        self.heal();
    }
}

#[test]
fn new_register_supersedes_all_views_and_proposals_of_every_group() {
    for survivor in 0..3 {
        let mut world = World::new(survivor as u64);
        world.group = 2;
        world.decide(3);
        world.group = 0;
        world.decide(1);

        world.set_holder(Holder::Nobody);
        world.usage[B].epoch = Epoch(7);
        (0..3).filter(|index| *index != survivor).for_each(|index| world.replace(index));
        world.propose(A);
        world.run_ms(5_000);

        for (group, epoch) in [(0, 9), (1, 0), (2, 5)] {
            let empty = View { epoch: Epoch(epoch), ..View::default() };
            assert_eq!(*world.voter(B).view(group), empty);
        }
        world.assert_recovers();
    }
}

#[test]
fn possible_holder_prevents_a_new_register_and_is_reported() {
    for (holder, obstacle) in [
        (Holder::ThisNode, Obstacle::Holder(name(A))),
        (Holder::Peer, Obstacle::LearnerHolds),
        (Holder::Unknown, Obstacle::UnreachableNode),
    ] {
        let mut world = World::new(0);
        world.decide(1);
        world.set_holder(Holder::Nobody);
        world.usage[A].holder = holder;
        world.replace(B);
        world.replace(WITNESS);
        let ids = world.ids();

        world.run_ms(9_000);
        assert_eq!(world.voter(A).obstacle(), None);
        world.run_ms(2_000);
        assert!((0..3).all(|index| world.voter(index).obstacle() == Some(obstacle)));
        assert_eq!(world.ids(), ids);

        world.set_holder(Holder::Nobody);
        world.assert_converges();
    }
}

#[test]
fn blank_voters_wait_for_a_learner_that_holds_connections() {
    let mut world = World::new(0);
    world.usage = [Usage { holder: Holder::Peer, epoch: Epoch(4) }; 2];
    world.replace_all();
    world.run_ms(11_000);
    assert_eq!(world.voter(A).obstacle(), Some(Obstacle::LearnerHolds));
}

#[test]
fn partition_causes_neither_a_discard_nor_advice() {
    for holder in [Holder::Nobody, Holder::ThisNode] {
        let mut world = World::new(0);
        world.set_holder(holder);
        world.cut[A][WITNESS] = true;
        world.decide(2);
        world.replace(B);
        let ids = world.ids();

        world.run_ms(12_000);
        assert!((0..3).all(|index| world.voter(index).obstacle().is_none()));
        world.assert_recovers();
        world.heal();
        assert_eq!(world.ids(), ids);
    }
}

#[test]
fn ordinary_faults_discard_nothing() {
    for_seeds(40, |world| {
        world.set_holder(Holder::Nobody);
        let ids = world.ids();
        world.inject_faults(80);
        world.heal();
        world.run_ms(4_000);
        assert_eq!(world.ids(), ids);
    });
}

#[test]
fn witness_joins_restored_nodes_that_already_serve() {
    for_seeds(40, |world| {
        world.replace_all();
        world.decide(2);
        let backups = world.disks.clone();
        if world.random.permille(500) {
            for node in [B, A] {
                world.replace(node);
                world.run_ms(2_000);
            }
        }
        world.decide(6);

        world.cut = [[false, false, true], [false, false, true], [true; 3]];
        world.restore(A, &backups[A]);
        world.restore(B, &backups[B]);
        world.decide(1);
        world.set_holder(Holder::ThisNode);
        world.decide(1);
        let ids = world.ids();
        let served = world.voter(A).view(0).clone();

        world.heal();
        world.run_ms(RECOVERY_MS);
        assert!((0..3).all(|index| world.has_view(index, &served)));
        assert_eq!(world.ids()[..2], ids[..2]);
        world.assert_converges();
    });
}

#[test]
fn register_that_is_older_than_a_learners_view_is_replaced() {
    let mut world = World::new(0);
    world.decide(1);
    world.usage = [Usage { holder: Holder::Nobody, epoch: Epoch(5) }; 2];
    world.run_ms(RECOVERY_MS);
    assert_eq!(world.voter(WITNESS).view(0).epoch, Epoch(7));
}

#[test]
fn any_mix_of_backups_and_empty_disks_converges_despite_faults() {
    for_seeds(64, |world| {
        world.set_holder(Holder::Nobody);
        if world.random.permille(700) {
            world.replace_all();
        }

        let mut backups = vec![<[SimDisk; 3]>::default()];
        for _ in 0..3 {
            world.decide(1);
            backups.push(world.disks.clone());
            world.decide(3);

            for index in [A, B, WITNESS] {
                let age = world.random.below(backups.len() as u64) as usize;
                if world.random.permille(700) {
                    world.restore(index, &backups[age][index]);
                }
            }
            // The faults hit either the start, or the creation of the new register.
            let elapsed_ms = world.random.pick(&[0, 2_900]);
            world.run_ms(elapsed_ms);
            world.inject_faults(5);
            world.assert_converges();
        }
    });
}
