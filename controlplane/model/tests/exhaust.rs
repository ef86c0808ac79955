//! Every state within small bounds is visited, and every planted error is found.
//!
//! `cargo run -p controlplane-model -- quorum --crashes 2` goes further.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;

use controlplane_model::{Action, Begin, Cluster, Decision, Faults, Kind, Mismatch, Plant};
use stateright::{Checker, Expectation, HasDiscoveries, Model};

const FRESH: Faults = Faults {
    begin: Begin::Fresh,
    mismatch: Mismatch::None,
    crashes: 0,
    stalls: 0,
    cuts: 0,
    lan: false,
    losses: 0,
    withdrawals: 0,
    switchovers: 0,
    fences: 0,
    inputs: 1,
    epochs: 3,
};
const FORMED: Faults = Faults { begin: Begin::Formed, ..FRESH };
const ALONE: Faults = Faults { begin: Begin::Alone, inputs: 2, epochs: 4, ..FRESH };
const PAIR: Faults = Faults { inputs: 2, epochs: 4, ..FORMED };
const WORKERS: Faults = Faults { mismatch: Mismatch::Workers, switchovers: 1, ..FORMED };
const SNAPSHOTS: Faults =
    Faults { mismatch: Mismatch::LogVersion, switchovers: 1, inputs: 1, ..ALONE };
const JOINING: Faults = Faults { begin: Begin::Joining, ..FRESH };
/// Each direction of each path fails at its own time.
const PARTITION: Faults = Faults { cuts: 4, lan: true, fences: 1, ..FORMED };

/// Every state of these is visited.
const QUORUM_BOUNDS: [Faults; 8] = [
    FRESH,
    Faults { crashes: 1, ..FORMED },
    ALONE,
    Faults { switchovers: 1, epochs: 4, ..FORMED },
    Faults { switchovers: 1, inputs: 1, ..ALONE },
    Faults { withdrawals: 1, ..FORMED },
    WORKERS,
    SNAPSHOTS,
];
const PAIR_BOUNDS: [Faults; 9] = [
    Faults { begin: Begin::Fresh, crashes: 1, cuts: 1, epochs: 3, ..PAIR },
    Faults { begin: Begin::Fresh, crashes: 1, stalls: 1, epochs: 3, inputs: 1, ..PAIR },
    Faults { stalls: 1, cuts: 1, switchovers: 1, ..PAIR },
    Faults { crashes: 1, switchovers: 1, ..PAIR },
    Faults { crashes: 1, cuts: 1, losses: 1, epochs: 3, ..PAIR },
    Faults { crashes: 1, withdrawals: 1, ..PAIR },
    Faults { crashes: 1, stalls: 1, ..JOINING },
    Faults { stalls: 1, cuts: 1, ..WORKERS },
    Faults { stalls: 1, ..SNAPSHOTS },
];
const FENCED_BOUNDS: [Faults; 6] = [
    PARTITION,
    Faults { cuts: 2, crashes: 1, epochs: 2, ..PARTITION },
    Faults { cuts: 2, stalls: 1, epochs: 2, ..PARTITION },
    Faults { cuts: 2, mismatch: Mismatch::Workers, switchovers: 1, ..PARTITION },
    Faults { cuts: 3, begin: Begin::Joining, ..PARTITION },
    Faults { cuts: 3, begin: Begin::Fresh, fences: 2, epochs: 2, ..PARTITION },
];

/// Each rule that is broken on purpose, and the bounds that show it.
const QUORUM_PLANTS: [(Plant, Faults); 20] = [
    (Plant::ReleasesBeforeConfirmation, FORMED),
    (Plant::OpensBeforeCommit, FORMED),
    (Plant::TakesOverWithoutRegister, FORMED),
    (Plant::WritesBlindly, FORMED),
    (Plant::RemovedTakesOver, FORMED),
    (Plant::ConfirmsAfterTakeover, FORMED),
    (Plant::ServesWithoutState, Faults { withdrawals: 1, ..FORMED }),
    (Plant::HandsOverUnsettled, Faults { switchovers: 1, inputs: 2, epochs: 4, ..FORMED }),
    (Plant::ServesBesideTheEnded, Faults { crashes: 1, switchovers: 1, ..FORMED }),
    (Plant::ServesBesideTheFormer, Faults { switchovers: 1, epochs: 4, ..FORMED }),
    (Plant::ServesWhenCountedInUnheard, Faults { switchovers: 1, inputs: 1, ..ALONE }),
    (Plant::CountsInUnsettled, ALONE),
    (Plant::AbandonsWhileCountingIn, ALONE),
    (Plant::AsksAsSpare, Faults { crashes: 1, inputs: 1, epochs: 3, ..ALONE }),
    (Plant::AsksUnsaid, FRESH),
    (Plant::JoinsWhileAsking, FRESH),
    (Plant::AnotherRunMeansEnded, Faults { crashes: 1, epochs: 2, ..FRESH }),
    (Plant::ConfirmsAnyLog, Faults { inputs: 1, epochs: 5, ..ALONE }),
    (Plant::ViewOmitsProposer, WORKERS),
    (Plant::DropsRestoredState, SNAPSHOTS),
];
const PAIR_PLANTS: [(Plant, Faults); 9] = [
    (Plant::ReleasesBeforeConfirmation, Faults { crashes: 1, ..PAIR }),
    (Plant::NeverDoubts, Faults { stalls: 1, cuts: 1, ..PAIR }),
    (Plant::RemovedTakesOver, Faults { stalls: 1, cuts: 1, ..PAIR }),
    (Plant::OpensUnacknowledged, Faults { crashes: 1, cuts: 1, losses: 1, ..PAIR }),
    (Plant::HandsOverUnsettled, Faults { crashes: 1, switchovers: 1, ..PAIR }),
    (Plant::CountsInUnsettled, Faults { crashes: 1, cuts: 1, ..ALONE }),
    (Plant::FormerRunReturns, Faults { begin: Begin::Fresh, crashes: 1, cuts: 1, ..PAIR }),
    (Plant::JoinsWithoutQuarantine, Faults { crashes: 1, stalls: 1, ..JOINING }),
    (Plant::DropsRestoredState, Faults { stalls: 1, ..SNAPSHOTS }),
];
const FENCED_PLANTS: [(Plant, Faults); 3] = [
    (Plant::FenceSkipped, PARTITION),
    (Plant::AcknowledgesWhileFencing, PARTITION),
    (Plant::TrustsJoiningHeartbeat, Faults { begin: Begin::Joining, ..PARTITION }),
];

