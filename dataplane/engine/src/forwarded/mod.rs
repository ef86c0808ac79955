//! Forwarded connections, used by pools with `forward`. The TCP connection runs end to end between the client and the
//! backend, and Holdfast only translates addresses and ports.
//!
//! The shard stores only the chosen backend and source port. They are chosen in the step that processes the client's
//! SYN, which then waits in the gate like any other packet. The primary forwards all other packets without logging them
//! or running a step (see `replica/forwarder` in the worker).
//!
//! Only the primary sees those packets. It logs the events that the shard needs as [`ForwardChange`]s.
//!
//! In the following cases the node makes the handshake with a client of such a pool, as for a relay:
//!
//! | case | reason |
//! |---|---|
//! | the client returned a valid SYN cookie, or `backlog` handshakes are pending | floods must not reach backends |
//! | all backends are full, or other clients are queued | only a terminated client can be queued |
//! | the service has routes, or the client is a downstream proxy | the initial bytes must be read |
//! | the pool has a backend of the other IP version | forwarding cannot change the IP version |
//!
//! Once a backend accepts such a client, the connection is *bound late* ([`binding`]) and forwarded too, unless its
//! headers cannot be translated exactly (`relay/binding.rs`). All its numbers outside the packets to and from the
//! backend are those of the client's side.
//!
//! The backends of a pool with `direct` have the VIP on a loopback interface and respond directly to clients.
//!
//! To make space for a PROXY header, the SYN's sequence number is decreased by the length of the header. All later
//! sequence numbers of the client are unchanged.

mod binding;
mod changes;
mod context;
mod opening;
mod queued;
mod reports;
mod retry;
mod syn;
mod table;

pub(crate) use binding::Handover;
pub use binding::{Binding, NewlyBound};
pub use changes::ForwardChange;
pub(crate) use context::ForwardContext;
pub(crate) use opening::NotForwarded;
pub(crate) use syn::max_segment;
pub(crate) use table::{ForwardTable, origin};

use crate::addr::Flow;
use crate::buffer::NONE;
use crate::connection_log::Setup;
use crate::group::PoolUpdate;
use crate::pool::{Attempt, Pool, RetryRules};
use crate::relay::BackendUpdate;
use crate::retired::Files;
use crate::seq::SeqNumber;
use crate::service::relay::EndReason;
use crate::settings::{ProxyHeader, Settings};
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::time::Instant;

/// Sentinel index for a service, pool or backend that a reload has removed without a trace.
pub(crate) const REMOVED: u16 = u16::MAX;
/// A flag in the serialized PROXY header version: a [`Binding`] follows. Release 0.7.0 rejects it.
/// That is intended, because it would forward the connection's packets untranslated.
const LATE_BOUND: u8 = 0x80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forwarded {
    pub client: Flow,
    pub backend: Flow,
    pub(crate) service: u16,
    pub(crate) pool: u16,
    /// Index of the current backend.
    pub(crate) index: u16,
    pub(crate) attempt: Attempt,
    /// Whether the current backend has failed, and the connection is waiting for the next round of
    /// attempts. Snapshots store this in a section.
    pub(crate) is_paused: bool,
    /// Whether the entry comes from an outdated shard, and its endpoints have yet to confirm it. No step depends on
    /// this, and snapshots store it in a section.
    pub(crate) is_unproven: bool,
    pub(crate) half_open: bool,
    /// Whether the connection has ended, or is direct and its client has sent a FIN. A closed connection does not count
    /// against any limit, but its packets are still forwarded.
    pub(crate) closed: bool,
    /// Whether the backend responds directly to the client (direct backend return).
    pub(crate) direct: bool,
    /// The version of the PROXY header that the backend has yet to acknowledge, if any.
    pub(crate) header: ProxyHeader,
    /// Sequence number of the client's first byte.
    pub(crate) first_byte: SeqNumber,
    /// The position of the connection's [`Binding`], or [`NONE`]. It differs between replicas.
    pub(crate) binding: u32,
}

impl Forwarded {
    /// Returns whether data may still flow. A direct connection counts as closed after the client's FIN.
    pub(crate) fn may_be_open(&self) -> bool {
        !self.closed || self.direct
    }

