//! Checks late-bound connections, whose endpoints have each made a handshake with a node, and then exchange packets.
//!
//! The sending node only names the two flows of such a connection. The translation between them follows
//! from the handshakes on the wire, and every packet to either endpoint must be a translated packet from the other.
//!
//! The nodes add only the client's first bytes, the PROXY header, the ACK that ends the backend's handshake, an ACK of
//! the client's own PROXY header, probes and RSTs. They never acknowledge a byte that the backend must get.
//!
//! Until a connection is bound, its two flows are subject to the general rules.

mod leg;
mod translation;

use std::collections::BTreeMap;

use super::header::Headers;
use super::raw::{Endpoints, Raw};
use super::segment::{Segment, flags};
use crate::coverage::Coverage;
use crate::host::exchange::RELAY_PORTS;
use crate::plan::is_service_end;
use leg::Leg;
use translation::Translation;

const CLIENT: usize = 0;
const BACKEND: usize = 1;
/// The TTL of a node's own packets. A forwarded packet has a lower one.
const OWN_HOPS: u8 = 64;

/// The local and remote endpoints of a connection's two flows, with the client's first.
pub type Flows = [Endpoints; 2];

/// How a packet that a node sends relates to late binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// The packet does not belong to a late-bound connection.
    Unbound,
    /// The packet is the first that depends on the binding of these flows.
    Binds(Flows),
    Bound,
}

#[derive(Clone, Debug)]
struct Binding {
    flows: Flows,
    /// The translations that explain all packets so far. There are several if a handshake had several SYN-ACKs, or
    /// if a packet differs from its retransmission only in its timestamp.
    translations: Vec<Translation>,
    /// Whether a FIN or RST has been seen in either direction.
    closing: bool,
}

/// All connections that have been, or may still be, bound late.
#[derive(Clone, Debug)]
pub struct LateBound {
    headers: Headers,
    /// The flows, keyed by their local and remote endpoints.
    legs: BTreeMap<Endpoints, Leg>,
    /// The bindings, keyed by the client's flow.
    bindings: BTreeMap<Endpoints, Binding>,
    /// Maps each binding's backend flow to its client's flow.
    clients: BTreeMap<Endpoints, Endpoints>,
}

impl LateBound {
    #[must_use]
    pub fn new(headers: Headers) -> LateBound {
        LateBound {
            headers,
            legs: BTreeMap::new(),
            bindings: BTreeMap::new(),
            clients: BTreeMap::new(),
        }
    }

    fn binding_mut(&mut self, flow: &Endpoints) -> Option<&mut Binding> {
        self.bindings.get_mut(self.clients.get(flow).unwrap_or(flow))
    }

    fn forget(&mut self, flow: &Endpoints) {
        let client = *self.clients.get(flow).unwrap_or(flow);
        if let Some(binding) = self.bindings.remove(&client) {
            self.clients.remove(&binding.flows[BACKEND]);
        }
    }

    /// Records a frame that a node's NIC received.
    pub fn received(&mut self, frame: &[u8]) {
        let Some(packet) = Raw::read(frame) else { return };
        let (remote, local) = packet.endpoints;
        let flow = (local, remote);

        if packet.is_syn() && packet.is_valid && RELAY_PORTS.contains(&local.1) {
            if self.legs.get(&flow).is_none_or(|leg| !leg.is_opened_by(packet.seq())) {
                self.forget(&flow);
                self.legs.insert(flow, Leg::new(packet.seq()));
            }
        } else if let Some(binding) = self.binding_mut(&flow) {
            binding.closing |= packet.has(flags::FIN | flags::RST);
        }
        if let Some(leg) = self.legs.get_mut(&flow) {
            leg.on_received(&packet, frame);
        }
    }

    /// Records a segment that a node's own TCP sends.
    pub fn terminated(&mut self, segment: &Segment) {
        let flow = (segment.source, segment.destination);
        let is_syn = segment.has(flags::SYN) && !segment.has(flags::ACK);
        if is_syn && self.legs.get(&flow).is_none_or(|leg| !leg.is_opened_by(segment.seq)) {
            self.legs.insert(flow, Leg::new(segment.seq));
        }
        if let Some(leg) = self.legs.get_mut(&flow) {
            leg.on_sent(segment);
        }
    }

