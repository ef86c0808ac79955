//! The same rules for an active open: by a client with our engine, or by a node towards a server.
//!
//! Seen from there the other end is the peer. So its SYN-ACK begins the connection, and the opener's
//! SYN, which was first, counts as the answer.

use std::collections::BTreeMap;

use super::connection::{Connection, News, Speaker};
use super::segment::{End, Segment, flags};
use crate::coverage::Coverage;

/// The opener's end, and the other.
type Key = (End, End);

/// Connections that somebody has opened.
#[derive(Clone, Debug, Default)]
pub struct Opened {
    /// Each SYN as it last left.
    asked: BTreeMap<Key, Segment>,
    connections: BTreeMap<Key, Connection>,
}

impl Opened {
    /// A segment reaches the opener, or a node that could be it.
    pub fn heard(&mut self, now_ns: u64, segment: &Segment, speaker: Speaker) {
        // After a takeover, a node probes forwarded connections with made-up numbers.
        if segment.has(flags::ACK) && segment.seq == segment.ack && segment.payload.is_empty() {
            return;
        }
        let key = (segment.destination, segment.source);
        if let Some(connection) = self.connections.get_mut(&key) {
            connection.client_heard(segment);
            return;
        }
        let Some(syn) = self.asked.get(&key) else { return };
        let answers = segment.has(flags::SYN) && segment.ack == syn.seq.wrapping_add(1);
        if !answers {
            return;
        }
        let mut connection = Connection::new(segment, speaker);
        let as_answer = Segment {
            flags: syn.flags | flags::ACK,
            ack: segment.seq.wrapping_add(1),
            scale: syn.scale.and(segment.scale).and(syn.scale),
            sack_permitted: segment.sack_permitted,
            timestamps: segment.timestamps.map(|(value, echo)| (echo, value)),
            ..syn.clone()
        };
        let uncounted = &mut Coverage::default();
        if connection.service_spoke(now_ns, &as_answer, speaker, uncounted).is_ok() {
            connection.client_heard(segment);
            self.connections.insert(key, connection);
        }
    }

    /// A segment leaves the opener. Says what the other end learns from it.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn spoke(
        &mut self,
        now_ns: u64,
        segment: &Segment,
        speaker: Speaker,
        coverage: &mut Coverage,
    ) -> Result<News, String> {
        let key = (segment.source, segment.destination);
        if segment.has(flags::SYN) {
            // A repeated SYN shows that no SYN-ACK was accepted. The server may now send another one.
            self.connections.remove(&key);
            let before = self.asked.insert(key, segment.clone());
            return match before {
                Some(before) if before.seq != segment.seq => {
                    Err("two connections from one port".to_owned())
                }
                again => Ok(News { acknowledged: false, sent: again.is_none() }),
            };
        }
        match self.connections.get_mut(&key) {
            Some(connection) => connection.service_spoke(now_ns, segment, speaker, coverage),
            None => Ok(News::default()),
        }
    }
}
