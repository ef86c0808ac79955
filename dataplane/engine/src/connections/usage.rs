//! Per-service and per-source usage accounting and limit checks. Usage is derived entirely from the connections, so all
//! nodes agree on it without replicating it.

use super::lists::List;
use super::slots::{Slot, Slots};
use crate::addr::Addr;
use crate::forwarded::ForwardTable;
use crate::renumbering::match_services;
use crate::retired::Files;
use crate::settings::Settings;
use crate::snapshot::{Reader, SnapshotError, Writer, ensure};
use crate::sources::SourceCounts;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{State, isn};

/// See [`Usage::exceeds_table_share`].
const USED_PER_FREE_ENTRY: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The service has reached its connection limit.
    Connections,
    /// The service has exceeded its connection rate limit.
    Rate,
    /// The service has reached its buffer limit.
    Memory,
    /// The source has reached its connection limit.
    SourceConnections,
    /// The source has exceeded its connection rate limit.
    SourceRate,
    /// The shard has no free connection slots, or only those that the service must leave to others.
    Full,
}

impl Refusal {
    /// All variants, in discriminant order.
    pub const ALL: [Refusal; 6] = [
        Refusal::Connections,
        Refusal::Rate,
        Refusal::Memory,
        Refusal::SourceConnections,
        Refusal::SourceRate,
        Refusal::Full,
    ];

    /// Returns the name of this reason as shown in listings.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Refusal::Connections => "connections",
            Refusal::Rate => "rate",
            Refusal::Memory => "memory",
            Refusal::SourceConnections => "source_connections",
            Refusal::SourceRate => "source_rate",
            Refusal::Full => "full",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refusals(pub(crate) [u64; Refusal::ALL.len()]);

impl Refusals {
    pub fn count(&mut self, refusal: Refusal) {
        self.0[refusal as usize] += 1;
    }

    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        Refusal::ALL.iter().map(|&refusal| (refusal.name(), self.0[refusal as usize]))
    }

    pub fn add(&mut self, other: &Refusals) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum += count);
    }
}

/// The resources that one service uses in a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceUse {
    /// Number of connections, excluding those in TIME-WAIT.
    pub connections: u32,
    /// Number of half-open connections, included in `connections`.
    pub half_open: u32,
    /// Number of forwarded connections included in `half_open`. Their backends are waiting for the client.
    pub(crate) forwarded_half_open: u32,
    /// Connections refused by the shard itself.
    pub refused: Refusals,
    pub(crate) half_open_list: List,
}

impl ServiceUse {
    /// Returns the number of half-open connections that terminate in this shard, excluding forwarded ones.
    pub(crate) fn terminated_half_open(&self) -> u32 {
        self.half_open - self.forwarded_half_open
    }
}

/// The handshakes that a service's limits have ended since the last reload. These counts are not
/// part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evictions {
    /// TCP handshakes that made room for a newer one.
    pub backlog: u64,
    /// TLS handshakes that made room for a newer one, and SYNs that found the queue of handshakes full.
    pub tls_overload: u64,
}

/// Usage accounting for all services and sources.
#[derive(Debug)]
pub(crate) struct Usage {
    /// Connections in TIME-WAIT, oldest first.
    time_waits: List,
    services: Vec<ServiceUse>,
    /// Indexed like `services`.
    pub evictions: Vec<Evictions>,
    /// Connection counts per source. `None` unless a per-source connection limit is configured.
    sources: Option<SourceCounts>,
}

impl Usage {
    /// Creates empty usage tables, sized for the shard's own connections plus `forwarded` forwarded connections.
    pub fn new(config: &Settings, forwarded: usize) -> Usage {
        let connections = config.max_connections as usize + forwarded;
        let limited = config.sources.max_connections.is_some();
        Usage {
            time_waits: List::default(),
            services: vec![ServiceUse::default(); config.services.len()],
            evictions: vec![Evictions::default(); config.services.len()],
            sources: limited.then(|| SourceCounts::with_capacity(connections)),
        }
    }

    /// Starts counting a client connection against the limits.
    pub fn count(&mut self, config: &Settings, tcb: &mut Tcb) {
        tcb.set(TcbFlags::COUNTED);
        self.add_connection(config, tcb.service, tcb.source(), false);
    }

    /// Stops counting a connection against the limits. Does nothing if it was not counted.
    pub fn uncount(&mut self, config: &Settings, tcb: &mut Tcb) {
        if tcb.has(TcbFlags::COUNTED) {
            tcb.clear(TcbFlags::COUNTED);
            self.remove_connection(config, tcb.service, tcb.source(), false);
        }
    }

    /// Counts a connection against its source, and against its service if the service still exists.
    #[inline(always)]
    pub fn add_connection(
        &mut self,
        config: &Settings,
        service: u16,
        source: Option<Addr>,
        forwarded_half_open: bool,
    ) {
        if let Some(service) = self.services.get_mut(usize::from(service)) {
            service.connections += 1;
            service.half_open += u32::from(forwarded_half_open);
            service.forwarded_half_open += u32::from(forwarded_half_open);
        }
        self.add_source(config, source);
    }

