//! Checks direct connections: a client's packet is sent to a backend's MAC address and is otherwise unchanged.
//!
//! The nodes add only probes and RSTs. They may also move a client's bare ACK to its first sequence number, because a
//! backend that holds only a SYN cookie would reset any other.
//!
//! A connection keeps its backend until the client closes or resets it.
//!
//! The backend's ACKs bypass the nodes, so a probe must not acknowledge the client's data, unless earlier ones failed.

use std::collections::{BTreeMap, BTreeSet};

use super::raw::{Endpoints, Raw};
use super::segment::flags;
use crate::host::exchange::RELAY_PORT;
use crate::plan::is_vip;
use crate::wire::Header;

/// All direct connections observed on the network.
#[derive(Clone, Debug, Default)]
pub struct Direct {
    /// The endpoints and content digest of each packet that a node has received.
    received: BTreeSet<(Endpoints, u64)>,
    /// The sequence number that follows each SYN.
    first_bytes: BTreeSet<(Endpoints, u32)>,
    /// The sequence number that follows each segment with data.
    data_ends: BTreeSet<(Endpoints, u32)>,
    bare_acks: BTreeSet<BareAck>,
    /// The connections whose clients have been probed.
    probed: BTreeSet<Endpoints>,
    /// The backend of each established connection.
    backends: BTreeMap<Endpoints, [u8; 6]>,
}

/// An ACK without payload, apart from its sequence number.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BareAck {
    endpoints: Endpoints,
    ack: u32,
    window: u16,
}

impl BareAck {
    fn of(frame: &[u8]) -> Option<BareAck> {
        let header = Header::read(frame).filter(|header| header.end() == header.seq)?;
        let Header { source, destination, ack, window, .. } = header;
        header.has(flags::ACK).then_some(BareAck { endpoints: (source, destination), ack, window })
    }
}

impl Direct {
    /// Returns whether a packet between these endpoints belongs to the direct service.
    #[must_use]
    pub fn matches(endpoints: Endpoints) -> bool {
        [endpoints.0, endpoints.1]
            .iter()
            .any(|(address, port)| *port == RELAY_PORT && is_vip(*address))
    }

    /// Records a frame that a node's NIC received.
    pub fn received(&mut self, frame: &[u8]) {
        if let Some(packet) = Raw::read(frame).filter(|packet| Direct::matches(packet.endpoints)) {
            self.received.insert((packet.endpoints, content(&packet)));
            self.bare_acks.extend(BareAck::of(frame));
            if packet.is_syn() {
                self.first_bytes.insert((packet.endpoints, packet.seq().wrapping_add(1)));
            } else if packet.is_valid && !packet.payload().is_empty() {
                let end = packet.seq().wrapping_add(packet.payload().len() as u32);
                self.data_ends.insert((packet.endpoints, end));
            }
        }
    }

    /// Checks a frame that a node sends to a client or a backend. Returns whether it belongs to the direct service.
    ///
    /// # Errors
    /// Fails if the frame belongs to the direct service and violates a rule.
    pub fn sent(&mut self, frame: &[u8]) -> Result<bool, String> {
        let Some(packet) = Raw::read(frame).filter(|packet| Direct::matches(packet.endpoints))
        else {
            return Ok(false);
        };
        let is_forwarded = self.received.contains(&(packet.endpoints, content(&packet)));
        let repeats_handshake = packet.is_valid
            && self.first_bytes.contains(&(packet.endpoints, packet.seq()))
            && BareAck::of(frame).is_some_and(|ack| self.bare_acks.contains(&ack));
        if !is_forwarded && !repeats_handshake && !packet.is_probe_or_reset() {
            return Err("packet of a direct connection differs from the one that the client sent"
                .to_owned());
        }
        let Some(backend) = frame.first_chunk().filter(|_| is_vip(packet.endpoints.1.0)) else {
            return self.check_first_probe(&packet).map(|()| true);
        };
        if self.backends.get(&packet.endpoints).is_some_and(|known| known != backend) {
            return Err("direct connection moved to a different backend".to_owned());
        }
        if packet.has(flags::FIN | flags::RST) {
            self.backends.remove(&packet.endpoints);
        } else if packet.is_valid && !packet.payload().is_empty() {
            self.backends.insert(packet.endpoints, *backend);
        }
        Ok(true)
    }

    fn check_first_probe(&mut self, packet: &Raw<'_>) -> Result<(), String> {
        let (vip, client) = packet.endpoints;
        let endpoints = (client, vip);
        if packet.has(flags::RST) || !self.probed.insert(endpoints) {
            return Ok(());
        }

        if self.data_ends.contains(&(endpoints, packet.ack())) {
            return Err("probe acknowledges data that a direct backend may lack".to_owned());
        }
        Ok(())
    }
}

fn content(packet: &Raw<'_>) -> u64 {
    packet.content(packet.hops(), packet.ack(), u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::forwarded::tests::{CLIENT, frame, vip};

    fn data(hops: u8, text: &[u8]) -> Vec<u8> {
        frame((CLIENT, vip(RELAY_PORT)), hops, (1001, 7001, flags::ACK), &[], text)
    }

    #[test]
    fn packet_passes_unchanged() {
        let mut checker = Direct::default();
        checker.received(&data(60, b"hello"));
        assert_eq!(checker.sent(&data(60, b"hello")), Ok(true));
        assert!(checker.sent(&data(60, b"hallo")).is_err());
        assert!(checker.sent(&data(59, b"hello")).is_err());
    }

    #[test]
    fn bare_ack_may_move_only_to_the_first_byte() {
        let empty = |fields| frame((CLIENT, vip(RELAY_PORT)), 60, fields, &[], b"");
        let mut checker = Direct::default();
        checker.received(&empty((1000, 0, flags::SYN)));
        checker.received(&empty((1006, 7001, flags::ACK)));

        assert_eq!(checker.sent(&empty((1001, 7001, flags::ACK))), Ok(true));
        assert!(checker.sent(&empty((1002, 7001, flags::ACK))).is_err());
        assert!(checker.sent(&empty((1001, 7002, flags::ACK))).is_err());
    }

    #[test]
    fn connection_keeps_its_backend() {
        let (mut checker, mut packet) = (Direct::default(), data(60, b"hello"));
        checker.received(&packet);
        assert_eq!(checker.sent(&packet), Ok(true));
        packet[5] += 1;
        assert!(checker.sent(&packet).is_err());
    }
}
