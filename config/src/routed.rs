//! Rejects the settings that cannot work in routed mode, or with a learner.

use super::{Cluster, IngressSettings, Node, Register, Rule, checker::Checker};

pub fn cross_check(cluster: &Cluster, node: &Node, register: &Register, check: &mut Checker) {
    check.require(
        cluster.groups == 1 || !matches!(register, Register::Learner(_)),
        "register.voters",
        format!("does not include this node, \"{}\"", node.name),
        "with cluster.groups, list every node with its address",
    );
    if cluster.ingress != IngressSettings::Routed {
        return;
    }
    let conflicts = [
        (
            node.host.is_none(),
            "needs host mode, because the kernels forward the packets",
            "set node.address as in host-mode.md, or use \"switch\"",
        ),
        (
            node.claim.is_some(),
            "does not work with node.claim, which moves the VIP to one node",
            "remove node.claim",
        ),
        (
            cluster.commit.rule == Rule::None || cluster.waits_for_majority(),
            "needs every node to confirm the log, because a lagging node would forward connections that have ended",
            "remove the commit rules \"none\" and \"majority\"",
        ),
    ];
    for (applies, message, hint) in conflicts {
        check.require(!applies, "cluster.ingress", format!("\"routed\" {message}"), hint);
    }
}

#[cfg(test)]
mod tests {
    use crate::Register;
    use crate::testing::{GOOD, in_host_mode, read};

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
    fn unusable_settings_are_rejected_with_the_reason() {
        let good = with_voters("a", "b");
        for (text, reason) in [
            (routed(GOOD), "needs host mode"),
            (good.replace("[node]", "[node]\nclaim = ['/bin/true']"), "node.claim, which moves"),
            (format!("{good}[cluster.commit]\nrule = 'none'"), "every node to confirm"),
            (format!("{good}[cluster.commit]\nrule = 'majority'"), "every node to confirm"),
            (with_voters("b", "misspelled"), "does not include this node"),
        ] {
            let message = read(&text).unwrap_err().to_string();
            assert!(message.contains(reason), "{reason}: {message}");
        }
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
}
