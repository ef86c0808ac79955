use contract::Incarnation;
use controlplane::{NodeId, NodeName};

use super::*;

fn node(name: &str) -> NodeId {
    NodeId { name: NodeName::new(name).unwrap(), incarnation: Incarnation(1) }
}

fn text(view: &View) -> Option<Vec<u8>> {
    Some(Owner::default().value_of(view))
}

fn next_change(view: &View, primary: &str) -> Change {
    Change { expected: view.epoch, next: view.next(node(primary), &[]) }
}

/// Returns a proposer that has read `view`.
fn proposer_at(view: &View) -> Proposer {
    let mut proposer = Proposer::new(Default::default());
    assert_eq!(proposer.next(), Some(Operation::Read));
    proposer.handle_reply(&Operation::Read, Reply::Value(text(view)));
    assert_eq!((proposer.next(), proposer.view()), (None, view));
    proposer
}

#[test]
fn change_is_retried_until_it_is_written() {
    let old = View::default();
    let mut proposer = proposer_at(&old);
    let change = next_change(&old, "a");
    proposer.propose(change.clone());
    let operation =
        Operation::Swap { expected: text(&old).unwrap(), next: text(&change.next).unwrap() };
    for _unanswered in 0..3 {
        assert_eq!(proposer.next(), Some(operation.clone()));
        assert_eq!(*proposer.view(), old, "the view must not change until etcd confirms the write");
    }
    proposer.handle_reply(&operation, Reply::Written);
    assert_eq!((proposer.next(), proposer.view()), (None, &change.next));
    assert!(!proposer.is_pending());
}

#[test]
fn retry_recovers_from_a_lost_reply() {
    let old = View::default();
    let (mut proposer, change) = (proposer_at(&old), next_change(&old, "a"));
    proposer.propose(change.clone());
    let operation = proposer.next().unwrap();
    proposer.handle_reply(&operation, Reply::Value(text(&change.next)));
    assert_eq!((proposer.next(), proposer.view()), (None, &change.next));
}

#[test]
fn conflict_returns_the_decided_view() {
    let old = View::default();
    let mut proposer = proposer_at(&old);
    proposer.propose(next_change(&old, "a"));
    let operation = proposer.next().unwrap();
    let theirs = old.next(node("b"), &[]);
    proposer.handle_reply(&operation, Reply::Value(text(&theirs)));
    assert_eq!((proposer.next(), proposer.view()), (None, &theirs));
    assert!(!proposer.is_pending(), "the change should no longer be pending");
}

#[test]
fn change_based_on_unknown_view_waits_for_a_read() {
    let old = View::default().next(node("a"), &[]);
    let mut proposer = Proposer::new(Default::default());
    let change = next_change(&old, "b");
    proposer.propose(change.clone());
    assert_eq!(proposer.next(), Some(Operation::Read));
    proposer.handle_reply(&Operation::Read, Reply::Value(text(&old)));
    let swap = Operation::Swap { expected: text(&old).unwrap(), next: text(&change.next).unwrap() };
    assert_eq!(proposer.next(), Some(swap));
}

#[test]
fn compares_the_bytes_that_were_read() {
    let old = View::default();
    let reformatted = old.to_json().replace(',', ", ").into_bytes();
    let mut proposer = Proposer::new(Default::default());
    proposer.handle_reply(&Operation::Read, Reply::Value(Some(reformatted.clone())));
    proposer.propose(next_change(&old, "a"));
    assert!(
        matches!(proposer.next(), Some(Operation::Swap { expected, .. }) if expected == reformatted)
    );
}

#[test]
fn missing_or_deleted_key_is_never_recreated() {
    let mut proposer = Proposer::new(Default::default());
    proposer.propose(next_change(&View::default(), "a"));
    proposer.handle_reply(&Operation::Read, Reply::Value(None));
    assert!(matches!(proposer.error(), Some(KeyError::Missing)));
    assert_eq!(proposer.next(), None, "a proposal must not create the key");
    let view = View::default().next(node("a"), &[]);
    let mut proposer = proposer_at(&view);
    proposer.schedule_read();
    proposer.handle_reply(&Operation::Read, Reply::Value(None));
    assert!(matches!(proposer.error(), Some(KeyError::Deleted(Epoch(1)))));
    proposer.propose(next_change(&view, "a"));
    assert_eq!(proposer.next(), Some(Operation::Read));
    proposer.handle_reply(&Operation::Read, Reply::Value(text(&view)));
    assert!(proposer.error().is_none() && matches!(proposer.next(), Some(Operation::Swap { .. })));
}

#[test]
fn older_rewritten_and_foreign_values_change_nothing() {
    let first = View::default().next(node("a"), &[]);
    let second = first.next(node("a"), &[node("b")]);
    let mut proposer = proposer_at(&second);
    let mut error_for = |value: Option<Vec<u8>>| {
        proposer.schedule_read();
        proposer.handle_reply(&Operation::Read, Reply::Value(value));
        proposer.propose(next_change(&second, "a"));
        assert_eq!((proposer.next(), proposer.view()), (Some(Operation::Read), &second));
        proposer.error().unwrap().to_string()
    };
    assert!(error_for(text(&first)).contains("epoch 1, but epoch 2 was already decided"));
    assert!(
        error_for(text(&first.next(node("b"), &[])))
            .contains("differs from the decided view of epoch 2")
    );
    assert!(error_for(Some(b"hello".to_vec())).contains("invalid view"));
}

#[test]
fn value_older_than_the_proposal_base_is_rejected() {
    let first = View::default().next(node("a"), &[]);
    let second = first.next(node("a"), &[node("b")]);
    let mut proposer = Proposer::new(Default::default());
    proposer.propose(next_change(&second, "b"));
    proposer.handle_reply(&Operation::Read, Reply::Value(text(&first)));
    assert!(proposer.error().is_none(), "the read may have been sent before the proposal");
    assert_eq!(proposer.next(), Some(Operation::Read));
    proposer.handle_reply(&Operation::Read, Reply::Value(text(&first)));
    assert!(matches!(proposer.error(), Some(KeyError::RolledBack { .. })));
    assert_eq!(proposer.next(), None);
}

#[test]
fn takeover_is_written_only_after_a_reply() {
    let [primary, backup] = ["a", "b"].map(|name| controlplane::NodeId {
        name: controlplane::NodeName::new(name).unwrap(),
        incarnation: contract::Incarnation(1),
    });
    let view = View::default().next(primary, &[backup]);
    let value = Reply::Value(Some(view.to_json().into_bytes()));
    let mut proposer = Proposer::new(Default::default());
    proposer.handle_reply(&Operation::Read, value.clone());

    proposer.propose(Change { expected: view.epoch, next: view.next(backup, &[]) });
    assert_eq!(proposer.next(), Some(Operation::Read));
    proposer.handle_reply(&Operation::Read, value);
    assert!(matches!(proposer.next(), Some(Operation::Swap { .. })));
}

#[test]
fn view_of_another_cluster_is_neither_adopted_nor_overwritten() {
    let other = Owner { secret: "other".into(), ..Owner::default() };
    let theirs = View::default().next(node("a"), &[]);
    let mut proposer = proposer_at(&View::default());

    proposer.handle_reply(&Operation::Read, Reply::Value(Some(other.value_of(&theirs))));
    assert!(matches!(proposer.error(), Some(KeyError::OtherCluster(_))));
    assert_eq!(*proposer.view(), View::default());

    proposer.propose(next_change(&View::default(), "b"));
    assert_eq!(proposer.next(), Some(Operation::Read));
}
