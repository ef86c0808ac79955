use contract::Incarnation;
use controlplane::{NodeId, NodeName};

use super::*;

fn node(name: &str) -> NodeId {
    NodeId { name: NodeName::new(name).unwrap(), incarnation: Incarnation(1) }
}

fn text(view: &View) -> Option<Vec<u8>> {
    Some(view.to_json().into_bytes())
}

fn follows(view: &View, primary: &str) -> Change {
    Change { expected: view.epoch, next: view.next(node(primary), &[]) }
}

/// A proposer that has read `view`.
fn proposer_at(view: &View) -> Proposer {
    let mut proposer = Proposer::default();
    assert_eq!(proposer.next(), Some(Ask::Read));
    proposer.learn(&Ask::Read, Answer::Holds(text(view)));
    assert_eq!((proposer.next(), proposer.view()), (None, view));
    proposer
}

#[test]
fn change_is_asked_for_until_it_is_made() {
    let old = View::default();
    let mut proposer = proposer_at(&old);
    let change = follows(&old, "a");
    proposer.want(change.clone());
    let ask = Ask::Swap { held: text(&old).unwrap(), next: change.next.clone() };
    for _unanswered in 0..3 {
        assert_eq!(proposer.next(), Some(ask.clone()));
        assert_eq!(*proposer.view(), old, "nothing is decided before etcd says so");
    }
    proposer.learn(&ask, Answer::Made);
    assert_eq!((proposer.next(), proposer.view()), (None, &change.next));
    assert!(!proposer.is_pending());
}

#[test]
fn lost_answer_is_found_out_by_asking_again() {
    let old = View::default();
    let (mut proposer, change) = (proposer_at(&old), follows(&old, "a"));
    proposer.want(change.clone());
    let ask = proposer.next().unwrap();
    proposer.learn(&ask, Answer::Holds(text(&change.next)));
    assert_eq!((proposer.next(), proposer.view()), (None, &change.next));
}

#[test]
fn conflict_brings_the_view_that_stands() {
    let old = View::default();
    let mut proposer = proposer_at(&old);
    proposer.want(follows(&old, "a"));
    let ask = proposer.next().unwrap();
    let theirs = old.next(node("b"), &[]);
    proposer.learn(&ask, Answer::Holds(text(&theirs)));
    assert_eq!((proposer.next(), proposer.view()), (None, &theirs));
    assert!(!proposer.is_pending(), "it has an outcome");
}

#[test]
fn change_of_a_view_that_is_not_known_yet_waits_for_a_read() {
    let old = View::default().next(node("a"), &[]);
    let mut proposer = Proposer::default();
    let change = follows(&old, "b");
    proposer.want(change.clone());
    assert_eq!(proposer.next(), Some(Ask::Read));
    proposer.learn(&Ask::Read, Answer::Holds(text(&old)));
    let swap = Ask::Swap { held: text(&old).unwrap(), next: change.next };
    assert_eq!(proposer.next(), Some(swap));
}

#[test]
fn compares_the_bytes_that_were_read() {
    let old = View::default();
    let by_hand = old.to_json().replace(',', ", ").into_bytes();
    let mut proposer = Proposer::default();
    proposer.learn(&Ask::Read, Answer::Holds(Some(by_hand.clone())));
    proposer.want(follows(&old, "a"));
    assert!(matches!(proposer.next(), Some(Ask::Swap { held, .. }) if held == by_hand));
}

#[test]
fn key_that_is_missing_or_deleted_is_never_made_again() {
    let mut proposer = Proposer::default();
    proposer.want(follows(&View::default(), "a"));
    proposer.learn(&Ask::Read, Answer::Holds(None));
    assert!(matches!(proposer.trouble(), Some(Trouble::Missing)));
    assert_eq!(proposer.next(), None, "a change is no reason to make it");
    let view = View::default().next(node("a"), &[]);
    let mut proposer = proposer_at(&view);
    proposer.look();
    proposer.learn(&Ask::Read, Answer::Holds(None));
    assert!(matches!(proposer.trouble(), Some(Trouble::Deleted(Epoch(1)))));
    proposer.want(follows(&view, "a"));
    assert_eq!(proposer.next(), Some(Ask::Read));
    proposer.learn(&Ask::Read, Answer::Holds(text(&view)));
    assert!(proposer.trouble().is_none() && matches!(proposer.next(), Some(Ask::Swap { .. })));
}

#[test]
fn older_rewritten_and_foreign_values_change_nothing() {
    let first = View::default().next(node("a"), &[]);
    let second = first.next(node("a"), &[node("b")]);
    let mut proposer = proposer_at(&second);
    let mut says = |value: Option<Vec<u8>>| {
        proposer.look();
        proposer.learn(&Ask::Read, Answer::Holds(value));
        proposer.want(follows(&second, "a"));
        assert_eq!((proposer.next(), proposer.view()), (Some(Ask::Read), &second));
        proposer.trouble().unwrap().to_string()
    };
    assert!(says(text(&first)).contains("epoch 1, and 2 was decided"));
    assert!(says(text(&first.next(node("b"), &[]))).contains("another view of epoch 2"));
    assert!(says(Some(b"hello".to_vec())).contains("no view"));
}

#[test]
fn value_older_than_what_the_node_builds_on_is_no_base() {
    let first = View::default().next(node("a"), &[]);
    let second = first.next(node("a"), &[node("b")]);
    let mut proposer = Proposer::default();
    proposer.want(follows(&second, "b"));
    proposer.learn(&Ask::Read, Answer::Holds(text(&first)));
    assert!(proposer.trouble().is_none(), "the question may be older than the change");
    assert_eq!(proposer.next(), Some(Ask::Read));
    proposer.learn(&Ask::Read, Answer::Holds(text(&first)));
    assert!(matches!(proposer.trouble(), Some(Trouble::WentBack { .. })));
    assert_eq!(proposer.next(), None);
}
