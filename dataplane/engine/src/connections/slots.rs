//! The connections that terminate in a shard, indexed by slot ID and by flow.

use crate::addr::Flow;
use crate::hash::flow_hash;
use crate::service::ServiceState;
use crate::service::relay::{EndReason, Mode, Phase, Relay, Side};
use crate::settings::Settings;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer, ensure};
use crate::table::FlowTable;
use crate::tcp::isn;
use crate::tcp::sizing::WindowSizing;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::time::Instant;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;

/// Sentinel ID that refers to no slot.
pub(crate) const NONE: u32 = u32::MAX;

#[derive(Debug)]
pub(crate) struct Slot {
    pub tcb: Tcb,
    pub service: ServiceState,
}

#[derive(Debug)]
pub(crate) struct Slots {
    all: Vec<Option<Slot>>,
    /// The IDs of the vacant slots, used as a stack.
    vacant: Vec<u32>,
    table: FlowTable,
}

impl Slots {
    pub fn new(config: &Settings) -> Slots {
        let count = config.max_connections as usize;
        let table = FlowTable::with_capacity(count, isn::table_secret(&config.isn_key));
        Slots { all: Vec::with_capacity(count), vacant: Vec::with_capacity(count), table }
    }

    /// Returns all slots allocated so far, including vacant ones.
    #[inline(always)]
    pub fn all(&self) -> &[Option<Slot>] {
        &self.all
    }

    #[inline(always)]
    pub fn table(&self) -> &FlowTable {
        &self.table
    }

    #[inline(always)]
    pub fn get(&self, id: u32) -> Option<&Slot> {
        self.all.get(id as usize)?.as_ref()
    }

    #[inline(always)]
    pub fn get_mut(&mut self, id: u32) -> Option<&mut Slot> {
        self.all.get_mut(id as usize)?.as_mut()
    }

    #[inline(always)]
    pub fn tcb(&self, id: u32) -> Option<&Tcb> {
        Some(&self.get(id)?.tcb)
    }

    #[inline(always)]
    pub fn tcb_mut(&mut self, id: u32) -> Option<&mut Tcb> {
        Some(&mut self.get_mut(id)?.tcb)
    }

    #[inline(always)]
    pub fn pair_mut(&mut self, first: u32, second: u32) -> Option<(&mut Tcb, &mut Tcb)> {
        let [first, second] = self.all.get_disjoint_mut([first as usize, second as usize]).ok()?;
        Some((&mut first.as_mut()?.tcb, &mut second.as_mut()?.tcb))
    }

    #[inline]
    pub fn has(&self, id: u32, flags: TcbFlags) -> bool {
        self.tcb(id).is_some_and(|tcb| tcb.has(flags))
    }

    /// Returns the TCB and relay state of connection `id` if it is a relay leg.
    #[inline]
    pub fn leg(&mut self, id: u32) -> Option<(&mut Tcb, &mut Relay)> {
        let Slot { tcb, service } = self.get_mut(id)?;
        if let ServiceState::Relay(relay) = service { Some((tcb, relay)) } else { None }
    }

    #[inline]
    pub fn relay(&self, id: u32) -> Option<&Relay> {
        if let ServiceState::Relay(relay) = &self.get(id)?.service { Some(relay) } else { None }
    }

    /// Returns the pool and backend indices of a relay, given its two legs in either order.
    #[inline(always)]
    pub fn backend_of(&self, leg: u32, other: u32) -> Option<(usize, u16)> {
        let backend_leg = |id| self.relay(id).filter(|relay| relay.is_attached(Side::Backend));
        let to_backend = backend_leg(leg).or_else(|| backend_leg(other))?;
        Some((to_backend.pool()?, to_backend.own_backend))
    }

    /// Returns the connection that holds the mode, journal and mirror for a leg: its client, or else the leg itself.
    pub fn owner_of(&self, id: u32) -> u32 {
        let leg = self.relay(id).filter(|relay| relay.is_attached(Side::Backend));
        leg.and_then(Relay::other).unwrap_or(id)
    }

    pub fn pool_of(&self, id: u32) -> Option<usize> {
        self.relay(id)?.pool()
    }

