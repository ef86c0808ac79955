//! Applies the connection rules to active opens, by a client that runs our engine or by a node toward a backend.
//!
//! The roles are swapped: the peer's SYN-ACK is treated as the opening SYN, and the initiator's SYN as the response.

use std::collections::BTreeMap;

use super::connection::{Advance, Connection, Sender};
use super::segment::{AddrPort, Segment, flags};
use crate::coverage::Coverage;

/// The initiator's endpoint and the peer's endpoint.
type Key = (AddrPort, AddrPort);

/// Tracks actively opened connections.
#[derive(Clone, Debug, Default)]
pub struct ActiveOpens {
    /// The most recent SYN of each connection.
    syns: BTreeMap<Key, Segment>,
    connections: BTreeMap<Key, Connection>,
    /// The first acknowledgment number of each connection that accepted a SYN-ACK from before its latest SYN.
    early_acks: BTreeMap<Key, u32>,
    /// Whether the initiator and the peer have ended the connection. Its port is free once both have.
    ends: BTreeMap<Key, [bool; 2]>,
}

impl ActiveOpens {
    pub fn connections_mut(&mut self) -> impl Iterator<Item = &mut Connection> {
        self.connections.values_mut()
    }

    /// Stops tracking a connection that the initiator has bound late.
    pub fn hand_over(&mut self, key: &Key) {
        self.syns.remove(key);
        self.connections.remove(key);
    }

    /// Records a FIN or RST in either direction.
    pub fn note_end(&mut self, segment: &Segment) {
        let keys = [(segment.source, segment.destination), (segment.destination, segment.source)];
        for (side, key) in keys.iter().enumerate() {
            if let Some(ends) = self.ends.get_mut(key) {
                ends[side] |= segment.has(flags::FIN);
                *ends = ends.map(|has_ended| has_ended || segment.has(flags::RST));
            }
        }
    }

    /// Records a segment that reaches the initiator, or a node that could take over from it.
    pub fn on_received(&mut self, now_ns: u64, segment: &Segment, sender: Sender) {
        // After a takeover, a node probes forwarded connections with arbitrary sequence numbers.
        if segment.has(flags::ACK) && segment.seq == segment.ack && segment.payload.is_empty() {
            return;
        }
        let key = (segment.destination, segment.source);
        if let Some(connection) = self.connections.get_mut(&key) {
            connection.on_received(segment);
            return;
        }
        let Some(syn) = self.syns.get(&key) else { return };
        let is_syn_ack = segment.has(flags::SYN) && segment.ack == syn.seq.wrapping_add(1);
        // A peer that has restarted responds to the second SYN with another ISN, which the initiator must reject.
        let is_other =
            self.early_acks.get(&key).is_some_and(|&ack| ack != segment.seq.wrapping_add(1));
        if !is_syn_ack || is_other {
            return;
        }
        let mut connection = Connection::new(segment, sender);
        let as_response = Segment {
            flags: syn.flags | flags::ACK,
            ack: segment.seq.wrapping_add(1),
            scale: syn.scale.and(segment.scale).and(syn.scale),
            sack_permitted: segment.sack_permitted,
            timestamps: segment.timestamps.map(|(value, echo)| (echo, value)),
            ..syn.clone()
        };
        let uncounted = &Coverage::default();
        if connection.check_sent(now_ns, &as_response, sender, uncounted).is_ok() {
            connection.on_received(segment);
            self.connections.insert(key, connection);
        }
    }

    /// Checks a segment that the initiator sends. Returns whether it acknowledges or carries anything new.
    ///
    /// # Errors
    /// Fails if the segment violates an invariant.
    pub fn check_sent(
        &mut self,
        now_ns: u64,
        segment: &Segment,
        sender: Sender,
        coverage: &Coverage,
    ) -> Result<Advance, String> {
        let key = (segment.source, segment.destination);
        if segment.has(flags::SYN) {
            // A retransmitted SYN shows that no SYN-ACK was accepted, so the peer may now send a different one.
            self.connections.remove(&key);
            self.early_acks.remove(&key);
            let before = self.syns.insert(key, segment.clone());
            let has_ended = self.ends.insert(key, [false; 2]) == Some([true; 2]);
            return match before {
                Some(before) if before.seq != segment.seq && has_ended => {
                    Ok(Advance { acknowledged: false, sent: true })
                }
                Some(before) if before.seq != segment.seq => {
                    Err("two connections opened from the same port".to_owned())
                }
                previous => Ok(Advance { acknowledged: false, sent: previous.is_none() }),
            };
        }
        match self.connections.get_mut(&key) {
            Some(connection) => connection.check_sent(now_ns, segment, sender, coverage),
            None => {
                if segment.has(flags::ACK) {
                    self.early_acks.entry(key).or_insert(segment.ack);
                }
                Ok(Advance::default())
            }
        }
    }
}
