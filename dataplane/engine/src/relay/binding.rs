//! The relay's part of [late binding](crate::forwarded).
//!
//! The bytes that a client sends before its backend has accepted it are not acknowledged, so the
//! client remains responsible for them, and there is never a relay to drain. They are sent once,
//! and the client's retransmission makes up for any loss.

use crate::connections::connections;
use crate::counters::Stats;
use crate::egress::Egress;
use crate::forwarded::{Binding, Handover};
use crate::relay::RelayContext;
use crate::seq::SeqNumber;
use crate::service::relay::{Mode, Phase};
use crate::settings::{PoolSettings, ProxyHeader, ServiceKind};
use crate::tcp::rack::timestamp;
use crate::tcp::tcb::{Tcb, TcbFlags, advertised_mss};
use crate::tcp::timers::NEVER;
use crate::tcp::{State, context, cookie, offer, transmit};
use crate::time::Instant;
use crate::wire::offsets::Offsets;
use crate::wire::tcp::Flags;
use crate::work;

/// How long an ACK waits for a backend. Common TCP stacks time out after 200 ms at the earliest.
const MAX_WITHHOLD_US: u64 = 150_000;
/// A backend's window must be this many units of the client's scale, or rounding could close it.
const MIN_WINDOW_UNITS: u32 = 4;
/// Both endpoints must agree on these.
const END_TO_END: TcbFlags = TcbFlags::SACK.union(TcbFlags::TIMESTAMPS).union(TcbFlags::ECN);

/// The reason why a client of a forwarding pool remains relayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    Addresses,
    Acknowledged,
    Options,
    SegmentSize,
    Window,
    Capacity,
}

impl Obstacle {
    fn count(self, counters: &mut Stats) {
        *match self {
            Obstacle::Addresses => &mut counters.unbound_addresses,
            Obstacle::Acknowledged => &mut counters.unbound_acknowledged,
            Obstacle::Options => &mut counters.unbound_options,
            Obstacle::SegmentSize => &mut counters.unbound_mss,
            Obstacle::Window => &mut counters.unbound_window,
            Obstacle::Capacity => &mut counters.unbound_capacity,
        } += 1;
    }
}

/// Returns the sequence number of the first byte that the client's backend must get.
fn first_byte(client: &Tcb) -> SeqNumber {
    client.rcv_nxt - client.recv.len() as u32
}

/// Returns whether a client would still retransmit everything that its backend must get.
fn is_responsible(client: &Tcb) -> bool {
    client.state == State::Established
        && client.last_ack.le(first_byte(client))
        && !client.has(TcbFlags::URGENT | TcbFlags::CLOSING)
}

fn offsets_between(client: &Tcb, backend: &Tcb, now: Instant) -> Offsets {
    let clock = |from: &Tcb, to: &Tcb| timestamp(now, to.ts_offset).wrapping_sub(from.ts_recent);
    let queue_end = backend.snd_nxt + backend.send.len() as u32;

    // A SYN cookie is older than its connection.
    let handshake_us = now.since_us(client.opened_at) + 2 * cookie::LIFETIME_US;
    Offsets {
        seq: [
            queue_end.0.wrapping_sub(first_byte(client).0),
            client.snd_nxt.0.wrapping_sub(backend.rcv_nxt.0),
        ],
        clock: [clock(client, backend), clock(backend, client)],
        last_clock: [client.ts_recent, backend.ts_recent],
        handshake_ms: (handshake_us / 1000) as u32,
        sender_scale: [client.snd_scale, backend.snd_scale],
        receiver_scale: [backend.rcv_scale, client.rcv_scale],
    }
}