    /// Lets the progress of a relay's other leg count for a leg whose idle timer may be due. A client that waits for a
    /// backend is not idle, and has the timeouts of the queue and the connection attempts instead.
    pub fn share_progress(&mut self, id: u32, now: Instant) {
        let other = self.relay(id).and_then(Relay::other);
        let is_connecting = other.is_some_and(|other| !self.has(other, TcbFlags::ACCEPTED));
        if let Some((leg, relay)) = self.leg(id)
            && leg.deadlines.liveness <= now
            && leg.state.can_send()
            && !leg.has(TcbFlags::CLOSING)
            && (is_connecting
                || relay.phase == Phase::Queued
                || relay.phase == Phase::Pausing && relay.mode == Mode::Plain)
        {
            leg.deadlines.liveness = now.plus_us(1_000_000);
        }
        if let Some((leg, other)) = other.and_then(|other| self.pair_mut(id, other))
            && leg.deadlines.liveness <= now
        {
            leg.progress_at = leg.progress_at.max(other.progress_at);
        }
    }

    /// Makes the idle timeout of either leg the reason why a relay ends, however its peers respond.
    pub fn record_idle(&mut self, id: u32) {
        let client = self.owner_of(id);
        self.tcb_mut(client).into_iter().for_each(|tcb| tcb.set(TcbFlags::IDLE));
        self.set_end_reason(client, EndReason::Limit);
    }

    /// Records the close reason for the client leg of a relay.
    pub fn set_end_reason(&mut self, client: u32, reason: EndReason) {
        if let Some((_, relay)) = self.leg(client)
            && !relay.is_attached(Side::Backend)
        {
            relay.end_reason = relay.end_reason.or(reason);
        }
    }

    /// Iterates over all connections in slot ID order.
    pub fn live(&self) -> impl Iterator<Item = (u32, &Tcb)> {
        self.live_from(0)
    }

