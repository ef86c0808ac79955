//! The TLS state of a shard's connections, by slot.

use arrayvec::ArrayVec;

use super::inbound::Inbound;
use super::outbound::{Outbound, Record, SCRATCH_BYTES};
use super::queues::Queues;
use super::{Details, Handshake, HandshakeId, Secret, TicketKey, TlsFailure};
use crate::buffer::{Pool, Slab};
use crate::settings::Settings;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::time::Instant;

/// The number of framed records that a connection can have in addition to one per segment in flight: a partly
/// acknowledged one, a KeyUpdate and a `close_notify`.
const EXTRA_RECORDS: u32 = 3;

/// The TLS counters of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TlsCounts {
    /// The number of completed handshakes, including resumed ones.
    pub handshakes: u64,
    /// The number of handshakes that resumed a session from a ticket.
    pub resumed: u64,
    /// The number of KeyUpdate messages received.
    pub key_updates: u64,
    failures: [u64; TlsFailure::ALL.len()],
}

impl TlsCounts {
    /// Returns the number of handshakes and sessions that have failed for each reason.
    pub fn failures(&self) -> impl Iterator<Item = (TlsFailure, u64)> + use<> {
        TlsFailure::ALL.iter().copied().zip(self.failures)
    }

    pub fn add(&mut self, other: &TlsCounts) {
        let mut other = *other;
        self.values().zip(other.values()).for_each(|(own, other)| *own += *other);
    }

    fn values(&mut self) -> impl Iterator<Item = &mut u64> {
        let TlsCounts { handshakes, resumed, key_updates, failures } = self;
        [handshakes, resumed, key_updates].into_iter().chain(failures)
    }
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most sessions are established")]
pub(crate) enum Phase {
    Handshaking(Handshake),
    Established(Inbound, Outbound),
    /// The handshake has failed, or the connection has released its buffers.
    Ended,
}

#[derive(Debug)]
pub(crate) struct Session {
    pub phase: Phase,
    pub details: Option<Box<Details>>,
    pub failure: Option<TlsFailure>,
}

#[derive(Debug)]
pub(crate) struct Sessions {
    /// The memory is reserved once, so that no copies of the secrets are left behind.
    entries: Vec<Option<Session>>,
    records: Slab<Record>,
    scratch: Vec<u8>,
    pub queues: Queues,
    /// The ticket keys, newest first.
    pub ticket_keys: ArrayVec<TicketKey, 2>,
    pub counts: TlsCounts,
    /// The earliest time for the next search for stalled records.
    pub next_sweep: Instant,
}

/// Mutable access to an established session.
pub(crate) struct Open<'a> {
    pub inbound: &'a mut Inbound,
    pub outbound: &'a mut Outbound,
    pub records: &'a mut Slab<Record>,
    pub scratch: &'a mut [u8],
}

impl Sessions {
    pub fn new() -> Sessions {
        Sessions {
            entries: Vec::new(),
            records: Slab::new(0),
            scratch: Vec::new(),
            queues: Queues::default(),
            ticket_keys: ArrayVec::new(),
            counts: TlsCounts::default(),
            next_sweep: Instant::ZERO,
        }
    }

    /// Reserves the memory for sessions, unless it is already reserved.
    pub fn reserve(&mut self, config: &Settings) {
        if !self.is_used() {
            self.entries.reserve_exact(config.max_connections as usize);
            let extra = EXTRA_RECORDS * config.max_connections;
            self.records = Slab::new(config.tx_segments + extra + Self::max_new_records(config));
            self.scratch = vec![0; SCRATCH_BYTES];
        }
    }

    pub fn add_ticket_key(&mut self, now: Instant, secret: &Secret<[u8; 32]>) {
        self.ticket_keys.truncate(self.ticket_keys.capacity() - 1);
        self.ticket_keys.insert(0, TicketKey { secret: secret.clone(), added_at: now });
    }

    /// Returns false only if there are no sessions. Use only as an optimization, since replicas may disagree on it.
    #[inline(always)]
    pub fn is_used(&self) -> bool {
        !self.scratch.is_empty()
    }

    fn max_new_records(config: &Settings) -> u32 {
        u32::from(config.tcp.quantum_packets) + EXTRA_RECORDS
    }

