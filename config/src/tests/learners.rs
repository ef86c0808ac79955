use crate::Register;
use crate::testing::{in_host_mode, read};

fn routed(text: &str) -> String {
    text.replace("vip =", "ingress = 'routed'\nvip =")
}

/// Returns the file of node `a` with three nodes, of which these two vote.
fn with_voters(first: &str, second: &str) -> String {
    format!(
        "{}[[peer]]\nname = 'c'\naddress = '10.77.0.3'\n[register]\nkind = 'raft'\n\
         voters = {{ {first} = '10.77.0.7:7500', {second} = '10.77.0.8:7500', w = '10.77.0.9:7500' }}\n",
        routed(&in_host_mode()).replace("[peer]", "[[peer]]")
    )
}

#[test]
fn misspelled_voter_is_rejected() {
    let message = read(&with_voters("b", "misspelled")).unwrap_err().to_string();
    assert!(message.contains("does not include this node"), "{message}");
}

#[test]
fn node_without_a_vote_is_a_learner() {
    assert!(matches!(read(&with_voters("a", "b")).unwrap().register, Register::Raft(_)));
    assert!(matches!(read(&with_voters("b", "c")).unwrap().register, Register::Learner(_)));
}

#[test]
fn adding_or_removing_a_learner_needs_a_restart_and_renaming_it_a_stop() {
    use crate::changes::{Effect, between};
    let three = with_voters("a", "b");
    let two = three.replace("[[peer]]\nname = 'c'\naddress = '10.77.0.3'\n", "");
    let effects = |old: &str, new: &str| {
        let changes = between(&read(old).unwrap(), &read(new).unwrap());
        changes.iter().map(|change| change.effect).max()
    };
    assert_eq!([effects(&two, &three), effects(&three, &two)], [Some(Effect::Restart); 2]);
    assert_eq!(effects(&three, &three.replace("'c'", "'d'")), Some(Effect::Stop));
}