    #[inline(always)]
    pub fn add_source(&mut self, config: &Settings, source: Option<Addr>) {
        if let Some((sources, source)) = self.sources.as_mut().zip(source) {
            sources.add(source_id(config, source));
        }
    }

    #[inline(always)]
    pub fn remove_source(&mut self, config: &Settings, source: Option<Addr>) {
        if let Some((sources, source)) = self.sources.as_mut().zip(source) {
            sources.remove(source_id(config, source));
        }
    }

    #[inline(always)]
    pub fn remove_connection(
        &mut self,
        config: &Settings,
        service: u16,
        source: Option<Addr>,
        forwarded_half_open: bool,
    ) {
        if forwarded_half_open {
            self.establish_forwarded(service);
        }
        if let Some(service) = self.services.get_mut(usize::from(service)) {
            service.connections -= 1;
        }
        self.remove_source(config, source);
    }

    /// Records that a forwarded connection is no longer half-open.
    pub fn establish_forwarded(&mut self, service: u16) {
        if let Some(service) = self.services.get_mut(usize::from(service)) {
            service.half_open -= 1;
            service.forwarded_half_open -= 1;
        }
    }

    #[inline]
    pub fn services(&self) -> &[ServiceUse] {
        &self.services
    }

    #[inline]
    pub fn time_waits(&self) -> List {
        self.time_waits
    }

    /// Returns the ID and the number of connections of each source, if sources are limited.
    pub fn sources(&self) -> impl Iterator<Item = (u64, u32)> {
        self.sources.iter().flat_map(SourceCounts::iter)
    }

    pub fn memory_bytes(&self) -> usize {
        self.sources.as_ref().map_or(0, SourceCounts::memory_bytes)
    }

    pub fn count_refusal(&mut self, service: u16, refusal: Refusal) {
        self.services[usize::from(service)].refused.count(refusal);
    }

    /// Checks the service's connection limit. Connections of its retired versions count toward the limit.
    #[inline]
    pub fn service_refusal(
        &self,
        config: &Settings,
        files: &Files,
        service: u16,
    ) -> Option<Refusal> {
        let max = config.services[usize::from(service)].limits.max_connections?;
        (self.connections_of(files, service) >= max).then_some(Refusal::Connections)
    }

    /// Returns the connections of a service and of its retired versions.
    #[inline]
    fn connections_of(&self, files: &Files, service: u16) -> u32 {
        let all = files.predecessors(service).chain([service.into()]);
        all.map(|index| self.services[index].connections).sum()
    }

    /// Returns whether a service must leave a table's `free` entries to the other services. A service that fills the
    /// table stops at 97 %, and the next one at 97 % of the rest.
    #[inline]
    pub fn exceeds_table_share(
        &self,
        files: &Files,
        service: u16,
        entries_per_client: usize,
        free: usize,
    ) -> bool {
        let used = self.connections_of(files, service) as usize * entries_per_client;
        used > USED_PER_FREE_ENTRY * free && self.services.len() > 1
    }

    /// Checks the connection limit of a source.
    #[inline]
    pub fn source_refusal(&self, config: &Settings, source: Option<Addr>) -> Option<Refusal> {
        let (sources, max) = (self.sources.as_ref()?, config.sources.max_connections?);
        (sources.count(source_id(config, source?)) >= max).then_some(Refusal::SourceConnections)
    }

    /// Moves a connection to the end of the TIME-WAIT list and stops counting it against any limit.
    #[inline]
    pub fn list_time_wait(&mut self, config: &Settings, slots: &mut Slots, id: u32) {
        self.unlist_time_wait(slots, id);
        let Some(tcb) = slots.tcb_mut(id) else { return };
        tcb.set(TcbFlags::IN_TIME_WAIT_LIST);
        self.uncount(config, tcb);
        self.time_waits.append(slots, id);
    }

    #[inline]
    pub fn unlist_time_wait(&mut self, slots: &mut Slots, id: u32) {
        let Some(tcb) = slots.tcb_mut(id).filter(|tcb| tcb.has(TcbFlags::IN_TIME_WAIT_LIST)) else {
            return;
        };
        tcb.clear(TcbFlags::IN_TIME_WAIT_LIST);
        self.time_waits.unlink(slots, id);
    }

    #[inline]
    pub fn list_half_open(&mut self, slots: &mut Slots, id: u32) {
        let Some(tcb) = slots.tcb_mut(id) else { return };
        tcb.set(TcbFlags::HALF_OPEN);
        let service = &mut self.services[usize::from(tcb.service)];
        service.half_open += 1;
        service.half_open_list.append(slots, id);
    }

