//! Handles queries about a worker's state, from the admin thread and from tests that drive the poll loop directly.

mod backends;
mod capture;
mod clients;
mod forwarded;
mod scan;

use crossbeam::channel::Sender;
use engine::shard::{ConnectionId, ConnectionInfo, Shard};
use replication::Tail;

use crate::counters::Counters;
use crate::io::{Io, Ports};
use crate::mailbox::earliest;
use crate::nic::Nic;
use crate::query::{
    CONNECTIONS_PER_CHUNK, ConnectionsChunk, LatencySummary, ListCursor, ListedConnection, Query,
    RemovedSummary, ServiceSummary, SessionSummary, ShardSummary, Summary, TrafficSample,
    Unanswered,
};
use crate::replica::shards::{Shards, Slot};
use crate::replica::{Fault, apply_log};

use super::Group;

/// A summary of shards that are too large for one iteration.
pub(super) struct PartialSummary {
    reply_to: Sender<Summary>,
    shards: Vec<ShardSummary>,
}

impl<N: Nic> Group<N> {
    /// Responds to all pending queries. A response is dropped if the requester is no longer waiting.
    pub(crate) fn handle_queries(&mut self, now_us: u64, io: &mut Io<N>) {
        if let Some(partial) = self.partial_summary.take() {
            self.continue_summary(partial, now_us, io);
        }

        while self.partial_summary.is_none()
            && let Ok(query) = self.queries.try_recv()
        {
            match query {
                Query::Summary(reply_to) => {
                    let partial = PartialSummary { reply_to, shards: Vec::new() };
                    self.continue_summary(partial, now_us, io);
                }
                Query::Connections(index, reply_to) => {
                    drop(reply_to.try_send(self.connections(index, now_us)));
                }
                Query::Clients(cursor, reply_to) => {
                    drop(
                        reply_to
                            .try_send(clients::chunk(&self.replica.stepper.shards.slots, cursor)),
                    );
                }
                Query::Backends(cursor, reply_to) => {
                    let vips = &io.ports.lan.local.vips;
                    drop(reply_to.try_send(backends::chunk(
                        &self.replica.stepper.shards.slots,
                        vips,
                        cursor,
                    )));
                }
                Query::Traffic(reply_to) => drop(reply_to.try_send(self.traffic(io))),
                Query::Sticky(request, cursor, reply_to) => {
                    drop(
                        reply_to.try_send(self.replica.sticky_chunk(now_us, &request, cursor, io)),
                    );
                }
                Query::NodeAddresses(addresses, reply_to) => {
                    self.replica.ledger.set_node_addresses(&addresses);
                    let _gone = reply_to.try_send(());
                }
                Query::Latency(reply_to) => {
                    let latency = io.recorder.latency().clone();
                    let untimed_packets = io.counters.offloaded;
                    drop(reply_to.try_send(LatencySummary {
                        worker: io.index,
                        latency,
                        untimed_packets,
                    }))
                }
                Query::Backend(command, reply_to) => {
                    let accepted = self.replica.queue_command(command);
                    let _gone = reply_to.try_send(accepted);
                }
                Query::Candidate((pool, backend), address, reply_to) => {
                    let checks = &self.replica.stepper.config.checks;
                    checks.set_candidate(pool, backend, address);
                    let _gone = reply_to.try_send(checks.candidate_result(pool, backend, address));
                }
                Query::RemovedBackend(command, reply_to) => {
                    let accepted = self.replica.queue_for_removed(&command);
                    let _gone = reply_to.try_send(accepted);
                }
                Query::ClearStaleness(backend, reply_to) => {
                    let _gone =
                        reply_to.try_send(self.replica.clear_staleness(now_us, backend, io));
                }
                Query::Choose(backend, reply_to) => {
                    let _gone = reply_to.try_send(self.replica.choose_backend(backend));
                }
                Query::Settings(settings, reply_to) => {
                    self.replica.stepper.shards.known.add(settings);
                    let _gone = reply_to.try_send(());
                }
                Query::Misfit(new, reply_to) => {
                    let misfit =
                        self.shards().find_map(|shard| shard.misfit(&new.config, &new.content));
                    let _gone = reply_to.try_send(misfit);
                }
                Query::Capture(mut tap, reply_to) => {
                    if let Some(tap) = &mut tap {
                        tap.now_ns = io.recorder.began_ns();
                        // The capture would miss the packets that the fast path forwards.
                        if let Some(cache) = &io.node.flow_cache {
                            cache.end_lease();
                        }
                    }
                    let previous = std::mem::replace(&mut io.ports.lan.tap, tap);
                    let _gone = reply_to.try_send(previous);
                }
                Query::ShowToCapture(cursor, reply_to) => {
                    let slots = &self.replica.stepper.shards.slots;
                    let tap = io.ports.lan.tap.as_deref();
                    let _gone = reply_to
                        .try_send(tap.and_then(|tap| capture::show_chunk(slots, cursor, tap)));
                }
                Query::Disconnect(batch, reply_to) => {
                    let _gone = reply_to.try_send(self.replica.disconnect(now_us, &batch, io));
                }
                Query::PeerAddresses(addresses, reply_to) => {
                    io.ports.set_peers(&addresses);
                    let _gone = reply_to.try_send(());
                }
                Query::PeersSeen(reply_to) => {
                    let ports = std::iter::once(&io.ports.lan).chain(&io.ports.links);
                    let _gone = reply_to.try_send(ports.map(|port| port.peers_seen_us).collect());
                }
                Query::Keys(keys, reply_to) => {
                    self.replica.stepper.log.change_keys(keys);
                    let _gone = reply_to.try_send(());
                }
            }
        }
    }

