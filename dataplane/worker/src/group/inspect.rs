//! Answers questions about a worker: from the admin thread, and from tests that run the loop themselves.

mod forwarded;

use engine::shard::{ConnectionId, ConnectionInfo, Shard};
use replication::Tail;

use crate::board::earliest;
use crate::control_plane::ControlPlane;
use crate::counters::Counters;
use crate::io::{Io, Ports};
use crate::nic::Nic;
use crate::query::{
    AfterReading, CONNECTIONS_PER_PIECE, ConnectionsPiece, LatencySummary, Listed, Place, Query,
    ServiceSummary, SessionSummary, ShardSummary, Summary,
};
use crate::replica::shards::{Shards, Slot};
use crate::replica::{Fault, apply_log};

use super::Group;

fn services<F>(slot: &Slot<F>) -> Vec<ServiceSummary> {
    let services = slot.shard.services_of_today().enumerate();
    let summary = services.map(|(index, (usage, blocks))| {
        let (mut guard, cookies) = slot.guard.of_service(index);
        guard.refused.add(&usage.refused);
        let (connections, half_open) = (usage.connections, usage.half_open);
        ServiceSummary { connections, half_open, blocks, cookies, guard }
    });
    summary.collect()
}

impl<N: Nic, S: ControlPlane> Group<N, S> {
    /// Answers what was asked. An answer that nobody waits for any more is dropped.
    pub(crate) fn answer_queries(&mut self, now_us: u64, io: &mut Io<N>) {
        while let Ok(query) = self.queries.try_recv() {
            match query {
                Query::Summary(to) => drop(to.try_send(self.summary(now_us, io))),
                Query::Connections(place, to) => {
                    drop(to.try_send(self.connections(place, now_us)));
                }
                Query::Latency(after, to) => {
                    drop(to.try_send(Self::read_latency(after, now_us, io)))
                }
                Query::Server(order, to) => {
                    let taken = self.replica.take_order(order);
                    let _gone = to.try_send(taken);
                }
                Query::Settings(settings, to) => {
                    self.replica.learn_settings(settings);
                    let _gone = to.try_send(());
                }
                Query::Capture(mut tap, to) => {
                    if let Some(tap) = &mut tap {
                        tap.now_ns = io.recorder.began_ns();
                    }
                    let _gone = to.try_send(std::mem::replace(&mut io.ports.lan.tap, tap));
                }
                Query::Keys(keys, to) => {
                    self.replica.log.change_keys(keys);
                    let _gone = to.try_send(());
                }
            }
        }
    }

    fn read_latency(after: AfterReading, now_us: u64, io: &mut Io<N>) -> LatencySummary {
        let (latency, since_us) = (io.recorder.latency().clone(), io.recorder.since_us());
        if after == AfterReading::Reset {
            io.recorder.reset(now_us);
        }
        LatencySummary { worker: io.index, since_us, latency }
    }

    fn summary(&self, now_us: u64, io: &Io<N>) -> Summary {
        let shards = self.replica.shards.slots.iter().map(|slot| ShardSummary {
            index: slot.index,
            digest: slot.shard.digest(),
            settings: slot.settings,
            now_us: slot.shard.now().as_micros(),
            counters: slot.shard.counters().clone(),
            memory: slot.shard.memory(),
            services: services(slot),
            pools: slot.shard.pools().zip(slot.shard.backends().map(Iterator::collect)).collect(),
            replay_causes: (0..)
                .zip(slot.shard.pools())
                .map(|(pool, _)| slot.shard.replay_causes(pool).collect())
                .collect(),
        });
        let sessions = self.replica.log.channels.iter().map(|channel| SessionSummary {
            peer: channel.peer,
            channel: channel.number,
            counters: *channel.session.counters(),
        });
        let open =
            self.replica.log.channels.iter().filter(|channel| channel.session.is_open()).count();
        let since =
            self.replica.log.channels.iter().map(|channel| channel.session.unconfirmed_since_us());
        let rival =
            self.replica.presence.conflict.as_ref().and_then(|conflict| conflict.rival(now_us));
        let Ports { lan, links, .. } = &io.ports;
        let mut counters = io.counters;
        [lan].into_iter().chain(links).for_each(|port| port.nic.add_drops(&mut counters));
        let group = self.replica.presence.group;
        let (counters, events_lost) =
            if group == 0 { (counters, io.events.lost()) } else { Default::default() };
        Summary {
            worker: io.index,
            group,
            directive: self.replica.directive,
            settings: self.replica.shards.known.current,
            serving: self.replica.presence.serves(),
            counters,
            gate_len: self.replica.log.gate.len(),
            gate: *self.replica.log.gate.counters(),
            sessions: sessions.collect(),
            sessions_open: open,
            unconfirmed_since_us: since.fold(None, earliest),
            shards: shards.collect(),
            neighbours: io.ports.lan.neighbours.known(),
            handover_pause_ns: self.replica.transfer_pause_ns,
            events_lost,
            rival,
            findings: self.monitor.findings(now_us).collect(),
        }
    }