    #[inline]
    pub fn unlist_half_open(&mut self, slots: &mut Slots, id: u32) {
        let Some(tcb) = slots.tcb_mut(id).filter(|tcb| tcb.has(TcbFlags::HALF_OPEN)) else {
            return;
        };
        tcb.clear(TcbFlags::HALF_OPEN);
        let service = &mut self.services[usize::from(tcb.service)];
        service.half_open -= 1;
        service.half_open_list.unlink(slots, id);
    }

    fn half_open(&self, slots: &Slots) -> Vec<u32> {
        self.services.iter().flat_map(|service| service.half_open_list.ids(slots)).collect()
    }

    /// Recomputes usage from all slots after a reload has renumbered the services.
    pub fn reload(
        &mut self,
        old: &Settings,
        config: &Settings,
        forwarded: usize,
        slots: &mut Slots,
    ) {
        let before = std::mem::replace(self, Usage::new(config, forwarded));
        self.time_waits = before.time_waits;
        for (new, index) in self.services.iter_mut().zip(match_services(config, old)) {
            if let Some(index) = index {
                new.refused = before.services[usize::from(index)].refused;
            }
        }
        for Slot { tcb, .. } in slots.iter_mut().filter(|slot| slot.tcb.has(TcbFlags::COUNTED)) {
            self.count(config, tcb);
        }
        before.half_open(slots).into_iter().for_each(|id| self.list_half_open(slots, id));
    }

    pub fn save(&self, slots: &Slots, out: &mut Writer<'_>) {
        self.time_waits.save(slots, out);
        for service in &self.services {
            service.half_open_list.save(slots, out);
            service.refused.0.iter().for_each(|&count| out.u64(count));
        }
    }

    pub fn restore(
        &mut self,
        config: &Settings,
        slots: &mut Slots,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        for id in input.ids(slots.all().len())? {
            slots.get(id).ok_or_else(|| input.invalid("connection in TIME-WAIT", id.into()))?;
            self.list_time_wait(config, slots, id);
        }
        for index in 0..self.services.len() {
            for id in input.ids(slots.all().len())? {
                let own = slots.tcb(id).is_some_and(|tcb| usize::from(tcb.service) == index);
                if !own || slots.has(id, TcbFlags::IN_TIME_WAIT_LIST) {
                    return Err(input.invalid("half-open connection", id.into()));
                }
                self.list_half_open(slots, id);
            }
            for refusal in Refusal::ALL {
                self.services[index].refused.0[refusal as usize] = input.total(refusal.name())?;
            }
        }
        Ok(())
    }

    pub fn check(&self, slots: &Slots) -> Result<(), &'static str> {
        let listed: Vec<u32> = self.time_waits.ids(slots).collect();
        let is_finished = |tcb: &Tcb| matches!(tcb.state, State::TimeWait | State::Closed);
        let all_finished = listed.iter().all(|&id| slots.tcb(id).is_some_and(is_finished));
        ensure(
            all_finished && slots.is_list_of(TcbFlags::IN_TIME_WAIT_LIST, &listed),
            "TIME-WAIT list",
        )?;
        let half_open = self.half_open(slots);
        ensure(slots.is_list_of(TcbFlags::HALF_OPEN, &half_open), "half-open connection lists")
    }

    /// Checks that each service's usage counters match its connections.
    pub fn check_counts(
        &self,
        slots: &Slots,
        files: &Files,
        forwarded: &ForwardTable,
    ) -> Result<(), &'static str> {
        #[derive(Clone, Default)]
        struct Found {
            terminated: u32,
            counted: u32,
            half_open: u32,
            forwarded_half_open: u32,
        }

        // One pass serves all services, of which there may be hundreds.
        let mut by_service = vec![Found::default(); self.services.len()];
        for (_, tcb) in slots.live() {
            let found = by_service.get_mut(usize::from(tcb.service)).ok_or("service index")?;
            found.terminated += 1;
            found.counted += u32::from(tcb.has(TcbFlags::COUNTED));
            found.half_open += u32::from(tcb.has(TcbFlags::HALF_OPEN));
        }
        for connection in forwarded.open() {
            if let Some(found) = by_service.get_mut(usize::from(connection.service)) {
                found.counted += 1;
                found.forwarded_half_open += u32::from(connection.half_open);
            }
        }

        for (index, (service, found)) in self.services.iter().zip(by_service).enumerate() {
            let listed = service.half_open_list.ids(slots).count() as u32;
            if service.terminated_half_open() != listed
                || listed != found.half_open
                || service.connections != found.counted
                || service.forwarded_half_open != found.forwarded_half_open
            {
                return Err("service connection count");
            }
            let retired = files.retired(index as u16);
            if retired.is_some_and(|retired| retired.connections != found.terminated) {
                return Err("retired service connection count");
            }
        }
        Ok(())
    }
}

pub(crate) fn source_id(config: &Settings, client: Addr) -> u64 {
    isn::source_id(&config.isn_key, config.sources.source_of(client))
}