impl RelayContext<'_> {
    /// Prepares a new backend leg for late binding, if its pool forwards.
    pub(super) fn offer(
        &mut self,
        client: u32,
        leg: u32,
        pool: &PoolSettings,
        header: ProxyHeader,
    ) {
        if pool.forwards()
            && self.mode(client) == Mode::Plain
            && let Some((client, leg)) = self.slots.pair_mut(client, leg)
            && !client.has(TcbFlags::TLS)
        {
            offer::make(leg, client, header);
        }
    }

    /// Delays the ACK of a client that has no backend yet, if it may be bound late. A client that
    /// is waiting for that ACK gets it after the delay, and is then relayed.
    #[inline(never)]
    pub(super) fn withhold_ack(&mut self, id: u32) {
        let is_due = |client: &&Tcb| client.has(TcbFlags::ACK_NOW) || client.deadlines.ack != NEVER;
        let holds_bytes = self.slots.tcb(id).filter(is_due).is_some_and(|client| {
            !client.recv.is_empty() && is_responsible(client) && !client.has(TcbFlags::TLS)
        });
        if !holds_bytes || !self.may_be_forwarded(id) {
            return;
        }
        let Some((client, relay)) = self.slots.leg(id) else { return };

        // With Nagle's algorithm, the rest of the first message may be waiting for this ACK.
        let is_reading = relay.phase == Phase::Reading;
        let delay_us = if is_reading { self.config.tcp.delayed_ack_us } else { MAX_WITHHOLD_US };
        let until = client.progress_at.plus_us(delay_us);
        if self.now < until {
            client.clear(TcbFlags::ACK_NOW | TcbFlags::DSACK);
            client.pending_dup_acks = 0;
            client.deadlines.ack = until;
        }
    }

    /// Returns whether a client's pool forwards, or one of those that its first bytes may select.
    fn may_be_forwarded(&self, client: u32) -> bool {
        if let Some(pool) = self.pool_settings(client) {
            return pool.forwards();
        }

        let service = self.routing_service(client).map(|index| &self.config.services[index]);
        service.is_some_and(|service| {
            let ServiceKind::Relay { pool } = service.kind else { return false };
            let routed = service.clients.routes.iter().map(|route| route.pool);
            [pool]
                .into_iter()
                .chain(routed)
                .any(|pool| self.config.pools[usize::from(pool)].forwards())
        })
    }

    /// Decides on a leg that has made an offer. If it can be bound, completes its handshake, sends
    /// the client's bytes, and returns what the forwarded connection needs.
    pub fn hand_over<E: Egress>(
        &mut self,
        leg: u32,
        has_entry: bool,
        egress: &mut E,
        budget: &mut u32,
    ) -> Option<Handover> {
        let (backend, relay) =
            self.slots.leg(leg).filter(|(tcb, _)| tcb.state != State::SynSent)?;
        let header = offer::take(backend)?;
        let is_fresh = backend.state == State::Established && backend.bytes_in == 0;
        let id = relay.other().filter(|_| is_fresh)?;
        let index = relay.own_backend;
        // After a reload, the pool may relay, and a restored shard may have no table at all.
        let pool = relay.pool().filter(|&pool| self.config.pools[pool].forwards())?;

        let packets = if has_entry { *budget } else { 0 };
        if let Some(obstacle) = self.obstacle(self.slots.tcb(id)?, leg, pool, packets) {
            obstacle.count(&mut self.shared.counters);
            let client = self.slots.tcb_mut(id).filter(|client| client.deadlines.ack != NEVER)?;
            client.ack_now();
            self.enqueue(id);
            return None;
        }

        self.note_connected(leg);
        let client = self.slots.tcb(id)?;
        let backend = self.slots.tcb(leg)?;
        let handover = Handover {
            legs: [id, leg],
            flows: [client.flow, backend.flow],
            service: client.service,
            pool: pool as u16,
            index,
            attempt: self.slots.relay(id)?.attempt,
            header,
            opened_at: client.opened_at,
            setup: *self.details.setup(id),
            acked: [client.snd_nxt, first_byte(client)],
            sent: client.rcv_nxt,
            binding: Binding {
                original: *self.clients.proxied(id).unwrap_or(&client.flow),
                offsets: offsets_between(client, backend, self.now),
                first_window: (backend.snd_wnd >> client.rcv_scale) as u16,
            },
        };
        self.send_held_bytes(id, leg, egress, budget);
        Some(handover)
    }

    fn obstacle(&self, client: &Tcb, leg: u32, pool: usize, packets: u32) -> Option<Obstacle> {
        let backend = self.slots.tcb(leg)?;
        let len = (backend.send.len() + client.recv.len() as u64) as u32;
        let is_translatable = !self.config.pools[pool].is_direct()
            && client.flow.local.addr.is_same_version(&backend.flow.local.addr);
        let service = &self.config.services[usize::from(client.service)];

        if !is_translatable {
            Some(Obstacle::Addresses)
        } else if !is_responsible(client) || !client.assembler.is_empty() {
            // Bytes behind a gap would be dropped, although a SACK block may have reported them.
            Some(Obstacle::Acknowledged)
        } else if client.flags & END_TO_END != backend.flags & END_TO_END {
            Some(Obstacle::Options)
        } else if backend.negotiated_mss() < advertised_mss(&client.flow, self.config, service) {
            Some(Obstacle::SegmentSize)
        } else if backend.snd_wnd < len.max(MIN_WINDOW_UNITS << client.rcv_scale) {
            Some(Obstacle::Window)
        } else {
            (packets < len.div_ceil(backend.mss.into()) + 2).then_some(Obstacle::Capacity)
        }
    }

    /// Sends the backend its PROXY header and the client's bytes, or else a bare ACK. The client's
    /// congestion window has already admitted those bytes.
    fn send_held_bytes<E: Egress>(&mut self, id: u32, leg: u32, egress: &mut E, budget: &mut u32) {
        let mut context = context!(self);
        let Some((client, backend)) = self.slots.pair_mut(id, leg) else { return };
        context.charge_to(client);

        // No ACK from the backend will cover a PROXY header that nothing follows.
        if client.recv.is_empty() && client.last_ack != client.rcv_nxt {
            *budget -= 1;
            transmit::segment(client, &mut context, egress, client.snd_nxt, Flags::ACK, 0, 0);
        }

        // From now on, the client receives what the backend sends.
        let window = client.snd_wnd >> backend.rcv_scale << backend.rcv_scale;
        backend.rcv_limit = window;
        backend.rcv_adv = backend.rcv_nxt + window;

        backend.send.take_blocks(&mut context.shared.buffers, &mut client.recv, u64::MAX);
        let mut offset = 0;
        loop {
            let unsent = backend.send.len() - offset;
            let len = unsent.min(backend.mss.into()) as u16;
            let is_last = len > 0 && u64::from(len) == unsent;
            let flags = if is_last { Flags::ACK | Flags::PSH } else { Flags::ACK };

            *budget -= 1;
            let seq = backend.snd_nxt;
            let sent = transmit::segment(backend, &mut context, egress, seq, flags, offset, len);
            backend.snd_nxt += u32::from(sent);
            offset += u64::from(sent);
            if offset == backend.send.len() || *budget == 0 {
                return;
            }
        }
    }

    /// Removes the legs of a relay that has been handed over. They log no end, and keep the backend's count.
    pub fn dissolve(&mut self, legs: [u32; 2]) {
        self.release_proxied(legs[0]);
        connections!(self).uncount(legs[0]);

        for id in legs {
            if let Some((_, relay)) = self.slots.leg(id) {
                relay.detach();
            }
            self.shared.work.charge(work::CONNECTION + self.scheduler.cancel_cost(self.slots, id));
            self.evict(id);
        }
    }
}
