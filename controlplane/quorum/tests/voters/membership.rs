//! The creation of a register, and the replacement of voters that have lost their disks.

use quorum::PeerState;

use super::*;

impl World {
    pub(super) fn voter(&mut self, index: usize) -> &mut Voter {
        self.voters[index].as_mut().unwrap()
    }

    pub(super) fn replace(&mut self, index: usize) {
        self.disks[index] = SimDisk::default();
        self.start(index);
    }

    pub(super) fn replace_all(&mut self) {
        (0..3).for_each(|index| self.replace(index));
        self.decided.clear();
    }

    fn members(&self) -> usize {
        self.voters.iter().flatten().filter(|voter| voter.raft_status().is_member).count()
    }

    /// Repairs all faults, and checks that each node can then change the view without the other.
    pub(super) fn assert_recovers(&mut self) {
        for (survivor, lost) in [(A, B), (B, A)] {
            self.heal();
            self.run_ms(2_500);
            assert!((0..3).all(|index| self.voter(index).health().is_redundant));
            self.crash(lost);
            let view = self.propose(survivor).unwrap();
            self.run_ms(1_200);
            assert!(self.has_view(WITNESS, &view));
            assert!(!self.voter(survivor).health().is_redundant);
        }
    }
}

#[test]
fn every_voter_is_replaced_despite_faults_at_any_step() {
    for_seeds(40, |world| {
        if world.random.permille(500) {
            world.replace_all();
            world.inject_faults(5);
        }
        for index in 0..3 {
            world.assert_recovers();
            world.heal();
            // A replacement can itself be lost at any time.
            for _ in 0..3 {
                world.replace(index);
                let elapsed_ms = world.random.magnitude(1, 800);
                world.run_ms(elapsed_ms);
                world.inject_faults(3);
            }
        }
        world.assert_recovers();
    });
}

#[test]
fn replacement_cannot_vote_against_a_view_that_its_predecessor_stored() {
    for_seeds(5, |world| {
        world.crash(B);
        let view = world.propose(A).unwrap();
        world.run_ms(1_500);
        assert!(world.has_view(A, &view));
        world.crash(A);
        world.replace(WITNESS);
        world.voter(WITNESS).declare_new();
        world.start(B);
        world.propose(B);
        world.run_ms(3_000);
        assert_eq!(world.voter(B).view(0).epoch, Epoch(0));
        assert_eq!(world.voter(B).peer_state(name(WITNESS)), PeerState::Joining);
        world.assert_recovers();
    });
}

#[test]
fn majority_creates_a_register_only_if_it_is_declared_new() {
    for absent in 0..3 {
        let mut world = World::new(absent as u64);
        world.replace_all();
        world.crash(absent);
        world.run_ms(3_000);
        assert_eq!(world.members(), 0);
        world.voters.iter_mut().flatten().for_each(Voter::declare_new);
        world.run_ms(2_000);
        assert_eq!(world.members(), 2);
        world.assert_recovers();
    }
}

#[test]
fn blank_majority_creates_no_second_register_while_a_node_may_hold_connections() {
    let mut world = World::new(0);
    for index in [A, B] {
        world.replace(index);
        world.voter(index).declare_new();
    }
    world.run_ms(4_000);
    assert_eq!(world.members(), 1);
}

#[test]
fn voter_restored_from_a_backup_rejoins_under_a_new_id() {
    let mut world = World::new(0);
    let (backup, id) = (world.disks[B].clone(), world.voter(B).raft_status().id);
    world.assert_recovers();
    world.disks[B] = backup;
    world.start(B);
    world.assert_recovers();
    assert_ne!(world.voter(B).raft_status().id, id);
}

#[test]
fn voter_of_another_register_is_admitted_only_after_discarding_its_state() {
    let mut world = World::new(0);
    let foreign = world.disks[B].clone();
    world.replace_all();
    world.run_ms(2_000);
    world.disks[B] = foreign;
    world.start(B);
    world.run_ms(3_000);
    assert_eq!(world.voter(A).peer_state(name(B)), PeerState::Foreign);
    assert!(!world.voter(A).health().is_redundant);
    world.assert_recovers();
}