    fn traffic(&self, io: &mut Io<N>) -> TrafficSample {
        let syns = io.syns.take();
        let accepting = syns.iter().filter(|syn| syn.is_reply).map(|syn| syn.flow.remote);
        self.monitor.findings.record_clients(&accepting.collect());

        let pools = self.shards().take(1).flat_map(|shard| shard.pools().backends());
        TrafficSample { syns, backends: pools.map(Iterator::collect).collect() }
    }

    /// Adds the next shards to a summary, and sends it if it is complete.
    fn continue_summary(&mut self, partial: PartialSummary, now_us: u64, io: &Io<N>) {
        let PartialSummary { reply_to, mut shards } = partial;
        let slots = &self.replica.stepper.shards.slots;

        // A reload or a change of roles may have outdated the earlier parts.
        let pairs = shards.iter().zip(slots);
        let current = pairs.take_while(|(summary, slot)| {
            (summary.index, summary.settings) == (slot.index, slot.settings)
        });
        shards.truncate(current.count());

        let next = self.replica.stepper.next_shards(shards.len());
        shards.extend(slots[next].iter().map(shard_summary));
        if shards.len() < slots.len() {
            self.partial_summary = Some(PartialSummary { reply_to, shards });
        } else {
            drop(reply_to.try_send(self.summary(shards, now_us, io)));
        }
    }

    fn summary(&self, shards: Vec<ShardSummary>, now_us: u64, io: &Io<N>) -> Summary {
        let channels = &self.replica.stepper.log.channels;
        let sessions = channels.iter().map(|channel| SessionSummary {
            peer: channel.peer,
            channel: channel.number,
            counters: *channel.session.counters(),
        });
        let sessions_open = channels.iter().filter(|channel| channel.session.is_open()).count();
        let unconfirmed = channels.iter().map(|channel| channel.session.unconfirmed_since_us());
        let (logged, committed) = self.replica.stepper.log.logged_and_committed();

        let conflict = self.replica.stepper.ownership.conflict.as_ref();
        let conflicting_host = conflict.and_then(|conflict| conflict.conflicting_host(now_us));

        let Ports { lan, links, .. } = &io.ports;
        let mut counters = io.counters;
        counters.include_offloaded();
        for port in [lan].into_iter().chain(links) {
            port.add_drops(&mut counters);
        }

        // A worker's groups share its counters and events, so only the first group reports them.
        let group = self.replica.stepper.ownership.group;
        let counters = if group == 0 { counters } else { Counters::default() };
        let events_lost = if group == 0 { io.events.lost() } else { 0 };

        Summary {
            worker: io.index,
            group,
            directive: self.replica.directive,
            settings: self.replica.stepper.shards.known.current,
            serving: self.replica.stepper.ownership.serves(),
            counters,
            gate_len: self.replica.stepper.log.gate.len(),
            gate: *self.replica.stepper.log.gate.counters(),
            sessions: sessions.collect(),
            sessions_open,
            unconfirmed_since_us: unconfirmed.fold(None, earliest),
            logged: logged.0,
            committed: committed.0,
            shards,
            neighbors: io.ports.lan.neighbors.known(),
            transfer_pause_ns: self.replica.stepper.log.transfer_pause_ns,
            events_lost,
            conflict: conflicting_host,
            findings: self.monitor.findings(now_us, &self.replica).collect(),
            unanswered: self.unanswered(now_us),
            shortages: self.overload.shortages(now_us),
        }
    }