const LOSS: &str = "nothing that a client was told is lost";

struct Outcome {
    broken: Option<&'static str>,
    reached: Vec<&'static str>,
}

/// Visits states until a property fails or none is left. Prints their number, and the property.
fn check(kind: Kind, faults: Faults, plant: Option<Plant>) -> Outcome {
    let cluster = Cluster { kind, faults, plant };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let checker = cluster.checker().threads(threads).finish_when(HasDiscoveries::AnyFailures);
    let checked = checker.spawn_bfs().join();
    let (states, depth) = (checked.unique_state_count(), checked.max_depth());
    let promises = cluster.properties().into_iter();
    let (broken, reached): (Vec<_>, Vec<_>) = promises
        .map(|property| (property.name, property.expectation))
        .filter(|(name, _)| checked.discovery(name).is_some())
        .partition(|(_, expectation)| *expectation == Expectation::Always);
    println!("{kind:?} {faults:?} {plant:?}: {states} states, {depth} deep");
    println!("    {broken:?} {reached:?}");
    Outcome {
        broken: broken.first().map(|(name, _)| *name),
        reached: reached.into_iter().map(|(name, _)| name).collect(),
    }
}

fn keeps_every_promise(kind: Kind, bounds: &[Faults]) {
    let mut reached = BTreeSet::new();
    for faults in bounds {
        let outcome = check(kind, *faults, None);
        assert_eq!(outcome.broken, None);
        reached.extend(outcome.reached);
    }
    assert_eq!(reached.len(), 3, "what is to be protected must happen at all: {reached:?}");
}

fn are_found(kind: Kind, plants: &[(Plant, Faults)]) {
    for (plant, faults) in plants {
        assert!(check(kind, *faults, Some(*plant)).broken.is_some(), "{plant:?} was not found");
    }
}

#[test]
fn quorum_keeps_every_promise_in_every_state() {
    keeps_every_promise(Kind::Quorum, &QUORUM_BOUNDS);
}

#[test]
fn pair_keeps_every_promise_while_the_nodes_hear_each_other_on_one_path() {
    keeps_every_promise(Kind::Pair, &PAIR_BOUNDS);
}

#[test]
fn fenced_pair_keeps_every_promise_in_a_partition() {
    keeps_every_promise(Kind::Fenced, &FENCED_BOUNDS);
}

/// The known limit of two nodes without a third vote.
#[test]
fn pair_that_is_cut_in_two_serves_twice() {
    let cut = Faults { cuts: 4, lan: true, epochs: 3, ..PAIR };
    assert!(check(Kind::Pair, cut, None).broken.is_some());
}

#[test]
fn planted_errors_are_found_with_a_quorum() {
    are_found(Kind::Quorum, &QUORUM_PLANTS);
}

#[test]
fn planted_errors_are_found_in_a_pair() {
    are_found(Kind::Pair, &PAIR_PLANTS);
}

#[test]
fn planted_errors_are_found_with_a_fence() {
    are_found(Kind::Fenced, &FENCED_PLANTS);
}

/// `backup_timeout_us`: the backup that is removed may be well, and take over later.
#[test]
fn early_removal_is_safe_only_when_a_binding_register_has_decided_it() {
    let faults = Faults { crashes: 1, epochs: 2, ..FORMED };
    for (kind, plant, is_early, is_safe) in [
        (Kind::Quorum, None, true, true),
        (Kind::Quorum, Some(Plant::OpensBeforeCommit), true, false),
        (Kind::Pair, None, false, true),
        (Kind::Pair, Some(Plant::RemovesEarly), true, false),
    ] {
        let faults = Faults { losses: (kind == Kind::Pair).into(), ..faults };
        let cluster = Cluster { kind, faults, plant };
        let healthy = cluster.init_states()[0];
        let removal = cluster.next_state(&healthy, Action::Decide(0, Decision::Remove));
        assert_eq!(removal.is_some(), is_early, "{cluster:?}");
        let only_loss = HasDiscoveries::AnyOf([LOSS].into());
        match is_safe {
            true => assert_eq!(check(kind, faults, plant).broken, None),
            false => drop(
                cluster
                    .checker()
                    .finish_when(only_loss)
                    .spawn_bfs()
                    .join()
                    .assert_any_discovery(LOSS),
            ),
        }
    }
}
