//! Registers that continue from the files that releases have written.

use std::path::Path;

use quorum::StateFile;

use super::*;

/// Returns the state that a voter of `release` left on its disk.
fn stored_state(release: &str, index: usize) -> Vec<u8> {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../daemon/tests/stored");
    let file = stored.join(release).join("register").join(NAMES[index]).join("register.state");

    // Opening the file also writes to it.
    let directory = tempfile::tempdir().unwrap();
    std::fs::copy(file, directory.path().join("register.state")).unwrap();
    StateFile::open(directory.path()).unwrap().1
}

impl World {
    fn from_files_of(release: &str) -> World {
        let mut world = World::new(0);
        for index in 0..3 {
            world.disks[index].durable = Some(stored_state(release, index));
            world.start(index);
        }
        world
    }

    fn state_version(&self, index: usize) -> u8 {
        self.disks[index].durable.as_ref().unwrap()[0]
    }
}

fn describe(view: &View) -> String {
    let in_sync = view.in_sync.iter().map(|node| format!(" {}:{}", node.name, node.incarnation));
    let primary = view.primary_name().unwrap();
    format!("epoch {}, primary {primary},{}", view.epoch.0, String::from_iter(in_sync))
}

struct Expected {
    release: &'static str,
    version: u8,
    term: u64,
    commit: u64,
    witness_id: u64,
    /// The view of each group. Except for 0.7.0, the first is only in the last entry, which was not applied yet.
    views: &'static [&'static str],
}

const EXPECTED: [Expected; 4] = [
    Expected {
        release: "0.1.0",
        version: 1,
        term: 2,
        commit: 3,
        witness_id: 0x075d_bebe_2015_f2f2,
        views: &["epoch 2, primary b, b:2308fa6014abf060 a:d63101d24eef1ae8"],
    },
    Expected {
        release: "0.3.0",
        version: 2,
        term: 2,
        commit: 4,
        witness_id: 0x075d_bebe_2015_f2f2,
        views: &[
            "epoch 2, primary b, b:16ca5ffeee6bd346 a:508d5eaad3892312",
            "epoch 1, primary b, b:16ca5ffeee6bd346 a:508d5eaad3892312",
        ],
    },
    Expected {
        release: "0.4.0",
        version: 3,
        term: 3,
        commit: 4,
        witness_id: 0x2104_23b8_1cd1_88a2,
        views: &["epoch 2, primary b, a:e17ac85643bcce9d b:1eeaf35ca156f363"],
    },
    Expected {
        release: "0.7.0",
        version: 3,
        term: 3,
        commit: 5,
        witness_id: 0x16c1_3bf7_36e6_ffec,
        views: &["epoch 2, primary b, a:501d20523b06060c b:9b0410279b6bd9ed"],
    },
];

#[test]
fn register_continues_from_the_files_of_each_version() {
    for Expected { release, version, term, commit, witness_id, views } in EXPECTED {
        let mut world = World::from_files_of(release);
        assert_eq!(world.voter(WITNESS).raft_status().id, witness_id, "{release}");
        for index in 0..3 {
            let status = world.voter(index).raft_status();
            assert_eq!(world.state_version(index), version, "{release}");
            assert_eq!((status.term, status.commit, status.is_member), (term, commit, true));
        }

        world.run_ms(2_000);
        for index in 0..3 {
            for (group, view) in (0..).zip(views) {
                assert_eq!(describe(world.voter(index).view(group)), *view, "{release}");
            }
        }
        world.assert_recovers();
    }
}

#[test]
fn older_versions_are_rewritten_as_version_3() {
    for Expected { release, witness_id, views, .. } in &EXPECTED[..2] {
        let mut world = World::from_files_of(release);
        world.run_ms(2_000);
        assert_eq!([A, B, WITNESS].map(|index| world.state_version(index)), [3; 3], "{release}");

        (0..3).for_each(|index| world.start(index));
        world.run_ms(2_000);
        assert_eq!(world.voter(WITNESS).raft_status().id, *witness_id, "{release}");
        assert_eq!(describe(world.voter(A).view(0)), views[0], "{release}");
    }
}

/// With a file of version 1 or 2, a voter of 0.7.0 sends its Raft messages without announcements.
#[test]
fn migrated_voter_decides_with_voters_of_0_7_0() {
    for migrated in [A, WITNESS] {
        let mut world = World::from_files_of("0.1.0");
        world.omits_announcements = [A, B, WITNESS].map(|index| index != migrated);
        world.assert_recovers();
    }
}