    fn unanswered(&self, now_us: u64) -> Vec<Unanswered> {
        let shards = &self.replica.stepper.shards;
        let mut all = Vec::new();
        for slot in shards.slots.iter().filter(|_| self.replica.stepper.ownership.serves()) {
            let now = shards.time_of(slot, now_us, true);
            let latest = [slot.shard.pools().unanswered_transparent(), slot.tracker.unanswered];
            for (flow, at) in latest.into_iter().flatten() {
                let age_us = now.since_us(at);
                all.push(Unanswered { client: flow.local.addr, backend: flow.remote, age_us });
            }
        }
        all
    }

    /// Lists the connections at `cursor`. Each shard's forwarded connections follow its other ones.
    fn connections(&self, cursor: ListCursor, now_us: u64) -> ConnectionsChunk {
        let serves = self.replica.stepper.ownership.serves();
        let Some(slot) = self.replica.stepper.shards.slots.get(cursor.shard) else {
            return forwarded::chunk(&self.replica, cursor, now_us, 0, false);
        };

        // A shard's clock does not advance while the shard is idle.
        let lag_us =
            self.replica.stepper.shards.time_of(slot, now_us, serves).since_us(slot.shard.now());
        if cursor.forwarded {
            return forwarded::chunk(&self.replica, cursor, now_us, lag_us, serves);
        }

        let mut connections = Vec::new();
        let mut scanned = 0;
        let mut next = cursor;
        for connection in slot.shard.connections().list(cursor.from).take(CONNECTIONS_PER_CHUNK) {
            scanned += 1;
            next.from = connection.id + 1;
            // A connection to a backend is listed as part of its client's entry.
            if !slot.shard.connections().is_backend_leg(ConnectionId(connection.id)) {
                connections.push((slot.index, listed_connection(&slot.shard, connection, lag_us)));
            }
        }

        if scanned < CONNECTIONS_PER_CHUNK {
            next = match slot.shard.forwarded().is_empty() {
                true => ListCursor { shard: cursor.shard + 1, ..ListCursor::default() },
                false => ListCursor { from: 0, forwarded: true, ..cursor },
            };
        }
        let next = Some(next).filter(|next| next.shard < self.replica.stepper.shards.slots.len());
        ConnectionsChunk { connections, forwarded: Vec::new(), next }
    }
}

fn shard_summary<F>(slot: &Slot<F>) -> ShardSummary {
    let shard = &slot.shard;
    let pool_indices = || (0..).zip(shard.pools().counts()).map(|(index, _)| index);
    ShardSummary {
        index: slot.index,
        digest: shard.digest(),
        settings: slot.settings,
        now_us: shard.now().as_micros(),
        counters: shard.stats().clone(),
        memory: shard.memory(),
        late_bound: shard.forwarded().late_bound_count(),
        services: services(slot),
        pools: shard
            .pools()
            .counts()
            .zip(shard.pools().backends().map(Iterator::collect))
            .collect(),
        replay_causes: pool_indices()
            .map(|pool| shard.pools().replay_causes(pool).collect())
            .collect(),
        writers: pool_indices().map(|pool| shard.pools().writer_of(pool)).collect(),
        standbys: pool_indices()
            .map(|pool| {
                (shard.pools().standby_counts(pool), shard.pools().staleness(pool).collect())
            })
            .collect(),
        removed: removed_backends(shard),
        tls: *shard.tls().counts(),
        handshakes_in_progress: shard.tls().handshakes_in_progress(),
    }
}

