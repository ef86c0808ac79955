//! What the wire has shown of one flow of a connection that may be bound late.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::connection::is_before;
use crate::check::raw::Raw;
use crate::check::segment::{Segment, flags};

/// A node holds no more than its backend's first window, which is not scaled, and the client's PROXY header.
const MAX_FIRST_BYTES: usize = 66_000;

/// The timestamps that one side of a flow has sent.
#[derive(Clone, Debug, Default)]
pub(super) struct Clock {
    pub values: BTreeSet<u32>,
    pub newest: Option<u32>,
}

impl Clock {
    fn record(&mut self, segment: &Segment) {
        let Some((value, _)) = segment.timestamps else { return };
        self.values.insert(value);
        self.newest = self.newest.filter(|newest| is_before(value, *newest)).or(Some(value));
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Leg {
    /// The sequence number of the SYN that opened the flow.
    opening_seq: u32,
    /// The endpoint's SYNs or SYN-ACKs.
    pub syns: Vec<Segment>,
    /// The node's SYNs or SYN-ACKs.
    pub own_syns: Vec<Segment>,
    pub clock: Clock,
    /// The timestamps of the node's own TCP, except those of its SYNs. The timestamps of cookies are not ordered.
    pub own_clock: Clock,
    /// The highest ACK number of the node's own TCP.
    pub own_ack: Option<u32>,
    /// The highest right edge of its SACK blocks.
    own_sack: Option<u32>,
    /// The largest window field that the endpoint has sent after its SYN.
    pub max_window: u16,
    /// The start of a client's stream.
    stream: Vec<Option<u8>>,
    /// The endpoint's valid segments without their payload, keyed by [`Raw::untranslated`] and sequence number.
    segments: BTreeMap<(u64, u32), Vec<Segment>>,
    corrupt: BTreeSet<u64>,
}

impl Leg {
    pub fn new(opening_seq: u32) -> Leg {
        Leg { opening_seq, ..Leg::default() }
    }

    pub fn is_opened_by(&self, seq: u32) -> bool {
        self.opening_seq == seq
    }

    pub fn follows_own_syn(&self, seq: u32) -> bool {
        self.own_syns.iter().any(|syn| syn.seq.wrapping_add(1) == seq)
    }

    pub fn on_received(&mut self, packet: &Raw<'_>, frame: &[u8]) {
        if self.own_syns.is_empty() && !packet.is_syn() {
            return;
        }
        let Ok(Some(mut segment)) = Segment::parse(frame) else {
            self.corrupt.insert(packet.beyond_options());
            return;
        };

        self.clock.record(&segment);
        if segment.has(flags::SYN) {
            return self.syns.push(segment);
        }
        self.max_window = self.max_window.max(segment.window);

        let payload = std::mem::take(&mut segment.payload);
        let start = segment.seq.wrapping_sub(self.opening_seq).wrapping_sub(1) as usize;
        if start < MAX_FIRST_BYTES {
            self.stream.resize(self.stream.len().max(start + payload.len()), None);
            self.stream[start..].iter_mut().zip(payload).for_each(|(at, byte)| *at = Some(byte));
        }

        let key = (packet.untranslated(packet.hops().wrapping_sub(1)), segment.seq);
        self.segments.entry(key).or_default().push(segment);
    }

    pub fn on_sent(&mut self, segment: &Segment) {
        if segment.has(flags::SYN) {
            self.own_syns.push(segment.clone());
        } else if !segment.has(flags::RST) {
            self.own_clock.record(segment);
            self.own_ack =
                self.own_ack.filter(|ack| is_before(segment.ack, *ack)).or(Some(segment.ack));
            for &(_, end) in &segment.sack {
                self.own_sack = self.own_sack.filter(|edge| is_before(end, *edge)).or(Some(end));
            }
        }
    }

    /// Returns a client's stream up to the first byte that no node has received.
    pub fn first_bytes(&self) -> Vec<u8> {
        self.stream.iter().map_while(|byte| *byte).collect()
    }

    /// Returns whether the node has reported bytes behind a gap in a client's stream, which it cannot pass on.
    pub fn has_sack_behind_gap(&self) -> bool {
        let gap = self.opening_seq.wrapping_add(1 + self.first_bytes().len() as u32);
        self.own_sack.is_some_and(|edge| is_before(gap, edge))
    }

    /// Returns the segments with the sequence number `seq` that equal `packet`, apart from what is translated.
    pub fn sources_of(&self, packet: &Raw<'_>, seq: u32) -> &[Segment] {
        self.segments.get(&(packet.untranslated(packet.hops()), seq)).map_or(&[], Vec::as_slice)
    }

    /// Returns whether the endpoint's packets include a corrupt one that may have become `packet`.
    pub fn has_corrupt(&self, packet: &Raw<'_>) -> bool {
        self.corrupt.contains(&packet.beyond_options())
    }
}
