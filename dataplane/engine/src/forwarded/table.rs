//! The table of a shard's forwarded connections, indexed by ID and by the client-side and backend-side flows.

use super::queued::QueuedClients;
use super::{Account, Binding, Forwarded, NewlyBound, Origin, REMOVED};
use crate::addr::{Addr, Endpoint, Flow};
use crate::buffer::Slab;
use crate::connection_log::Setup;
use crate::connections::{Refusal, Usage};
use crate::hash::flow_hash;
use crate::pool::Pool;
use crate::renumbering::PoolMap;
use crate::retired::Files;
use crate::service::relay::EndReason;
use crate::settings::Settings;
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::table::FlowTable;
use crate::tcp::isn;
use crate::time::Instant;

/// The most segments that a worker passes to one step.
const STEP_SEGMENTS: usize = 64;

#[derive(Debug)]
pub(crate) struct ForwardTable {
    connections: Vec<Option<Forwarded>>,
    /// The statistics of each connection, by ID.
    accounts: Vec<Account>,
    /// A stack of the IDs of vacant entries.
    vacant: Vec<u32>,
    capacity: usize,
    /// Maps the client-side flow to `2 * id` and the backend-side flow to `2 * id + 1`.
    flows: FlowTable,
    bindings: Slab<Binding>,
    pub queued: QueuedClients,
    /// The legs that have made an offer and have received a segment. It is empty between steps.
    pub responded: Vec<u32>,
    /// The connections that the last step with segments has bound. No step reads this, and snapshots omit it.
    pub newly_bound: Vec<NewlyBound>,
}

impl ForwardTable {
    /// Creates the table. Allocates memory only if at least one pool uses forwarding.
    pub fn new(config: &Settings) -> ForwardTable {
        let capacity = if config.forwards() { config.max_connections as usize } else { 0 };
        ForwardTable::with_capacity(config, capacity)
    }