fn removed_backends(shard: &Shard) -> Vec<RemovedSummary> {
    shard
        .pools()
        .removed_backends()
        .filter(|(removed, connections)| *connections > 0 || removed.is_direct)
        .map(|(removed, connections)| RemovedSummary {
            pool: removed.pool_name.into(),
            config: removed.config.clone(),
            connections,
        })
        .collect()
}

fn pool_name(shard: &Shard, (pool, _): (u16, u16)) -> Option<String> {
    Some(shard.pools().settings().get(usize::from(pool))?.name.clone())
}

fn removed_name(shard: &Shard, indices: (u16, u16)) -> Option<String> {
    Some(shard.pools().removed_backend(indices)?.config.name.clone())
}

fn services<F>(slot: &Slot<F>) -> Vec<ServiceSummary> {
    let services = slot.shard.usage_by_service().enumerate();
    let summary = services.map(|(index, (usage, blocks))| {
        let (mut guard, cookies) = slot.guard.of_service(index);
        guard.refused.add(&usage.refused);
        let (connections, half_open) = (usage.connections, usage.half_open);
        ServiceSummary { connections, half_open, blocks, cookies, guard }
    });
    summary.collect()
}

/// Describes a client's connection. `lag_us` is the time by which the shard's clock is behind.
fn listed_connection(shard: &Shard, client: ConnectionInfo, lag_us: u64) -> ListedConnection {
    let id = ConnectionId(client.id);
    let adjust_for_lag = |info: ConnectionInfo| ConnectionInfo {
        age_us: info.age_us + lag_us,
        idle_us: info.idle_us + lag_us,
        ..info
    };

    let backend_index = shard.connections().backend_indices(id);
    let standby = shard.connections().standby_of(id);
    let standby_index = backend_index.map(|(pool, _)| pool).zip(standby);
    ListedConnection {
        open: shard.open_client(&client.flow),
        client: adjust_for_lag(client),
        pool: backend_index.and_then(|indices| pool_name(shard, indices)),
        original_client: shard.connections().client_behind(id),
        backend: shard.connections().backend_leg(id).map(adjust_for_lag),
        backend_index,
        removed_backend: backend_index.and_then(|indices| removed_name(shard, indices)),
        coverage: shard.connections().coverage(id),
        replay_cause: shard.connections().replay_cause(id),
        protection: shard.connections().protection(id),
        standby,
        standby_leg: shard.connections().standby_leg(id).map(adjust_for_lag),
        removed_standby: standby_index.and_then(|indices| removed_name(shard, indices)),
        tls: shard.tls().details(id).cloned(),
    }
}

impl<N: Nic> Group<N> {
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.replica.stepper.shards.slots.iter().map(|slot| &slot.shard)
    }

    /// Returns the number of received log bytes that have not been applied yet.
    #[must_use]
    pub fn pending_log_bytes(&self) -> usize {
        self.replica.stepper.log.channels.iter().map(|channel| channel.log.len()).sum()
    }

    #[must_use]
    pub fn flood_buffer_len(&self) -> usize {
        self.replica.flood.buffer.len()
    }

    /// Returns copies of the shards with the entire received log applied, as after an immediate takeover, or `None` if
    /// the log cannot be applied. This is slow.
    #[must_use]
    pub fn preview_takeover(&self) -> Option<Vec<Shard>> {
        let mut copies: Shards<N::Frame> = Shards::empty(self.replica.stepper.config.shard.shards);
        copies.known = self.replica.stepper.shards.known.clone();
        for slot in &self.replica.stepper.shards.slots {
            let (config, content) = slot.shard.current_settings();
            let mut bytes = Vec::new();
            slot.shard.save(&mut bytes);
            let copy = Shard::restore(config.clone(), content, &bytes).ok()?;
            copies.insert(copy, &config);
        }
        self.apply_to(&mut copies).ok()?;
        Some(copies.slots.into_iter().map(|slot| slot.shard).collect())
    }

    fn apply_to(&self, copies: &mut Shards<N::Frame>) -> Result<(), Fault> {
        let mut counters = Counters::default();
        for channel in
            self.replica.stepper.log.channels.iter().filter(|channel| channel.exchange.is_none())
        {
            let (mut log, mut tail) = (channel.log.clone(), Tail::disabled());
            apply_log(&mut log, &mut tail, copies, u64::MAX, &mut counters)?;
        }
        Ok(())
    }
}
