//! Builds a member's instructions to the workers.

use contract::{Directive, GateMode, MAX_PEERS, Majority, PeerLog, Role, Votes};

use crate::register::Register;

use super::lan::Lan;
use super::{Activity, Member, Partner, Phase, facts};

impl<R: Register> Member<R> {
    /// Translates the current phase into the workers' instructions. Routed mode completes them.
    pub(super) fn build_directive(&self, now_us: u64) -> Directive {
        let (facts, rules) = (facts!(self, now_us), &self.rules);
        let mut logs = [None; MAX_PEERS];
        let mut quiesce = false;
        let mut converts_to = 0;
        let mut majority = Majority::NONE;

        let role = match self.role.phase {
            Phase::Starting | Phase::Forming(_) | Phase::Spare(_) => Role::Spare,
            Phase::Joining(primary) => {
                let log = self.log_with(primary, false, Votes::NONE);
                logs[primary.index.as_usize()] = Some(log);
                Role::Joining
            }
            Phase::Backup(primary) => {
                let log = self.log_with(primary, false, Votes::NONE);
                logs[primary.index.as_usize()] = Some(log);
                majority = facts.majority_directive(primary);
                Role::Backup
            }
            Phase::Primary(serving) => {
                for (partner, required) in serving.logs() {
                    let votes = rules.removals.votes(serving, partner, required);
                    logs[partner.index.as_usize()] = Some(self.log_with(partner, required, votes));
                }
                majority.removal = rules.removals.number();

                if let Activity::SwitchingOver(switchover) = serving.activity {
                    quiesce = switchover.is_quiescing();
                    converts_to = switchover.converts_to.unwrap_or(0);
                }

                let waits = serving.waits_for_a_partner();
                Role::Primary(if waits { GateMode::Confirmed } else { GateMode::Open })
            }
        };

        Directive {
            epoch: facts.view.epoch,
            role,
            silent: self.tenure.silence.is_some(),
            keeps_forwarding: self.tenure.silence.is_some_and(|silence| silence.keeps_forwarding),
            stops_writers: self.tenure.lease.stops_writers,
            logs,
            quiesce: if quiesce { rules.switchovers.attempts } else { 0 },
            forward_to: rules.switchovers.forward_to(&facts),
            probe_lan: Lan::should_probe(
                &facts,
                self.health.isolation.testing_since_us().is_some(),
            ),
            measure_loss: !self.config.shared_path && self.health.loss.is_testing(),
            vip_probe_interval_us: rules.startup.probe.interval_us(&facts),
            majority,
            settings: self.settings,
            converts_to,
            primary: facts.serving_peer(self.last_poll.directive.primary),
            routed: None,
        }
    }

    fn log_with(&self, partner: Partner, required: bool, votes: Votes) -> PeerLog {
        let peer = &self.peers[partner.index];
        let beat = peer.heartbeat().filter(|_| peer.id() == Some(partner.id));

        PeerLog {
            epoch: partner.log,
            incarnation: partner.id.incarnation,
            workers: partner.workers,
            link: peer.link(),
            required,
            carries_state: partner.state_transferred,
            votes,
            forward_secret: self.peers.exchanges.applies(partner.index, beat),
        }
    }
}