    /// Returns whether a connection can frame all that it may send in one turn. This is false only after a corrupt
    /// snapshot has been restored.
    pub fn has_free_records(&self, config: &Settings) -> bool {
        self.records.capacity() - self.records.used() >= Self::max_new_records(config)
    }

    pub fn memory_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<Option<Session>>()
            + self.records.memory_bytes()
            + self.scratch.len()
    }

    pub fn live(&self) -> impl Iterator<Item = (u32, &Session)> {
        (0..).zip(&self.entries).filter_map(|(id, entry)| Some((id, entry.as_ref()?)))
    }

    #[inline]
    pub fn get(&self, id: u32) -> Option<&Session> {
        self.entries.get(id as usize)?.as_ref()
    }

    pub fn get_mut(&mut self, id: u32) -> Option<&mut Session> {
        self.entries.get_mut(id as usize)?.as_mut()
    }

    pub fn handshake(&self, id: u32) -> Option<&Handshake> {
        if let Phase::Handshaking(handshake) = &self.get(id)?.phase {
            Some(handshake)
        } else {
            None
        }
    }

    /// Returns a handshake if it is waiting for this step.
    pub fn pending(&self, id: HandshakeId) -> Option<&Handshake> {
        self.handshake(id.slot).filter(|handshake| {
            handshake.is_ready
                && (handshake.began_at, handshake.steps) == (Some(id.began_at), id.step)
        })
    }

    pub fn details(&self, id: u32) -> Option<&Details> {
        self.get(id)?.details.as_deref()
    }

    /// Returns the number of blocks that hold a connection's incomplete record.
    pub fn blocks(&self, id: u32, pool: &Pool) -> u32 {
        self.inbound(id).map_or(0, |inbound| inbound.partial.blocks(pool))
    }

    pub fn inbound(&self, id: u32) -> Option<&Inbound> {
        if let Phase::Established(inbound, _) = &self.get(id)?.phase { Some(inbound) } else { None }
    }

    #[inline]
    pub fn open(&mut self, id: u32) -> Option<Open<'_>> {
        let Sessions { entries, records, scratch, .. } = self;
        let Phase::Established(inbound, outbound) =
            &mut entries.get_mut(id as usize)?.as_mut()?.phase
        else {
            return None;
        };
        Some(Open { inbound, outbound, records, scratch })
    }

    pub fn insert(&mut self, id: u32, session: Session) {
        let len = self.entries.len().max(id as usize + 1);
        self.entries.resize_with(len, || None);
        self.entries[id as usize] = Some(session);
    }

    /// Changes a handshake, and keeps it in the right queues.
    pub fn update(&mut self, id: u32, service: u16, change: impl FnOnce(&mut Handshake)) {
        self.unlist(id, service);
        if let Some(Session { phase: Phase::Handshaking(handshake), .. }) = self.get_mut(id) {
            change(handshake);
        }
        self.list(id, service);
    }

    fn list(&mut self, id: u32, service: u16) {
        if let Some(Some(Session { phase: Phase::Handshaking(handshake), .. })) =
            self.entries.get(id as usize)
        {
            self.queues.insert(id, service, handshake);
        }
    }

    fn unlist(&mut self, id: u32, service: u16) {
        if let Some(Some(Session { phase: Phase::Handshaking(handshake), .. })) =
            self.entries.get(id as usize)
        {
            self.queues.remove(id, service, handshake);
        }
    }

    /// Rebuilds the queues after a restore, or after a reload has renumbered the services.
    pub fn relist(&mut self, service_of: impl Fn(u32) -> Option<u16>) {
        self.queues = Queues::default();
        for id in 0..self.entries.len() as u32 {
            service_of(id).into_iter().for_each(|service| self.list(id, service));
        }
    }

    /// Replaces a session's phase, and frees what the old one holds. `pool` must be charged to the session's service.
    pub fn enter(&mut self, id: u32, service: u16, phase: Phase, pool: &mut Pool) {
        self.unlist(id, service);
        if let Some(open) = self.open(id) {
            open.inbound.partial.clear(pool);
            open.outbound.clear(open.records);
        }
        if let Some(session) = self.get_mut(id) {
            session.phase = phase;
        }
    }

    /// Records why a session failed, unless a failure has already been recorded.
    pub fn record_failure(&mut self, id: u32, failure: TlsFailure) {
        if let Some(session) = self.get_mut(id).filter(|session| session.failure.is_none()) {
            session.failure = Some(failure);
            self.counts.failures[failure as usize] += 1;
        }
    }

    /// Returns whether a session has failed because of its client. The data of its earlier records is authentic and may
    /// have been acknowledged, so it must still be delivered.
    pub fn has_client_fault(&self, id: u32) -> bool {
        self.get(id).and_then(|session| session.failure).is_some_and(|it| it != TlsFailure::Memory)
    }

    /// Removes a session whose phase is [`Phase::Ended`].
    #[inline]
    pub fn remove(&mut self, id: u32) {
        if let Some(entry) = self.entries.get_mut(id as usize) {
            *entry = None;
        }
    }

    /// Returns whether there is nothing to save.
    pub fn is_empty(&self) -> bool {
        self.live().next().is_none()
            && self.ticket_keys.is_empty()
            && self.counts == TlsCounts::default()
            && self.next_sweep == Instant::ZERO
    }

    /// Returns whether all framed records belong to a session.
    pub fn owns_all_records(&self) -> bool {
        let count = |(_, session): (u32, &Session)| match &session.phase {
            Phase::Established(_, outbound) => outbound.records(&self.records).count(),
            _ => 0,
        };
        self.live().map(count).sum::<usize>() == self.records.used() as usize
    }

    /// Saves everything except the sessions.
    pub fn save_shared(&self, out: &mut Writer<'_>) {
        let mut counts = self.counts;
        out.u16(counts.values().count() as u16);
        counts.values().for_each(|value| out.u64(*value));
        out.u64(self.next_sweep.as_micros());
        out.u8(self.ticket_keys.len() as u8);
        for key in &self.ticket_keys {
            out.raw(&*key.secret);
            out.u64(key.added_at.as_micros());
        }
    }

    pub fn restore_shared(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        // Another release may have more or fewer counters.
        let mut counters = self.counts.values();
        for _ in 0..input.u16("TLS counter count")? {
            let value = input.total("TLS counter")?;
            counters.next().into_iter().for_each(|counter| *counter = value);
        }
        self.next_sweep = Instant::from_micros(input.u64("TLS sweep time")?);
        for index in 0..input.u8("ticket key count")? {
            let secret = Secret::new(input.array("ticket key")?);
            let key =
                TicketKey { secret, added_at: Instant::from_micros(input.u64("ticket key time")?) };
            self.ticket_keys
                .try_push(key)
                .map_err(|_| input.invalid("ticket key count", index.into()))?;
        }
        Ok(())
    }

    pub fn save_session(&self, session: &Session, pool: &Pool, out: &mut Writer<'_>) {
        match &session.phase {
            Phase::Ended => out.u8(0),
            Phase::Handshaking(handshake) => {
                out.u8(1);
                handshake.save(out);
            }
            Phase::Established(inbound, outbound) => {
                out.u8(2);
                inbound.save(pool, out);
                outbound.save(&self.records, out);
            }
        }
        out.bool(session.details.is_some());
        session.details.iter().for_each(|details| details.save(out));
        out.bool(session.failure.is_some());
        session.failure.into_iter().for_each(|failure| out.u8(failure as u8));
    }

    pub fn restore_session(
        &mut self,
        id: u32,
        pool: &mut Pool,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        let phase = match input.u8("TLS phase")? {
            0 => Phase::Ended,
            1 => Phase::Handshaking(Handshake::restore(input)?),
            2 => Phase::Established(
                Inbound::restore(pool, input)?,
                Outbound::restore(&mut self.records, input)?,
            ),
            other => return Err(input.invalid("TLS phase", other.into())),
        };
        let details =
            input.bool("TLS details flag")?.then(|| Details::restore(input)).transpose()?;
        let has_failed = input.bool("TLS failure flag")?;
        let failure =
            has_failed.then(|| input.one_of(TlsFailure::ALL, "TLS failure")).transpose()?;
        self.insert(id, Session { phase, details: details.map(Box::new), failure });
        Ok(())
    }
}
