//! Chooses the peer to which a primary [switches over](super::switchover), or explains why none can serve.

use contract::PeerIndex;

use crate::fitness::{Faults, Test};
use crate::identity::NodeName;
use crate::node_state::NodeState;
use crate::role_command::RoleCommandError;
use crate::status::SwitchoverBy;

use super::{Activity, Facts, Partner, Phase, Routing, Serving};

/// How unfit a successor may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tolerance {
    /// It must be as fit as this node.
    Strict,
    /// This node is about to stop, so any successor that passes traffic is better than none.
    Leaving,
    Forced,
}

impl Tolerance {
    /// Returns a failed test that rules out the successor.
    fn objection(self, own: Faults, successor: Faults) -> Option<Test> {
        successor.iter().filter(|test| !own.has(*test)).find(|test| match self {
            Tolerance::Strict => *test == Test::Forwarding || test.impairment() > own.impairment(),
            Tolerance::Leaving => *test == Test::Forwarding,
            Tolerance::Forced => false,
        })
    }
}

impl Facts<'_> {
    /// Checks an operator's request for a switchover. Returns `None` if there is nothing to do.
    pub fn requested_successor(
        &self,
        to: Option<NodeName>,
        tolerance: Tolerance,
    ) -> Result<Option<(Partner, SwitchoverBy)>, RoleCommandError> {
        if let Some(node) =
            to.filter(|to| *to != self.me.name && self.peers.index_of(*to).is_none())
        {
            return Err(RoleCommandError::UnknownNode { node });
        }

        let primary = self.view.primary_name();
        match *self.phase {
            _ if to.is_some() && to == primary => Ok(None),
            Phase::Primary(serving) => {
                let successor = self.successor(serving, to, tolerance)?;
                // The request would stay pending, and swap the roles at some later time. A drain wants that.
                if self.health.has_lost_register(self) && tolerance != Tolerance::Leaving {
                    return Err(RoleCommandError::LacksRegister);
                }
                Ok(Some(successor))
            }
            Phase::Starting | Phase::Forming(_) => Err(RoleCommandError::Busy),
            Phase::Backup(_) | Phase::Joining(_) | Phase::Spare(_) => {
                Err(RoleCommandError::NotPrimary { primary })
            }
        }
    }

    /// Returns the successor that the mandate requires, once it is ready.
    pub fn mandated_successor(&self, serving: Serving) -> Option<(Partner, SwitchoverBy)> {
        if let Some(named) = self.mandate.successor.filter(|named| named.is_approved)
            && let Ok((partner, by)) = self.can_serve(serving, named.peer, Tolerance::Leaving)
            && (by == SwitchoverBy::Snapshot || !named.restarts)
        {
            return Some((partner, by));
        }

        let may_leave = self.mandate.drained && self.routing.is_none_or(Routing::may_leave);
        may_leave.then(|| self.successor(serving, None, Tolerance::Leaving).ok())?
    }

    /// Checks whether this member could leave its group now. A backup keeps its state until the primary has removed it,
    /// since a switchover to it may be in progress.
    pub fn can_leave(&self) -> Result<(), RoleCommandError> {
        if let Some(routing) = self.routing {
            routing.can_withdraw(self.now_us, self.peers)?;
        }
        match *self.phase {
            Phase::Primary(Serving { activity: Activity::SwitchingOver(_), .. })
                if self.mandate.drained =>
            {
                Ok(())
            }
            Phase::Primary(serving) => self.successor(serving, None, Tolerance::Leaving).map(drop),
            Phase::Forming(_) => Err(RoleCommandError::Busy),
            Phase::Starting if self.pending.is_some() => Err(RoleCommandError::Busy),
            _ => Ok(()),
        }
    }

    /// Selects the next primary: the requested node, or else the first node that can serve.
    fn successor(
        &self,
        serving: Serving,
        to: Option<NodeName>,
        tolerance: Tolerance,
    ) -> Result<(Partner, SwitchoverBy), RoleCommandError> {
        let wanted = |index: &PeerIndex| to.is_none_or(|to| to == self.peers[*index].name);
        let in_sync = |index: &PeerIndex| serving.backups.get(*index).is_some();
        let (mut backups, others): (Vec<_>, Vec<_>) =
            self.placement.preferred().filter(wanted).partition(in_sync);
        backups.sort_by_key(|index| self.peers[*index].faults().impairment());
        let is_idle = self.pending.is_none()
            && !self.role.is_promoted()
            && matches!(serving.activity, Activity::Idle);
        let mut refused = None;
        for index in backups.into_iter().chain(others) {
            match self.can_serve(serving, index, tolerance) {
                Ok(successor) if is_idle => return Ok(successor),
                Ok(_) => return Err(RoleCommandError::Busy),
                Err(error) if error.code().0.is_transient() => refused = Some(error),
                Err(error) => drop(refused.get_or_insert(error)),
            }
        }
        Err(refused.unwrap_or(RoleCommandError::Busy))
    }

    /// Checks whether the peer can become primary, and returns how it would get the state.
    fn can_serve(
        &self,
        serving: Serving,
        index: PeerIndex,
        tolerance: Tolerance,
    ) -> Result<(Partner, SwitchoverBy), RoleCommandError> {
        let candidate = &self.peers[index];
        let peer = candidate.name;
        let backup = serving.backups.get(index);

        // If the LAN path between the two nodes is down, the peer's own LAN connection must be
        // known to work.
        let (link_up, lan_up) = self.peers.two_way_paths(index, self.now_us);
        let may_lack_path = backup.is_some() || self.health.lan.is_proven_lost(self.report);
        let lan_works =
            lan_up || (may_lack_path && self.health.lan.works_on_peer(self.peers, index));
        let is_reachable = link_up && lan_works;

        // A planned restart is checked first, so that the peer is not reported as unreachable.
        let is_leaving = link_up && candidate.restart_stage(self.now_us).is_leaving();
        let is_returning = backup.is_none()
            && self.awaits_restart_of(index)
            && !(is_reachable && self.conversion_target(index).is_some());
        let is_withdrawing = candidate.is_drained() && candidate.routing().attracts;
        if is_leaving || is_returning || is_withdrawing {
            return Err(RoleCommandError::PeerNotInSync { peer });
        }
        if self.is_quarantined() || !is_reachable {
            return Err(RoleCommandError::PeerUnreachable { peer });
        }

        // The peer would not learn that it has become the primary.
        if self.is_binding()
            && candidate.lacks_register()
            && !self.health.fitness.own.lacks_register()
        {
            return Err(RoleCommandError::PeerLacksRegister { peer });
        }

        if let Some(test) = tolerance.objection(self.health.faults(), candidate.faults()) {
            return Err(RoleCommandError::PeerUnfit { peer, test });
        }

        match (backup, serving.activity) {
            (Some(partner), _) => Ok((partner, SwitchoverBy::Log)),
            (None, Activity::Idle) => Ok((self.snapshot_successor(index)?, SwitchoverBy::Snapshot)),
            (None, _) => Err(RoleCommandError::Busy),
        }
    }

    /// Returns the peer as a partner if it cannot follow the log but can restore this node's snapshots.
    fn snapshot_successor(&self, index: PeerIndex) -> Result<Partner, RoleCommandError> {
        let name = self.peers[index].name;
        let partner = self.partner_at(index, self.view.epoch.next());
        let Some(beat) = self.peers[index].heartbeat() else {
            return Err(RoleCommandError::PeerUnreachable { peer: name });
        };
        let idle = matches!(beat.state, NodeState::Spare | NodeState::Withdrawn);
        let differences = self.peers.differences(beat);
        if beat.drained {
            return Err(RoleCommandError::PeerDrained { peer: name });
        }
        if !idle || differences.is_empty() {
            return Err(RoleCommandError::PeerNotInSync { peer: name });
        }
        if !self.peers.can_restore_snapshots(beat, self.conversion_target(index).is_some()) {
            let differences = differences.iter().map(ToString::to_string).collect();
            return Err(RoleCommandError::PeerIncompatible { peer: name, differences });
        }
        let partner = partner.ok_or(RoleCommandError::PeerUnreachable { peer: name })?;
        Ok(Partner { state_transferred: true, ..partner })
    }
}