    /// Checks a frame that a node sends. `paired` has the flows of its connection, if that node has bound it late.
    ///
    /// # Errors
    /// Fails if the frame belongs to a late-bound connection and violates a rule.
    pub fn sent(&mut self, frame: &[u8], paired: Option<Flows>) -> Result<Sent, String> {
        let Some(packet) = Raw::read(frame)
            .filter(|packet| is_service_end(packet.endpoints.0, packet.endpoints.1))
        else {
            return Ok(Sent::Unbound);
        };
        let flow = packet.endpoints;

        let mut sent = Sent::Bound;
        let known = self.binding_mut(&flow).map(|binding| binding.flows);
        if let Some(flows) = paired.filter(|flows| known != Some(*flows)) {
            if self.may_precede_binding(&packet, flows) {
                return Ok(Sent::Unbound);
            }
            self.bind(flows)?;
            sent = Sent::Binds(flows);
        }

        let Some(binding) = self.binding_mut(&flow) else { return Ok(Sent::Unbound) };
        binding.closing |= packet.has(flags::FIN | flags::RST);
        // Once the node has removed a closed connection, a new one may use either flow.
        let is_over = binding.closing && paired.is_none();
        let flows = binding.flows;

        match self.check(&packet, frame, flows) {
            Ok(()) => Ok(sent),
            Err(_) if is_over && (packet.hops() == OWN_HOPS || packet.has(flags::SYN)) => {
                self.forget(&flow);
                Ok(Sent::Unbound)
            }
            Err(error) => {
                let segment = Segment::parse(frame).ok().flatten();
                Err(format!("{error}\n  {}", segment.unwrap_or_default().describe()))
            }
        }
    }

    /// Returns whether a packet may be from an earlier step, which leaves the gate before the binding is confirmed.
    fn may_precede_binding(&self, packet: &Raw<'_>, flows: Flows) -> bool {
        let is_clients_ack = packet.endpoints == flows[CLIENT]
            && packet.hops() == OWN_HOPS
            && !packet.has(flags::RST)
            && self.legs.get(&flows[CLIENT]).is_some_and(|leg| leg.follows_own_syn(packet.seq()));
        packet.has(flags::SYN) || is_clients_ack
    }

    fn bind(&mut self, flows: Flows) -> Result<(), String> {
        for flow in &flows {
            if self.binding_mut(flow).is_some_and(|binding| !binding.closing) {
                return Err("a flow of an open late-bound connection was bound again".to_owned());
            }
            self.forget(flow);
        }

        let [Some(client), Some(backend)] = flows.map(|flow| self.legs.get(&flow)) else {
            return Err("connection was bound late without two handshakes".to_owned());
        };
        let (vip, address) = flows[CLIENT];
        let (consumed, original) = super::header::consumed(&client.first_bytes());
        let header = self.headers.to(flows[BACKEND].1.0, &original.unwrap_or((address, vip)));
        let translations = Translation::between([client, backend], consumed, &header)?;

        self.clients.insert(flows[BACKEND], flows[CLIENT]);
        self.bindings.insert(flows[CLIENT], Binding { flows, translations, closing: false });
        Ok(())
    }

    /// Keeps the translations that explain a packet, and fails if none does.
    fn check(&mut self, packet: &Raw<'_>, frame: &[u8], flows: Flows) -> Result<(), String> {
        let to = usize::from(packet.endpoints == flows[BACKEND]);
        let legs = flows.map(|flow| &self.legs[&flow]);
        let binding = self.bindings.get_mut(&flows[CLIENT]).expect("the flows should be bound");

        if !packet.is_valid {
            let error = "a valid packet of a late-bound connection became corrupt";
            return legs[1 - to].has_corrupt(packet).then_some(()).ok_or(error.to_owned());
        }
        let segment = Segment::parse(frame)?.ok_or("not a TCP segment")?;

        let (mut remaining, mut error) = (Vec::new(), "");
        for translation in &binding.translations {
            let explained = match packet.hops() {
                OWN_HOPS => translation.check_own(legs, to, &segment).map(|next| vec![next]),
                _ => translation.check_forwarded(legs, to, packet, &segment),
            };
            match explained {
                Ok(next) => remaining.extend(next),
                Err(reason) => error = reason,
            }
        }
        if remaining.is_empty() {
            return Err(format!("late-bound {}: {error}", ["client", "backend"][to]));
        }

        remaining.sort_unstable();
        remaining.dedup();
        binding.translations = remaining;
        Ok(())
    }
}

/// Counts what a frame of a late-bound connection exercises.
pub(super) fn count(frame: &[u8], coverage: &Coverage) {
    let is_own = Raw::read(frame).is_some_and(|packet| packet.hops() == OWN_HOPS);
    let name = match Segment::parse(frame).ok().flatten() {
        None => "corrupt segment",
        Some(_) if is_own => "segment of the node",
        Some(segment) if !segment.sack.is_empty() => "segment with SACK blocks",
        Some(segment) if segment.timestamps.is_some() => "segment with timestamps",
        Some(_) => "segment without options",
    };
    coverage.count("late binding", name);
}

#[cfg(test)]
mod tests;