    fn connections(&mut self, place: Place, now_us: u64) -> ConnectionsPiece {
        let own_time = self.replica.presence.serves().then(|| self.replica.shards.time(now_us));
        let Some(slot) = self.replica.shards.slots.get(place.shard) else {
            return forwarded::piece(&self.replica, place, now_us, 0, false);
        };
        // A shard's clock stands while it has nothing to do.
        let now = own_time.or_else(|| slot.clock_offset.shard_time(now_us));
        let late_us = now.map_or(0, |now| now.since_us(slot.shard.now()));
        if place.forwarded {
            return forwarded::piece(&self.replica, place, now_us, late_us, own_time.is_some());
        }
        let late = |info: ConnectionInfo| ConnectionInfo {
            age_us: info.age_us + late_us,
            idle_us: info.idle_us + late_us,
            ..info
        };
        let (mut connections, mut looked_at) = (Vec::new(), 0);
        let mut next = place;
        for client in slot.shard.connections(place.from).take(CONNECTIONS_PER_PIECE) {
            looked_at += 1;
            next.from = client.id + 1;
            let id = ConnectionId(client.id);
            if !slot.shard.is_server_leg(id) {
                let server = slot.shard.server_leg(id).map(late);
                let behind = slot.shard.client_behind(id);
                let server_place = slot.shard.server_place(id);
                let client = late(client);
                let (coverage, replay_cause) =
                    (slot.shard.coverage(id), slot.shard.replay_cause(id));
                let listed =
                    Listed { client, behind, server, server_place, coverage, replay_cause };
                connections.push((slot.index, listed));
            }
        }
        if looked_at < CONNECTIONS_PER_PIECE {
            next = match slot.shard.has_forwarded() {
                true => Place { from: 0, forwarded: true, ..place },
                false => Place { shard: place.shard + 1, ..Place::default() },
            };
        }
        let next = Some(next).filter(|next| next.shard < self.replica.shards.slots.len());
        ConnectionsPiece { connections, forwarded: Vec::new(), next }
    }
}

impl<N: Nic, S: ControlPlane> Group<N, S> {
    /// Its shards.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.replica.shards.slots.iter().map(|slot| &slot.shard)
    }

    /// Bytes of received log that wait to be applied.
    #[must_use]
    pub fn pending_log_bytes(&self) -> usize {
        self.replica.log.channels.iter().map(|channel| channel.log.len()).sum()
    }

    /// Frames of clients that it keeps, because another node serves.
    #[must_use]
    pub fn kept_frames(&self) -> usize {
        self.replica.replay_buffer.len()
    }

    /// Copies of its shards as a takeover at this moment would make them: all that was received is
    /// applied. None if the log cannot be followed. Slow.
    #[must_use]
    pub fn foresee(&self) -> Option<Vec<Shard>> {
        let mut copies: Shards<N::Frame> = Shards::none(self.replica.config.shard.shards);
        copies.known = self.replica.shards.known.clone();
        for slot in &self.replica.shards.slots {
            let (config, content) = slot.shard.settings();
            let mut bytes = Vec::new();
            slot.shard.save(&mut bytes);
            let copy = Shard::restore(config.clone(), content, &bytes).ok()?;
            copies.insert(copy, &config, slot.shard.pool_options());
        }
        self.apply_to(&mut copies).ok()?;
        Some(copies.slots.into_iter().map(|slot| slot.shard).collect())
    }

    fn apply_to(&self, copies: &mut Shards<N::Frame>) -> Result<(), Fault> {
        let mut counters = Counters::default();
        for channel in self.replica.log.channels.iter().filter(|channel| channel.exchange.is_none())
        {
            let (mut log, mut tail) = (channel.log.clone(), Tail::none());
            apply_log(&mut log, &mut tail, copies, u64::MAX, &mut counters)?;
        }
        Ok(())
    }
}
