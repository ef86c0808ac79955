//! Commands that scan a large table on the primary, which takes longer than a peer waits for a reply.

use std::{
    sync::PoisonError,
    thread,
    time::{Duration, Instant, SystemTime},
};

use admin::{RequestError, StickyFilter, Unavailable};
use controlplane::message::CHUNK_BYTES;
use serde::{Deserialize, Serialize};

use super::Sources;
use super::backends::{RETRY_EVERY, RETRY_FOR};

/// How long a shard may refuse input, which it does while the log is full or the shard is being saved.
pub(super) const STUCK_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const STUCK_PAUSE: Duration = Duration::from_millis(2);
/// How long a reachable primary may take. Shorter than the client's timeout.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    ClearSticky(StickyFilter),
    /// The text of the filter.
    Disconnect(String),
}

/// The command that a node sends to its primary.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LongCommand {
    action: Action,
    /// Distinguishes a new command from a repeated one.
    issued_at: SystemTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Executor {
    ThisNode,
    Peer,
}

impl Sources {
    /// Repeats `here` and the request to the group's primary until one of them succeeds. Returns `None` if neither has
    /// in time.
    pub(super) fn execute_anywhere(
        &self,
        group: usize,
        action: Action,
        here: impl Fn() -> Result<bool, RequestError>,
    ) -> Result<Option<Executor>, RequestError> {
        let command = LongCommand { action, issued_at: SystemTime::now() };
        let fits = serde_json::to_vec(&command).is_ok_and(|text| text.len() <= CHUNK_BYTES);

        let started = Instant::now();
        loop {
            if here()? {
                return Ok(Some(Executor::ThisNode));
            }
            if !fits {
                let message = "the filter is too long to pass to the primary; shorten it, or run the command there";
                return Err(RequestError::Conflict(message.into()));
            }
            if self.send_in_turn(group, &command)? {
                return Ok(Some(Executor::Peer));
            }

            let timeout = if self.reaches_primary(group)? { PRIMARY_TIMEOUT } else { RETRY_FOR };
            if started.elapsed() > timeout {
                return Ok(None);
            }
            thread::sleep(RETRY_EVERY);
        }
    }

    /// Executes a peer's command, unless it is the `last` one. The peer repeats a command every second.
    pub(super) fn execute_once(
        &self,
        group: usize,
        command: LongCommand,
        last: &mut Option<LongCommand>,
    ) -> anyhow::Result<bool> {
        let is_done = last.as_ref() == Some(&command)
            || match &command.action {
                Action::ClearSticky(filter) => self.clear_here(filter)?,
                Action::Disconnect(filter) => self.disconnect_for_peer(group, filter)?,
            };
        if is_done {
            *last = Some(command);
        }
        Ok(is_done)
    }

    fn reaches_primary(&self, group: usize) -> Result<bool, Unavailable> {
        let peers = self.members()?.remove(group).peers;
        Ok(peers.iter().any(|peer| peer.is_reachable() && peer.state.as_deref() == Some("primary")))
    }

    fn send_in_turn(&self, group: usize, command: &LongCommand) -> Result<bool, Unavailable> {
        let _one_at_a_time = self.command_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.send_to_primary(group, command)
    }
}