    /// Returns the sequence number of the client's first byte if a PROXY header is still unacknowledged.
    #[must_use]
    pub fn introduced_at(&self) -> Option<SeqNumber> {
        (self.header != ProxyHeader::None).then_some(self.first_byte)
    }

    #[must_use]
    pub fn first_byte(&self) -> SeqNumber {
        self.first_byte
    }

    /// Returns whether the connection has a [`Binding`].
    #[inline(always)]
    #[must_use]
    pub fn is_late_bound(&self) -> bool {
        self.binding != NONE
    }

    #[must_use]
    pub fn is_half_open(&self) -> bool {
        self.half_open
    }

    /// Returns whether the connection is closed and is kept only to forward late packets.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Returns whether the backend responds directly to the client. If so, [`backend`](Self::backend) is a flow from the
    /// client to the backend's own address, which determines the next hop.
    #[inline(always)]
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.direct
    }

    /// Returns whether the endpoints have yet to confirm a [remembered](crate::shard::Remembered) connection.
    #[inline]
    #[must_use]
    pub fn is_unproven(&self) -> bool {
        self.is_unproven
    }

    /// Returns whether the backend sees the client's address, and replies through a VIP.
    #[must_use]
    pub fn is_transparent(&self) -> bool {
        !self.direct && self.backend.local.addr == self.client.remote.addr
    }

    /// Returns the endpoints of packets sent to the backend.
    #[must_use]
    pub fn flow_at_backend(&self) -> Flow {
        match self.direct {
            true => Flow { local: self.client.remote, remote: self.client.local },
            false => self.backend,
        }
    }

    /// Returns the connection's flow table entries. A direct connection has only the client-side entry.
    pub(crate) fn flow_entries(&self, id: u32) -> impl Iterator<Item = (u32, Flow)> {
        let both = [(2 * id, self.client), (2 * id + 1, self.backend)];
        both.into_iter().take(if self.direct { 1 } else { 2 })
    }

    pub(crate) fn save(&self, binding: Option<&Binding>, out: &mut Writer<'_>) {
        out.flow(&self.client);
        out.flow(&self.backend);
        for index in [self.service, self.pool, self.index, self.attempt.first] {
            out.u16(index);
        }
        out.u8(self.attempt.stored_tries());
        [self.half_open, self.closed, self.direct].iter().for_each(|&flag| out.bool(flag));
        out.u8(self.header as u8 | if binding.is_some() { LATE_BOUND } else { 0 });
        out.u32(self.first_byte.0);
        binding.into_iter().for_each(|binding| binding.save(out));
    }

    pub(crate) fn restore(
        input: &mut Reader<'_>,
    ) -> Result<(Forwarded, Option<Binding>), SnapshotError> {
        let mut connection = Forwarded {
            client: input.flow("forwarded connection client flow")?,
            backend: input.flow("forwarded connection backend flow")?,
            service: input.u16("forwarded connection service index")?,
            pool: input.u16("forwarded connection pool index")?,
            index: input.u16("forwarded connection backend index")?,
            attempt: Attempt::from_stored(
                input.u16("forwarded connection first backend index")?,
                input.u8("forwarded connection attempt count")?,
            ),
            is_paused: false,
            is_unproven: false,
            half_open: input.bool("forwarded connection half-open flag")?,
            closed: input.bool("forwarded connection closed flag")?,
            direct: input.bool("forwarded connection direct flag")?,
            header: ProxyHeader::None,
            first_byte: SeqNumber(0),
            binding: NONE,
        };

        let stored = input.u8("PROXY header version")?;
        connection.header = match stored & !LATE_BOUND {
            0 => ProxyHeader::None,
            1 => ProxyHeader::V1,
            2 => ProxyHeader::V2,
            _ => return Err(input.invalid("PROXY header version", stored.into())),
        };
        connection.first_byte = SeqNumber(input.u32("forwarded connection sequence number")?);
        let binding = (stored & LATE_BOUND != 0).then(|| Binding::restore(input)).transpose()?;
        Ok((connection, binding))
    }

    pub(crate) fn is_valid(&self, config: &Settings) -> bool {
        let Forwarded { client, backend, service, .. } = *self;
        let endpoints = [client.remote, backend.local, backend.remote];
        endpoints.iter().all(|endpoint| endpoint.addr.is_same_version(&client.local.addr))
            && (service == REMOVED || usize::from(service) < config.services.len())
            && client != backend
            && self.attempt.has_tried()
            && !(self.closed && self.half_open)
    }

    /// Returns the rules of the connection's pool as they were when its client arrived.
    pub(crate) fn retry_rules(&self, config: &Settings, files: &Files) -> Option<RetryRules> {
        let current = config.pools.get(usize::from(self.pool))?;
        let kept = files.kept_pool(self.service, self.pool.into());
        Some(RetryRules::of(kept.map_or(current, |kept| kept)))
    }

    /// Returns whether the current round has another backend that can take the connection.
    pub(crate) fn has_next_backend(&self, pools: &[Pool], rules: RetryRules) -> bool {
        let pool = pools.get(usize::from(self.pool)).filter(|pool| pool.writer.is_none());
        pool.is_some_and(|pool| pool.next_in_round(self.attempt, rules).backend().is_some())
    }

    pub(crate) fn is_ended_by(&self, command: &BackendUpdate, pools: &[Pool]) -> bool {
        self.may_be_open()
            && !self.is_paused
            && command.terminates(pools, self.pool.into(), self.index)
    }

    /// Returns whether `update` terminates this connection.
    #[must_use]
    pub fn is_displaced_by(&self, update: &PoolUpdate) -> bool {
        self.may_be_open() && update.displaces(self.pool.into(), self.backend.remote)
    }
}

