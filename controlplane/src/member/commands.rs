//! Forwarding of operator commands to the node that serves a group.

use super::Member;
use crate::message::CHUNK_BYTES;
use crate::node_state::NodeState;
use crate::peers::CommandId;
use crate::register::Register;

impl<R: Register> Member<R> {
    /// Sends a command to the group's primary. [`Self::take_command_outcome`] returns the outcome within a second.
    ///
    /// Returns false if the command is too long, or no reachable primary runs this release.
    pub fn send_command(&mut self, now_us: u64, text: Vec<u8>) -> bool {
        let log_version = self.peers.identity().log_version;
        let primaries =
            self.peers.reachable(now_us).filter(|(_, beat)| beat.state == NodeState::Primary);
        let primary = primaries.max_by_key(|(_, beat)| beat.view.epoch);
        // The previous release would log this message as an intrusion.
        let to =
            primary.filter(|(_, beat)| beat.log_version == log_version).map(|(index, _)| index);
        let Some(to) = to.filter(|_| text.len() <= CHUNK_BYTES) else { return false };
        self.peers.commands.send(now_us, to, text);
        self.dirty = true;
        true
    }

    /// Returns whether the primary executed the last command, or `None` if the outcome is not yet known.
    pub fn take_command_outcome(&mut self) -> Option<bool> {
        self.peers.commands.take_outcome()
    }

    /// Returns the next command received from a peer. Pass its outcome to [`Self::finish_command`].
    pub fn take_command(&mut self) -> Option<(CommandId, Vec<u8>)> {
        self.peers.commands.take_received()
    }

    /// Notifies the sender of a command whether it was executed.
    pub fn finish_command(&mut self, id: CommandId, done: bool) {
        self.peers.commands.finish(id, done);
        self.dirty = true;
    }
}
