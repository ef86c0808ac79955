//! The parts of a port that differ if it has [further networks](crate::networks).

use std::sync::Arc;

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::wire;

use super::Port;
use crate::counters::Counters;
use crate::io::steer::destination_of;
use crate::networks::{GatewayProbes, Multiplexer, NetworkProbes, Topology};
use crate::nic::{BURST, Nic};

impl<N: Nic> Port<N> {
    /// Connects the further networks of the port's topology, if there are any.
    pub fn attach_networks(&mut self, further: Vec<N>, runs_probes: bool) {
        if runs_probes && self.net.router.is_none() {
            self.gateway_probes = GatewayProbes::new(&self.net, &self.local.vips);
        }

        let Some(topology) = &self.net.topology else { return };
        if topology.networks().len() == 1 {
            return;
        }

        self.multiplexer = Some(Box::new(Multiplexer::new(Arc::clone(topology), further)));
        self.network_probes = runs_probes.then(|| NetworkProbes::new(topology, &self.local.vips));
    }

    /// Returns the next hop of `packet` toward `destination`. A reply leaves on the network of its
    /// source address, wherever its destination is.
    #[inline]
    pub(super) fn next_hop_of(&self, packet: &[u8], destination: Addr) -> Addr {
        let on_network_of_source = |topology: &Topology| {
            let network = topology.network_of_local(wire::source(packet)?)?;
            topology.next_hop_in(network, destination)
        };
        let hop = self.net.topology.as_deref().and_then(on_network_of_source);
        hop.unwrap_or_else(|| self.net.next_hop(destination))
    }

    /// Returns whether a received packet is from a host of another network. Its frame then has the
    /// MAC address of a router, or of an impostor.
    #[inline]
    pub(super) fn has_crossed_networks(&self, packet: &[u8]) -> bool {
        let crosses = |topology: &Topology| {
            let network = topology.network_of_local(destination_of(packet)?)?;
            Some(topology.locate(wire::source(packet)?) != network)
        };
        self.net.topology.as_deref().and_then(crosses).unwrap_or(false)
    }

    /// Lets the received frames that are passed on to `peer` stay on their network.
    pub fn prepare_passing(&mut self, peer: Addr) {
        let mac = self.hop_mac(self.net.next_hop(peer));
        if let Some(multiplexer) = &mut self.multiplexer {
            multiplexer.peer = mac;
        }
    }

    pub fn nics(&mut self) -> impl Iterator<Item = &mut N> {
        let further = self.multiplexer.iter_mut().flat_map(|multiplexer| &mut multiplexer.further);
        [&mut self.nic].into_iter().chain(further)
    }

    pub fn add_drops(&self, counters: &mut Counters) {
        self.nic.add_drops(counters);
        if let Some(multiplexer) = &self.multiplexer {
            multiplexer.add_drops(counters);
        }
    }

    /// Receives a burst. Returns whether that has drained the receive queues.
    #[inline(always)]
    pub fn receive(
        &mut self,
        now_us: u64,
        into: &mut ArrayVec<N::Frame, BURST>,
        counters: &mut Counters,
    ) -> bool {
        if let Some(multiplexer) = &mut self.multiplexer {
            let tap = self.tap.as_deref_mut();
            return multiplexer.receive(now_us, &mut self.nic, into, tap, counters);
        }

        self.nic.receive(into);
        !into.is_full()
    }

    #[inline]
    pub fn probe_networks(&mut self, now_us: u64, probes_lan: bool, counters: &mut Counters) {
        if !probes_lan && let Some((gateway, is_unicast)) = self.gateway_probes.next_probe(now_us) {
            self.solicit(gateway, is_unicast, counters);
        }

        let Some(probes) = &mut self.network_probes else { return };
        let Some(round) = probes.next_round(now_us, probes_lan) else { return };

        for target in round.targets {
            self.solicit(target, round.is_unicast, counters);
        }
    }
}

#[inline(always)]
pub(super) fn transmit<N: Nic>(
    nic: &mut N,
    multiplexer: Option<&mut Multiplexer<N>>,
    frames: &mut ArrayVec<N::Frame, BURST>,
) {
    match multiplexer {
        Some(multiplexer) => multiplexer.transmit(nic, frames),
        None => nic.transmit(frames),
    }
}