/// The forwarded connection that a packet belongs to, and the packet's direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The connection ID, which is valid until the connection is removed.
    pub id: u32,
    pub from_backend: bool,
}

/// Traffic on a forwarded connection since the primary's last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForwardReport {
    /// Bytes from the client that the backend has acknowledged.
    pub bytes_in: u64,
    /// Bytes from the backend that the client has acknowledged.
    pub bytes_out: u64,
    /// The latest ACK numbers of the client and the backend, or zeros if they are unknown.
    pub acked: [SeqNumber; 2],
    /// The reason why the connection ended, if it has ended.
    pub reason: EndReason,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Account {
    pub opened_us: u64,
    /// Duration of the handshake.
    pub waited_ms: u32,
    pub sum: ForwardReport,
    /// The time when the connection last carried data or closed. No step depends on it, and snapshots omit it.
    pub active_at: Instant,
    /// Snapshots store this in a section.
    pub setup: Setup,
}

impl Account {
    pub fn save(&self, out: &mut Writer<'_>) {
        let ForwardReport { bytes_in, bytes_out, acked, reason } = self.sum;
        [self.opened_us, bytes_in, bytes_out].iter().for_each(|&value| out.u64(value));
        [self.waited_ms, acked[0].0, acked[1].0].iter().for_each(|&value| out.u32(value));
        // Release 0.7.0 rejects the reason, but resets a disabled backend's connections in the same way.
        let is_disconnected = reason == EndReason::Disconnected;
        out.u8(if is_disconnected { EndReason::BackendDisabled } else { reason } as u8);
    }

    pub fn restore(input: &mut Reader<'_>, now: Instant) -> Result<Account, SnapshotError> {
        let opened_us = input.u64("forwarded connection start time")?;
        let bytes_in = input.total("forwarded connection byte count")?;
        let bytes_out = input.total("forwarded connection byte count")?;
        let waited_ms = input.u32("client wait time")?;
        let mut acked = || Ok(SeqNumber(input.u32("forwarded connection ACK number")?));
        let acked = [acked()?, acked()?];
        let reason = input.u8("forwarded connection end reason")?;
        let reason = EndReason::from_number(reason)
            .ok_or_else(|| input.invalid("forwarded connection end reason", reason.into()))?;
        let sum = ForwardReport { bytes_in, bytes_out, acked, reason };
        Ok(Account { opened_us, waited_ms, sum, active_at: now, setup: Setup::default() })
    }
}
