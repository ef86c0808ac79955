//! The invariants of the role logic. Builds with debug assertions check them after every decision, and so does the
//! simulator in any build.

use contract::{Directive, GateMode, Role};

use super::decision::Intent;
use super::{Activity, Facts, Phase};

impl Facts<'_> {
    /// Checks the result of a poll.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self, directive: &Directive) {
        let view = self.view;
        let logs = directive.logs.iter().flatten().count();

        assert!(directive.silent || !self.is_quarantined(), "a quarantined node may send");
        if directive.keeps_forwarding {
            let is_primary = matches!(directive.role, Role::Primary(_));
            assert!(
                is_primary && directive.routed.is_none(),
                "a node forwards without a claim or a lease"
            );
        }
        if let Some(change) = self.pending {
            let is_switchover = matches!(change.intent, Intent::Switchover(_));
            assert!(
                is_switchover || change.next.primary == Some(self.me),
                "a proposal names another primary"
            );
            assert!(change.fence_cleared || self.has_fence, "a proposal waits for a missing fence");
        }

        match *self.phase {
            Phase::Primary(_) if self.role.is_promoted() => {
                assert_eq!(
                    logs, 0,
                    "a promoted node has a partner that the register does not know"
                );
            }
            Phase::Primary(serving) => {
                let is_switching = matches!(serving.activity, Activity::SwitchingOver(_));
                assert!(
                    is_switching || view.primary == Some(self.me),
                    "the view names another primary"
                );
                assert_eq!(logs, serving.logs().count(), "a partner has two logs");

                let is_open = directive.role == Role::Primary(GateMode::Open);
                let is_alone = view.in_sync[..] == [self.me];
                assert!(
                    !is_open || is_alone || is_switching,
                    "the gate is open although a peer is in sync"
                );
            }
            Phase::Backup(_) => {
                assert!(view.has(self.me), "a backup is missing from its view");
                assert_eq!(logs, 1, "a backup follows exactly one log");
            }
            Phase::Joining(primary) => {
                assert!(primary.log <= view.epoch || self.is_inherited, "a join precedes its view");
            }
            Phase::Starting | Phase::Forming(_) | Phase::Spare(_) => {
                assert_eq!(
                    (directive.role, logs),
                    (Role::Spare, 0),
                    "a node without state has a role"
                );
            }
        }
    }
}