    pub fn live_from(&self, first: u32) -> impl Iterator<Item = (u32, &Tcb)> {
        let slots = self.all.get(first as usize..).unwrap_or_default();
        (first..).zip(slots).filter_map(|(id, slot)| Some((id, &slot.as_ref()?.tcb)))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Slot> {
        self.all.iter_mut().flatten()
    }

    #[inline]
    pub fn has_flow(&self, id: u32, flow: &Flow) -> bool {
        self.tcb(id).is_some_and(|tcb| tcb.flow == *flow)
    }

    #[inline(always)]
    pub fn matches_common_case(&self, id: u32, segment: &Plain<'_>) -> bool {
        self.get(id).is_some_and(|slot| segment.is_of(&slot.tcb.flow))
    }

    #[inline(always)]
    pub fn find(&self, segment: &Segment<'_>) -> Option<u32> {
        self.table.find(segment.hash, &segment.flow, |id| self.has_flow(id, &segment.flow))
    }

    pub fn find_flow(&self, flow: &Flow) -> Option<u32> {
        self.table.find(flow_hash(flow), flow, |id| self.has_flow(id, flow))
    }

    /// Inserts a connection and returns its slot ID. The caller must have checked `max_connections`.
    #[inline(always)]
    pub fn insert(&mut self, tcb: Tcb, service: ServiceState) -> u32 {
        let id = self.vacant.pop().unwrap_or_else(|| self.grow());
        let inserted = self.table.insert(flow_hash(&tcb.flow), &tcb.flow, id);
        assert!(inserted.is_ok(), "the flow table has capacity for every slot");
        // Indexing first lets the compiler build the slot in place.
        let slot = &mut self.all[id as usize];
        *slot = Some(Slot { tcb, service });
        id
    }

    /// Appends an empty slot and returns its ID. The slot is not added to the vacant list.
    #[inline]
    pub fn grow(&mut self) -> u32 {
        self.all.push(None);
        self.all.len() as u32 - 1
    }

    #[inline]
    pub fn remove(&mut self, id: u32) {
        let Some(Slot { tcb, .. }) = &self.all[id as usize] else { return };
        self.table.remove(flow_hash(&tcb.flow), &tcb.flow, id);
        self.all[id as usize] = None;
        self.vacant.push(id);
    }

    pub fn save_vacant(&self, out: &mut Writer<'_>) {
        out.ids(&self.vacant);
    }

    pub fn restore_vacant(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        self.vacant.extend(input.ids(self.all.len())?);
        if self.vacant.iter().any(|&id| self.get(id).is_some()) {
            return Err(input.invalid("vacant slot", self.vacant.len() as u64));
        }
        Ok(())
    }

    /// Saves the service states that the base format stores [without their cache](ServiceState::without_cache).
    pub fn save_caches(&self, out: &mut Writer<'_>) {
        for (id, slot) in (0..).zip(&self.all) {
            if let Some(slot) = slot.as_ref().filter(|it| it.service.without_cache().is_some()) {
                out.u32(id);
                slot.service.save(out);
            }
        }
    }

    pub fn restore_caches(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        while input.remaining() > 0 {
            let id = input.u32("cache slot")?;
            let full = ServiceState::restore(input, |_, _, _| false)?;
            let slot =
                self.get_mut(id).filter(|it| full.without_cache().as_ref() == Some(&it.service));
            slot.ok_or_else(|| input.invalid("cache slot", id.into()))?.service = full;
        }
        Ok(())
    }

    pub fn save_windows(&self, out: &mut Writer<'_>) {
        for (id, leg) in self.live().filter(|(_, leg)| leg.sizing != WindowSizing::OFF) {
            out.u32(id);
            leg.sizing.save(out);
        }
    }

    pub fn restore_windows(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        let what = "leg with an automatic window";
        while input.remaining() > 0 {
            let id = input.u32(what)?;
            let (leg, _) = self.leg(id).ok_or_else(|| input.invalid(what, id.into()))?;
            leg.sizing = WindowSizing::restore(input)?;
        }
        Ok(())
    }

    pub fn save_offers(&self, out: &mut Writer<'_>) {
        for (id, leg) in self.live().filter(|(_, leg)| leg.has(TcbFlags::BINDABLE)) {
            out.u32(id);
            out.u64((leg.flags & TcbFlags::OFFER).bits());
        }
    }

    pub fn restore_offers(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        while input.remaining() > 0 {
            let id = input.u32("offering leg")?;
            let (leg, _) = self.leg(id).ok_or_else(|| input.invalid("offering leg", id.into()))?;
            leg.set(TcbFlags::from_bits_truncate(input.u64("offer")?) & TcbFlags::OFFER);
        }
        Ok(())
    }

    /// Returns the backend legs that have outlived their clients.
    pub fn draining(&self) -> impl Iterator<Item = (u32, &Relay)> {
        let legs = (0..self.all.len() as u32).filter_map(|id| Some((id, self.relay(id)?)));
        legs.filter(|(_, relay)| relay.is_draining)
    }

    pub fn check(&self, config: &Settings) -> Result<(), &'static str> {
        ensure(self.all.len() <= config.max_connections as usize, "number of slots")?;
        let live = self.live().count();
        let empty = self.vacant.iter().all(|&id| self.get(id).is_none());
        ensure(empty && self.vacant.len() + live == self.all.len(), "vacant slot list")?;
        ensure(self.table.len() == live, "flow table")
    }

    /// Returns whether `ids` contains every connection with `flag` exactly once, and no other connection.
    pub fn is_list_of<'a>(&self, flag: TcbFlags, ids: impl IntoIterator<Item = &'a u32>) -> bool {
        let mut expected: Vec<_> =
            (0..self.all.len() as u32).map(|id| self.has(id, flag)).collect();
        let take = |&id: &u32| expected.get_mut(id as usize).is_some_and(std::mem::take);
        ids.into_iter().all(take) && !expected.contains(&true)
    }

    /// Looks up and prefetches the connections of a batch of segments, so that the cache misses overlap.
    pub fn prefetch<const N: usize>(&self, segments: &[Segment<'_>]) -> [Option<u32>; N] {
        let (mut ids, mut touched) = ([None; N], 0);
        for (id, segment) in ids.iter_mut().zip(segments) {
            let known = (segment.slot_hint as usize) < self.all().len();
            *id = if known { Some(segment.slot_hint) } else { self.find(segment) };
            if let Some(slot) = id.and_then(|id| self.get(id)) {
                touched ^= slot.tcb.touch();
            }
        }
        std::hint::black_box(touched);
        ids
    }

    /// Repeats a lookup whose result was missing or stale.
    #[cold]
    pub fn find_again(&self, segment: &Segment<'_>) -> Option<u32> {
        self.find(segment)
    }
}
