//! The same rules for an active open: by a client with our engine, or by a node towards a server.
//!
//! Seen from there the other end is the peer. So its SYN-ACK begins the connection, and the opener's
//! SYN, which was first, counts as the answer.

use std::collections::BTreeMap;

use super::connection::{Advance, Connection, Sender};
use super::segment::{AddrPort, Segment, flags};
use crate::coverage::Coverage;

/// The opener's end, and the other.
type Key = (AddrPort, AddrPort);

/// Connections that somebody has opened.
#[derive(Clone, Debug, Default)]
pub struct ActiveOpens {
    /// Each SYN as it last left.
    syns: BTreeMap<Key, Segment>,
    connections: BTreeMap<Key, Connection>,
}

impl ActiveOpens {
    /// A segment reaches the opener, or a node that could be it.
    pub fn on_received(&mut self, now_ns: u64, segment: &Segment, sender: Sender) {
        // After a takeover, a node probes forwarded connections with made-up numbers.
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
        if !is_syn_ack {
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
        let uncounted = &mut Coverage::default();
        if connection.check_sent(now_ns, &as_response, sender, uncounted).is_ok() {
            connection.on_received(segment);
            self.connections.insert(key, connection);
        }
    }

    /// A segment leaves the opener. Says what the other end learns from it.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn check_sent(
        &mut self,
        now_ns: u64,
        segment: &Segment,
        sender: Sender,
        coverage: &mut Coverage,
    ) -> Result<Advance, String> {
        let key = (segment.source, segment.destination);
        if segment.has(flags::SYN) {
            // A repeated SYN shows that no SYN-ACK was accepted. The server may now send another one.
            self.connections.remove(&key);
            let before = self.syns.insert(key, segment.clone());
            return match before {
                Some(before) if before.seq != segment.seq => {
                    Err("two connections from one port".to_owned())
                }
                previous => Ok(Advance { acknowledged: false, sent: previous.is_none() }),
            };
        }
        match self.connections.get_mut(&key) {
            Some(connection) => connection.check_sent(now_ns, segment, sender, coverage),
            None => Ok(Advance::default()),
        }
    }
}