    pub fn with_capacity(config: &Settings, capacity: usize) -> ForwardTable {
        ForwardTable {
            connections: Vec::with_capacity(capacity),
            accounts: Vec::with_capacity(capacity),
            vacant: Vec::with_capacity(capacity),
            capacity,
            flows: FlowTable::with_capacity(2 * capacity, isn::table_secret(&config.isn_key)),
            bindings: Slab::new(capacity as u32),
            queued: QueuedClients::default(),
            responded: Vec::with_capacity(STEP_SEGMENTS),
            newly_bound: Vec::with_capacity(STEP_SEGMENTS),
        }
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns whether a command has terminated a connection.
    pub fn is_aborted(&self, id: u32) -> bool {
        self.get(id).is_some_and(|entry| entry.closed)
            && matches!(
                self.account(id).sum.reason,
                EndReason::BackendDisabled | EndReason::Disconnected
            )
    }

    pub fn memory_bytes(&self) -> usize {
        let entry_bytes = size_of::<Option<Forwarded>>() + size_of::<Account>() + size_of::<u32>();
        let entries_bytes = self.capacity * entry_bytes + self.bindings.memory_bytes();
        if self.capacity > 0 { entries_bytes + self.flows.memory_bytes() } else { 0 }
    }

    /// Returns all entries that have ever been used, including vacant ones.
    #[inline(always)]
    pub fn all(&self) -> &[Option<Forwarded>] {
        &self.connections
    }

    #[inline(always)]
    pub fn flows(&self) -> &FlowTable {
        &self.flows
    }

    #[inline]
    pub fn count(&self) -> usize {
        self.connections.len() - self.vacant.len()
    }

    pub(crate) fn account(&self, id: u32) -> Account {
        self.accounts.get(id as usize).copied().unwrap_or_default()
    }

    pub(crate) fn account_mut(&mut self, id: u32) -> &mut Account {
        &mut self.accounts[id as usize]
    }

    #[inline(always)]
    pub fn get(&self, id: u32) -> Option<&Forwarded> {
        self.all().get(id as usize)?.as_ref()
    }

    /// Returns the limit that a new forwarded connection would exceed, if any.
    pub fn refusal(
        &self,
        config: &Settings,
        files: &Files,
        usage: &Usage,
        service: u16,
        client: Addr,
    ) -> Option<Refusal> {
        usage
            .service_refusal(config, files, service)
            .or_else(|| usage.source_refusal(config, Some(client)))
            .or_else(|| (!self.has_room_for(files, usage, service)).then_some(Refusal::Full))
    }

    #[inline]
    pub fn has_room_for(&self, files: &Files, usage: &Usage, service: u16) -> bool {
        let free = self.vacant.len() + self.capacity.saturating_sub(self.connections.len());
        free > 0 && !usage.exceeds_table_share(files, service, 1, free)
    }

    #[inline(always)]
    pub fn binding(&self, connection: &Forwarded) -> Option<&Binding> {
        connection.is_late_bound().then(|| self.bindings.get(connection.binding))
    }

    pub fn late_bound_count(&self) -> u32 {
        self.bindings.used()
    }

    /// Stores the binding of a connection that is about to be inserted, and returns its position.
    pub fn store_binding(&mut self, binding: Binding) -> u32 {
        self.bindings.insert(binding).expect("every entry has room for a binding")
    }

    /// Returns the flow that a connection's PROXY header has named, or else its own.
    #[inline]
    pub fn original<'a>(&'a self, connection: &'a Forwarded) -> &'a Flow {
        self.binding(connection).map_or(&connection.client, |binding| &binding.original)
    }

    /// Returns the client behind a connection's proxy, if it has one.
    pub fn client_behind(&self, connection: &Forwarded) -> Option<Endpoint> {
        let original = self.original(connection);
        (*original != connection.client).then_some(original.remote)
    }

    pub fn open(&self) -> impl Iterator<Item = &Forwarded> {
        self.connections.iter().flatten().filter(|connection| !connection.closed)
    }

    /// Returns a connection for modification. The caller must not change its flows.
    pub fn get_mut(&mut self, id: u32) -> Option<&mut Forwarded> {
        self.connections.get_mut(id as usize)?.as_mut()
    }

    pub(crate) fn find(&self, hash: u32, flow: &Flow) -> Option<Origin> {
        if self.flows.is_empty() {
            return None;
        }
        self.flows.find(hash, flow, |entry| self.flow(entry) == Some(flow)).map(origin)
    }

    /// Returns the flow that a flow table entry refers to.
    #[inline(always)]
    pub fn flow(&self, entry: u32) -> Option<&Flow> {
        let connection = self.connections.get(entry as usize / 2)?.as_ref()?;
        Some(if entry.is_multiple_of(2) { &connection.client } else { &connection.backend })
    }

    /// Returns the ID that the next connection will get.
    #[inline]
    pub fn next_id(&self) -> u32 {
        self.vacant.last().copied().unwrap_or(self.connections.len() as u32)
    }

    /// Inserts a connection and returns its ID, or `None` if the table is full.
    pub fn insert(&mut self, connection: Forwarded, now: Instant) -> Option<u32> {
        let id = match self.vacant.pop() {
            Some(id) => id,
            None if self.connections.len() == self.capacity => return None,
            None => {
                self.connections.push(None);
                self.accounts.push(Account::default());
                self.connections.len() as u32 - 1
            }
        };
        self.accounts[id as usize] =
            Account { opened_us: now.as_micros(), active_at: now, ..Account::default() };
        self.put(id, connection);
        Some(id)
    }

    fn put(&mut self, id: u32, connection: Forwarded) {
        self.connections[id as usize] = Some(connection);
        for (entry, flow) in connection.flow_entries(id) {
            let inserted = self.flows.insert(flow_hash(&flow), &flow, entry);
            assert!(
                inserted.is_ok(),
                "the flow table must have capacity for both flows of every connection"
            );
        }
    }

    fn take(&mut self, id: u32) -> Option<Forwarded> {
        let connection = self.connections.get_mut(id as usize)?.take()?;
        for (entry, flow) in connection.flow_entries(id) {
            self.flows.remove(flow_hash(&flow), &flow, entry);
        }
        Some(connection)
    }

    /// Like [`replace`](Self::replace), for a connection whose flows are unchanged.
    pub fn update(&mut self, id: u32, connection: Forwarded) {
        self.connections[id as usize] = Some(connection);
    }

    pub fn replace(&mut self, id: u32, connection: Forwarded) {
        self.take(id);
        self.put(id, connection);
    }

    pub fn remove(&mut self, id: u32) {
        let Some(connection) = self.take(id) else { return };
        self.vacant.push(id);
        if connection.is_late_bound() {
            self.bindings.remove(connection.binding);
        }
    }

    /// Updates each connection's service index after a reload. Allocates the table if forwarding was just enabled.
    pub fn reload(&mut self, services: &[Option<u16>], new: &Settings) {
        if self.capacity == 0 {
            *self = ForwardTable::new(new);
        }
        self.queued.clear();
        for connection in self.connections.iter_mut().flatten() {
            let service = services.get(usize::from(connection.service));
            connection.service = service.copied().flatten().unwrap_or(REMOVED);
        }
    }

    /// Counts all open connections against their limits.
    pub fn add_to_usage(&self, usage: &mut Usage, config: &Settings) {
        for connection in self.open() {
            usage.add_connection(
                config,
                connection.service,
                Some(self.original(connection).remote.addr),
                connection.half_open,
            );
        }
    }

    /// Updates each connection's pool and backend indices, and adds it to its backend's connection count.
    pub fn renumber_backends(&mut self, old_to_new: &PoolMap, pools: &mut [Pool]) {
        for connection in self.connections.iter_mut().flatten() {
            let pool = old_to_new.get(connection.pool.into());
            let renumber = |backend| pool.and_then(|pool| pool.backend(backend)).unwrap_or(REMOVED);
            connection.attempt.first = renumber(connection.attempt.first);
            connection.index = renumber(connection.index);
            connection.pool =
                pool.and_then(|pool| u16::try_from(pool.index).ok()).unwrap_or(REMOVED);
            if let Some(counts) = pool.and_then(|pool| pools[pool.index].backend(connection.index))
            {
                counts.connections += u32::from(!connection.closed);
            }
        }
    }

    pub fn save_entry(&self, id: u32, out: &mut Writer<'_>) {
        out.bool(self.get(id).is_some());
        if let Some(connection) = self.get(id) {
            connection.save(self.binding(connection), out);
        }
    }

    pub fn save_vacant(&self, out: &mut Writer<'_>) {
        out.ids(&self.vacant);
    }

    pub fn save_account(&self, id: u32, out: &mut Writer<'_>) {
        if self.get(id).is_some() {
            self.account(id).save(out);
        }
    }

    pub fn save_setups(&self, out: &mut Writer<'_>) {
        let all = (0..).zip(self.accounts.iter().map(|account| account.setup));
        Setup::save_all(all.filter(|(id, _)| self.get(*id).is_some()), out);
    }

    pub fn restore_setups(&mut self, section: &[u8]) -> Result<(), SnapshotError> {
        Setup::restore_all(section, |id, setup| {
            self.get(id)?;
            self.accounts.get_mut(id as usize).map(|account| account.setup = setup)
        })
    }

    /// Saves the IDs of the connections that have a flag.
    pub fn save_flagged(&self, has_flag: impl Fn(&Forwarded) -> bool, out: &mut Writer<'_>) {
        for (id, connection) in (0..).zip(&self.connections) {
            if connection.as_ref().is_some_and(&has_flag) {
                out.u32(id);
            }
        }
    }

    pub fn restore_flagged(
        &mut self,
        set_flag: impl Fn(&mut Forwarded),
        section: &[u8],
    ) -> Result<(), SnapshotError> {
        let what = "flagged forwarded connection";
        let mut input = Reader::new(section);
        while input.remaining() > 0 {
            let id = input.u32(what)?;
            set_flag(self.get_mut(id).ok_or_else(|| input.invalid(what, id.into()))?);
        }
        Ok(())
    }

    /// Saves the IDs of the connections whose [`Account`] stores another reason instead of theirs.
    pub fn save_disconnected(&self, out: &mut Writer<'_>) {
        for (id, account) in (0..).zip(&self.accounts) {
            if account.sum.reason == EndReason::Disconnected && self.get(id).is_some() {
                out.u32(id);
            }
        }
    }

    pub fn restore_disconnected(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        let what = "disconnected forwarded connection";
        while input.remaining() > 0 {
            let id = input.u32(what)?;
            if !self.is_aborted(id) {
                return Err(input.invalid(what, id.into()));
            }
            self.account_mut(id).sum.reason = EndReason::Disconnected;
        }
        Ok(())
    }

    /// Returns the number of entries that follow.
    pub fn restore_count(&self, input: &mut Reader<'_>) -> Result<usize, SnapshotError> {
        let count = input.u32("number of forwarded connections")? as usize;
        if count > self.capacity {
            return Err(SnapshotError::Capacity { what: "forwarded connections" });
        }
        Ok(count)
    }

    /// Restores the next entry, and adds it to `usage`.
    pub fn restore_entry(
        &mut self,
        config: &Settings,
        usage: &mut Usage,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        let id = self.connections.len() as u32;
        self.connections.push(None);
        if !input.bool("forwarded connection")? {
            return Ok(());
        }

        let (mut connection, binding) = Forwarded::restore(input)?;
        let in_use = |flow| self.find(flow_hash(flow), flow).is_some();
        let is_valid = connection.is_valid(config) && !(connection.direct && binding.is_some());
        if in_use(&connection.client) || in_use(&connection.backend) || !is_valid {
            return Err(input.invalid("forwarded connection", id.into()));
        }

        if let Some(binding) = binding {
            connection.binding = self.store_binding(binding);
        }
        self.put(id, connection);
        if !connection.closed {
            let client = Some(self.original(&connection).remote.addr);
            usage.add_connection(config, connection.service, client, connection.half_open);
        }
        Ok(())
    }

    pub fn restore_vacant(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        self.vacant.extend(input.ids(self.connections.len())?);
        let empty = self.vacant.iter().all(|&id| self.connections[id as usize].is_none());
        if !empty || self.count() != self.connections.iter().flatten().count() {
            return Err(input.invalid("forwarded connection free list", self.vacant.len() as u64));
        }
        Ok(())
    }

    /// Restores the statistics of the next entry.
    pub fn restore_account(
        &mut self,
        now: Instant,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        let connection = self.get(self.accounts.len() as u32);
        let account = connection.map(|_| Account::restore(input, now)).transpose()?;
        self.accounts.push(account.unwrap_or_default());
        Ok(())
    }
}

#[inline(always)]
pub(crate) fn origin(entry: u32) -> Origin {
    Origin { id: entry / 2, from_backend: entry % 2 == 1 }
}
