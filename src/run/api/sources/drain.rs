//! Arbitrates between an operator's drain and the drain before an automatic restart.
//!
//! A restart clears the drain, so a node that an operator is about to stop could take over. An operator's command
//! therefore cancels the restart, or is refused if it is too late for that.

use std::sync::{MutexGuard, PoisonError};

use admin::RequestError;
use controlplane::{Accepted, NodeState, RoleCommand, RoleCommandError};

use super::{Sources, groups};

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum RestartStage {
    #[default]
    Idle,
    Draining,
    /// The node holds no state and is about to stop.
    Committed,
}

impl Sources {
    pub(super) fn operator_command(&self, command: RoleCommand) -> Result<Accepted, RequestError> {
        let mut stage = self.restart_stage();
        if *stage == RestartStage::Committed {
            return Err(RoleCommandError::Busy.into());
        }
        let accepted = self.dispatch(command)?;
        if *stage == RestartStage::Draining && !matches!(command, RoleCommand::Switchover { .. }) {
            *stage = RestartStage::Idle;
            return Ok(Accepted::Done);
        }
        Ok(accepted)
    }

    /// Starts or continues the drain for a restart. It does not start while an operator has drained the node.
    pub fn drain_for_restart(&self) -> Result<RestartStage, RequestError> {
        let mut stage = self.restart_stage();
        let members = self.members()?;
        if *stage == RestartStage::Idle && members.iter().any(|it| it.drained) {
            return Ok(RestartStage::Idle);
        }
        if members.iter().all(|it| it.state == NodeState::Spare && it.drained) {
            *stage = RestartStage::Committed;
        } else {
            *stage = RestartStage::Draining;
            // A group that is still starting refuses the command, so it is repeated.
            let _refused = self.dispatch(RoleCommand::Drain);
        }
        Ok(*stage)
    }

    /// Undrains the node, unless an operator has drained it too.
    pub fn cancel_restart(&self) -> Result<(), RequestError> {
        let mut stage = self.restart_stage();
        match std::mem::take(&mut *stage) {
            RestartStage::Idle => Ok(()),
            _ => self.dispatch(RoleCommand::Undrain).map(drop),
        }
    }

    fn dispatch(&self, command: RoleCommand) -> Result<Accepted, RequestError> {
        groups::dispatch(command, &self.members()?, |group| self.send_command(group, command))
    }

    fn restart_stage(&self) -> MutexGuard<'_, RestartStage> {
        self.restart_stage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
