//! The only entry for a logged change. The primary logs each [`Input`], and its backups apply the same one.
//!
//! To add an input, add a variant and an arm in [`Shard::apply`], and keep the arm's target private. The worker does
//! not compile until it can encode the variant.

use std::sync::Arc;

use super::{Arrival, OpenClient, ReloadError, Shard};
use crate::addr::Addr;
use crate::connections::connections;
use crate::content::Content;
use crate::egress::Egress;
use crate::forwarded::{ForwardChange, ForwardReport};
use crate::group::PoolUpdate;
use crate::relay::{BackendUpdate, Staleness};
use crate::settings::Settings;
use crate::time::Instant;
use crate::tls::{HandshakeResult, Secret};
use crate::wire::Malformed;
use crate::wire::icmp_error::IcmpError;

/// An input to a shard. Pools, backends and services are given by their indices.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// Runs the due timers, processes the segments, and sends. A step without segments changes the state too.
    Segments(&'a [Arrival<'a>]),
    /// Makes the next connections send their first unacknowledged segment or an ACK after a takeover, starting with the
    /// most recently active. Repeat it until [`Shard::kicks_next`] returns `None`. A connection that sends during an
    /// intervening step is kicked in that step.
    Kick,
    /// Handles an ICMP error, and retransmits if needed.
    Icmp(&'a IcmpError),
    /// Changes a backend's weight, health or address.
    Command(&'a BackendUpdate),
    /// Adopts the staleness of a pool's backend from another shard or an operator, unless this shard has a later value.
    Staleness((u16, u16), Staleness),
    /// The results that the next input [obtained](super::Membership::take_decisions) from the primary's ledger.
    Decisions(&'a [u8]),
    /// Wakes a pool's queue, or changes its writer.
    PoolUpdate(PoolUpdate),
    /// Makes a pool wait for the record of decisions. If it `keeps_writer`, an earlier primary may have used that
    /// backend, so it does not give way.
    AwaitRecord { pool: u16, keeps_writer: bool },
    /// Ends a pool's wait for the record.
    ConfirmRecord(u16),
    /// Applies the result of a TLS handshake step, unless it is outdated.
    Handshake(&'a HandshakeResult),
    /// Adds a key for session tickets. Of the existing keys, only the newest is kept.
    TicketKey(&'a Secret<[u8; 32]>),
    /// Switches to a new configuration and new files. Each pool continues its rotation, and a backend that an operator
    /// has drained remains drained.
    Settings(NewSettings<'a>),
    /// Records that the node has just dropped frames, which extends the connect timeouts of relays.
    FrameLoss,
    /// Forgets sticky clients that have no connection in this shard. They keep their backends while another shard
    /// knows them.
    ExpireClients(&'a [(u16, Addr)]),
    /// Lets the next connections of at most 256 sticky clients be balanced again. Every shard that knows them needs it.
    ClearClients(&'a [(u16, Addr)]),
    /// Resets the connections of a retired service whose files the primary lacks. Idle connections move to the current
    /// service instead.
    EndDownloads(u16),
    /// Resets both endpoints of these clients' connections, unless they have already ended.
    Disconnect(&'a [OpenClient]),
    /// The events that the primary has observed on forwarded connections.
    ForwardChanges(&'a [(u32, ForwardChange)]),
    /// The traffic of forwarded connections since their previous reports.
    ForwardReports(&'a [(u32, ForwardReport)]),
}

#[derive(Clone, Copy, Debug)]
pub struct NewSettings<'a> {
    /// Identifies `config` and `content`, which are too large for the log.
    pub number: u64,
    pub config: &'a Arc<Settings>,
    pub content: &'a Arc<Content>,
    /// The backends that start as down if they are new to their pool, as a [bitmap](crate::pool::unchecked).
    pub unchecked: &'a [u8],
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    /// A packet is malformed or is not TCP. The step has run without it and the later packets.
    #[error(transparent)]
    Segment(#[from] Malformed),
    /// [`Settings::may_become`] has rejected the settings, and nothing has changed.
    #[error(transparent)]
    Settings(#[from] ReloadError),
}

impl Input<'_> {
    /// Returns whether applying this input may send packets.
    #[must_use]
    pub fn may_send(&self) -> bool {
        !matches!(
            self,
            Input::ForwardChanges(_)
                | Input::ForwardReports(_)
                | Input::TicketKey(_)
                | Input::FrameLoss
                | Input::AwaitRecord { .. }
                | Input::ExpireClients(_)
                | Input::ClearClients(_)
        )
    }
}

impl Shard {
    /// Runs one step at `now`, or at the time of the previous step if that is later. Emits at most
    /// [`Settings::max_packets_per_step`] packets. If output remains, [`next_deadline`](Self::next_deadline) returns
    /// the step's time.
    ///
    /// # Errors
    /// Fails if the input has a malformed packet, or settings that a running shard cannot switch to.
    #[inline(always)]
    pub fn apply<E: Egress>(
        &mut self,
        now: Instant,
        input: Input<'_>,
        egress: &mut E,
    ) -> Result<(), InputError> {
        if let Input::Settings(new) = input
            && !self.awaits_settings
        {
            self.config.may_become(new.config)?;
        }
        // Decisions belong to the step of the next input.
        if !matches!(input, Input::Decisions(_)) {
            self.now = self.now.max(now);
        }

        match input {
            Input::Segments(arrivals) => self.step(arrivals, egress)?,
            Input::Kick => self.kick(egress),
            Input::Icmp(error) => {
                connections!(self).receive_error(error);
                self.send_all(egress, self.config.max_packets_per_step);
            }
            Input::Command(command) => self.update_backend(command, egress),
            Input::Staleness((pool, backend), staleness) => {
                self.relays().update_staleness(pool.into(), backend, |_| staleness);
                self.send_all(egress, self.config.max_packets_per_step);
            }
            Input::Decisions(decisions) => self.group.follow_decisions(decisions),
            Input::PoolUpdate(update) => self.update_pool(&update, egress),
            Input::AwaitRecord { pool, keeps_writer } => self.await_record(pool, keeps_writer),
            Input::ConfirmRecord(pool) => self.confirm_record(pool, egress),
            Input::Handshake(result) => self.apply_handshake(result, egress),
            Input::TicketKey(secret) => self.shared.tls.add_ticket_key(self.now, secret),
            Input::Settings(new) => self.reload(new, egress),
            Input::FrameLoss => self.shared.frame_loss_at = Some(self.now),
            Input::ExpireClients(all) => self.group.expire_clients(&mut self.shared.digest, all),
            Input::ClearClients(all) => self.group.clear_clients(&mut self.shared.digest, all),
            Input::EndDownloads(service) => {
                connections!(self).abort_downloads(service);
                self.send_all(egress, self.config.max_packets_per_step);
            }
            Input::Disconnect(clients) => self.disconnect(clients, egress),
            Input::ForwardChanges(changes) => self.forwarding().apply_changes(changes),
            Input::ForwardReports(reports) => self.forwarding().apply_reports(reports),
        }
        Ok(())
    }
}
