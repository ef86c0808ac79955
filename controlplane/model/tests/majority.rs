//! Explores every state of the majority commit rule within small bounds and checks that every mutant is detected.

use std::collections::BTreeSet;

use controlplane_model::{Majority, MajorityMutant as Mutant};
use stateright::{Checker, Expectation, HasDiscoveries, Model};

const THREE: Majority =
    Majority { nodes: 3, in_sync: 3, crashes: 0, inputs: 2, epochs: 3, mutant: None };
const JOINING: Majority = Majority { in_sync: 2, ..THREE };
const ALONE: Majority = Majority { in_sync: 1, ..THREE };
/// A fourth node joins the cluster.
const GROWING: Majority = Majority { nodes: 4, inputs: 1, epochs: 2, ..THREE };

const BOUNDS: [Majority; 5] =
    [THREE, Majority { crashes: 1, inputs: 1, ..THREE }, JOINING, ALONE, GROWING];

/// Each mutant, with bounds that expose it.
const MUTANTS: [(Mutant, Majority); 8] = [
    (Mutant::TakesOverWithoutLogs, THREE),
    (Mutant::ConfirmsWhileFrozen, THREE),
    (Mutant::RemovesTooEarly, THREE),
    (Mutant::RemovesWithOldMajority, THREE),
    (Mutant::RemovesWithNewMajority, THREE),
    (Mutant::AdmitsTooEarly, ALONE),
    (Mutant::AdmitsWithOldMajority, Majority { epochs: 3, ..GROWING }),
    (Mutant::AdmitsWithNewMajority, JOINING),
];

/// Returns the safety properties that were violated and the reachability properties that were reached.
fn check(model: Majority) -> (Vec<&'static str>, Vec<&'static str>) {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let checker = model.checker().threads(threads).finish_when(HasDiscoveries::AnyFailures);
    let checked = checker.spawn_bfs().join();
    let (states, depth) = (checked.unique_state_count(), checked.max_depth());
    let found = model
        .properties()
        .into_iter()
        .filter(|property| checked.discovery(property.name).is_some());
    let (reached, violated): (Vec<_>, Vec<_>) =
        found.partition(|property| property.expectation == Expectation::Sometimes);
    let names = |properties: Vec<stateright::Property<Majority>>| -> Vec<_> {
        properties.iter().map(|property| property.name).collect()
    };
    let (violated, reached) = (names(violated), names(reached));
    println!("{model:?}: {states} states, depth {depth}");
    println!("    {violated:?} {reached:?}");
    (violated, reached)
}

#[test]
fn majority_satisfies_all_properties() {
    let mut all = BTreeSet::new();
    for model in BOUNDS {
        let (violated, reached) = check(model);
        assert!(violated.is_empty(), "{violated:?}");
        all.extend(reached);
    }
    assert_eq!(all.len(), 3, "not all reachability properties were reached: {all:?}");
}

#[test]
fn majority_mutants_are_detected() {
    for (mutant, model) in MUTANTS {
        let (violated, _) = check(Majority { mutant: Some(mutant), ..model });
        assert!(!violated.is_empty(), "{mutant:?} was not detected");
    }
}
