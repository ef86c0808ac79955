//! Chooses the source address and port of a backend connection.
//!
//! The port makes the backend's replies hash to the client's shard, which therefore owns both legs.
//! The SYN waits in the gate like any other packet, or else a new primary could reuse its port.

use crate::addr::{Addr, Endpoint, Flow};
use crate::connections::connections;
use crate::hash::{flow_hash, halves_of, port_for};
use crate::relay::RelayContext;
use crate::seq::SeqNumber;
use crate::tcp::State;
use crate::tcp::tcb::TcbFlags;
use crate::work;

/// Number of consecutive source ports to try. If none is free, the same number of scattered ports is tried before
/// moving on to the next source address.
const SEQUENTIAL_PORTS: u32 = 64;
/// Time after which a new connection's timestamps are guaranteed to be newer than those of the previous connection on
/// the same flow. Includes a margin for segments still in flight.
const TIME_WAIT_REUSE_US: u64 = 10_000;
/// The lowest source port.
const FIRST_PORT: u16 = 1024;

/// Returns a golden-ratio stride through `ports` ports, which spreads successive choices evenly.
pub(crate) fn port_stride(ports: u32) -> u32 {
    ports * 618 / 1000
}

impl RelayContext<'_> {
    /// Opens a connection to a backend from a source port whose return traffic hashes to this shard.
    pub(super) fn connect_from(&mut self, client: u32, pool: usize, backend: u16) -> Option<u32> {
        let tcb = self.slots.tcb(client)?;
        let service = tcb.service;
        let mut client_flow = tcb.flow;
        if self.config.pools[pool].is_transparent {
            client_flow.remote.addr = self.original_address(client, client_flow.remote.addr);
        }

        let (flow, above) = self
            .free_flow(&client_flow, pool, backend)
            .filter(|(flow, _)| flow.remote.addr.is_host())?;
        connections!(self).recycle().into_iter().for_each(|oldest| self.evict(oldest));
        let id = connections!(self).open(flow, service)?;
        if let (Some(above), Some((tcb, _))) = (above, self.slots.leg(id)) {
            tcb.raise_isn_above(above);
        }
        Some(id)
    }

    /// Returns an unused flow to a backend that hashes to this shard, and the SND.NXT of any previous connection.
    pub fn free_flow(
        &mut self,
        client: &Flow,
        pool: usize,
        backend: u16,
    ) -> Option<(Flow, Option<SeqNumber>)> {
        let settings = &self.config.pools[pool];
        let vip = client.local;
        let mut remote = self.pools[pool].endpoint(settings, backend.into())?;
        if remote.port == 0 {
            // Use the port that the client connected to.
            remote.port = vip.port;
        }

        if settings.is_transparent && self.may_connect_as(client.remote.addr, remote.addr) {
            return self.free_flow_from(client.remote.addr, remote, pool, backend);
        }

        // With direct server return the backend also has the VIP, so it drops packets from that address.
        let skips_vip = settings.is_direct() || settings.sources_only;
        let mut sources =
            std::iter::once(&vip.addr).chain(&settings.sources).skip(skips_vip.into());
        sources.find_map(|&source| self.free_flow_from(source, remote, pool, backend))
    }

    #[inline(always)]
    fn free_flow_from(
        &mut self,
        source: Addr,
        remote: Endpoint,
        pool: usize,
        backend: u16,
    ) -> Option<(Flow, Option<SeqNumber>)> {
        if !source.is_same_version(&remote.addr) {
            return None;
        }

        if let Some(cycle) = self.config.port_cycle {
            self.pools[pool].next_port(backend, cycle.into(), 0);
        }

        let halves = halves_of(self.index, self.config.shards);
        for tried in 0..(2 * SEQUENTIAL_PORTS).min(halves.count) {
            self.shared.work.charge(16 * work::ENTRY);
            // Long-lived connections that were opened together occupy long ranges of consecutive ports.
            let stride = if tried < SEQUENTIAL_PORTS { 0 } else { port_stride(halves.count) };
            let index = self.pools[pool].next_port(backend, halves.count, stride);
            let local = Endpoint::new(source, port_for(halves.at(index), source, remote));
            if local.port < FIRST_PORT || self.config.service_at(local).is_some() {
                continue;
            }

            let flow = Flow { local, remote };
            if let Ok(above) = self.vacate(&flow) {
                return Some((flow, above));
            }
        }
        None
    }

    /// Ensures that a flow is unused. Evicts a connection in TIME-WAIT if its timestamps are old enough, and returns
    /// the SND.NXT of that connection.
    fn vacate(&mut self, flow: &Flow) -> Result<Option<SeqNumber>, InUse> {
        if self.forwarded.find(flow_hash(flow), flow).is_some() {
            return Err(InUse);
        }
        let Some(id) = self.slots.find_flow(flow) else { return Ok(None) };
        let now = self.now;
        let old = self.slots.leg(id).map(|(tcb, _)| tcb).filter(|tcb| {
            let older = tcb.active_at.plus_us(TIME_WAIT_REUSE_US) <= now;
            tcb.state == State::TimeWait && tcb.has(TcbFlags::TIMESTAMPS) && older
        });
        let above = old.map(|tcb| tcb.snd_nxt).ok_or(InUse)?;
        self.evict(id);
        Ok(Some(above))
    }
}

struct InUse;
