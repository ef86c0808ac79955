//! Models the history of inputs in each state, and which of them clients have observed.
//!
//! A state is a branch of inputs and a length. Each node that starts serving continues on its own branch, so two
//! concurrent primaries diverge at that point, just like the bytes that they send.

use std::collections::BTreeMap;

use contract::Epoch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct State {
    branch: usize,
    /// Number of inputs.
    pub count: u64,
}

impl State {
    /// Returns the state after at most the first `count` inputs.
    pub fn prefix(self, count: u64) -> State {
        State { count: self.count.min(count), ..self }
    }
}

#[derive(Default)]
pub struct History {
    branches: Vec<Branch>,
    /// The root branch of the states that started empty in each epoch.
    roots: BTreeMap<Epoch, usize>,
    /// The latest state that clients have observed, indexed by root branch.
    released: BTreeMap<usize, State>,
}

struct Branch {
    parent: Option<State>,
    root: usize,
}

impl History {
    /// Returns the empty state shared by all nodes that start in `epoch`.
    pub fn begin(&mut self, epoch: Epoch) -> State {
        let new = self.branches.len();
        let root = *self.roots.entry(epoch).or_insert(new);
        if root == new {
            self.branches.push(Branch { parent: None, root });
        }
        State { branch: root, count: 0 }
    }

    /// Returns an empty state that shares no history with any other state.
    pub fn begin_unrelated(&mut self) -> State {
        let root = self.branches.len();
        self.branches.push(Branch { parent: None, root });
        State { branch: root, count: 0 }
    }

    /// Returns a copy of `state` whose further inputs go on a new branch.
    pub fn fork(&mut self, state: State) -> State {
        let root = self.branches[state.branch].root;
        self.branches.push(Branch { parent: Some(state), root });
        State { branch: self.branches.len() - 1, ..state }
    }

    /// Records that clients have observed the output of `state`, and asserts that it is consistent with earlier output.
    pub fn release(&mut self, state: State) {
        let root = self.branches[state.branch].root;
        let released = *self.released.entry(root).or_insert(State { branch: root, count: 0 });
        let shared = self.shared(state, released);
        assert!(
            shared == state.count.min(released.count),
            "clients observed {} inputs, and now {} different inputs after the first {shared}",
            released.count,
            state.count - shared
        );
        if state.count > released.count {
            self.released.insert(root, state);
        }
    }

    /// Asserts that `state`, from which a new primary starts serving, contains every input that clients have observed.
    pub fn check_successor(&self, state: State) {
        let root = self.branches[state.branch].root;
        let Some(released) = self.released.get(&root) else { return };
        let held = self.shared(state, *released);
        assert!(
            held == released.count,
            "the new primary has only {held} of the {} inputs that clients observed",
            released.count
        );
    }

    /// Returns the number of inputs that two states have in common.
    fn shared(&self, one: State, other: State) -> u64 {
        let (mut old, mut young) = (one, other);
        while old.branch != young.branch {
            if old.branch > young.branch {
                std::mem::swap(&mut old, &mut young);
            }
            let Some(parent) = self.branches[young.branch].parent else { return 0 };
            young = State { count: young.count.min(parent.count), ..parent };
        }
        old.count.min(young.count)
    }
}

#[test]
fn states_share_inputs_before_their_fork() {
    let mut history = History::default();
    let root = history.begin(Epoch(1));
    let first = history.fork(root);
    let left = history.fork(State { count: 5, ..first });
    let right = history.fork(State { count: 3, ..left });
    let (left, right) = (State { count: 9, ..left }, State { count: 4, ..right });
    assert_eq!(history.shared(left, right), 3);
    assert_eq!(history.shared(State { count: 2, ..left }, right), 2);
    let foreign = history.begin(Epoch(2));
    assert_eq!(history.shared(foreign, right), 0);
}
