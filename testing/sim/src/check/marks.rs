//! Checks ECN on one connection (RFC 3168): which segments are ECN-capable, and whether marks are echoed.

use super::segment::{Segment, flags};
use crate::coverage::Coverage;
use crate::wire::CE;

/// The observed ECN state of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Marks {
    /// Whether the client's SYN requested ECN. `negotiated` is set once the service's SYN-ACK has accepted it.
    requested: bool,
    negotiated: bool,
    /// Whether a node has received a CE mark.
    marked: bool,
    /// The range of a marked segment that arrived only once. A node that acknowledges it must have seen the mark.
    unseen: Option<(u64, u64)>,
    /// Whether the service is sending ECE. `cwr_received` is set once a node has received the client's CWR.
    echoes: bool,
    cwr_received: bool,
    /// The sequence number of the client's last CWR, kept until the echo ends. The CWR may arrive before the first ECE
    /// has left the gate.
    cwr_seq: Option<u64>,
}

impl Marks {
    /// Records a client segment that covers `range`. `fresh` is set if no part of that range was received before.
    pub fn on_received(&mut self, segment: &Segment, range: (u64, u64), fresh: bool) {
        let both = segment.has(flags::ECE) && segment.has(flags::CWR);
        if segment.has(flags::SYN) {
            self.requested |= both;
        } else if !segment.payload.is_empty() {
            self.marked |= segment.ecn == CE;
            self.cwr_received |= segment.has(flags::CWR);
            if segment.has(flags::CWR) {
                self.cwr_seq = Some(range.0);
            }
            let overlaps = |unseen: &(u64, u64)| range.0 < unseen.1 && unseen.0 < range.1;
            if segment.has(flags::CWR) || self.unseen.as_ref().is_some_and(overlaps) {
                self.unseen = None;
            }
            if segment.ecn == CE && fresh && self.negotiated && self.unseen.is_none() {
                self.unseen = Some(range);
            }
        }
    }

    /// Checks a segment that the service sends with this `ack`. `retransmitted` is set if all its data was sent before.
    ///
    /// # Errors
    /// Fails if the segment violates RFC 3168.
    pub fn check_sent(
        &mut self,
        segment: &Segment,
        ack: u64,
        current: bool,
        retransmitted: bool,
        coverage: &Coverage,
    ) -> Result<(), String> {
        let (echoes, reduced) = (segment.has(flags::ECE), segment.has(flags::CWR));
        let is_ect = segment.ecn != 0;
        // Section 6.1.1: a SYN-ACK must not be ECN-capable, and accepts ECN by setting ECE without CWR.
        if segment.has(flags::SYN) {
            self.negotiated |= echoes;
            let is_valid = !reduced && !is_ect && (self.requested || !echoes);
            return is_valid
                .then_some(())
                .ok_or_else(|| "invalid ECN negotiation in the SYN-ACK".to_owned());
        }
        if !self.negotiated {
            let is_valid = !echoes && !reduced && !is_ect;
            return is_valid
                .then_some(())
                .ok_or_else(|| "ECN used although it was not negotiated".to_owned());
        }
        // Sections 6.1.4 and 6.1.5: pure ACKs and retransmissions must not be ECN-capable.
        if is_ect && (segment.payload.is_empty() || retransmitted) {
            return Err("ECT set on a segment without new data".to_owned());
        }
        if echoes && !self.marked {
            return Err("ECE sent although no CE mark was received".to_owned());
        }
        // Section 6.1.3: ECE must be sent until CWR arrives, even across a takeover.
        if current && !echoes && self.echoes {
            let reacts = self.cwr_seq.take().is_some_and(|from| ack > from);
            if !self.cwr_received && !reacts {
                return Err("ECE stopped before the client sent CWR".to_owned());
            }
        }
        if self.unseen.is_some_and(|(_, end)| ack >= end) {
            self.unseen = None;
            if current && !echoes {
                return Err("CE-marked segment acknowledged without ECE".to_owned());
            }
        }
        if echoes && !self.echoes {
            coverage.count("service", "CE mark echoed");
        }
        if reduced {
            coverage.count("service", "window reduced");
        }
        if current {
            self.cwr_received &= echoes;
            self.echoes = echoes;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::ECT_0;

    fn segment(flags: u8, ecn: u8, len: usize) -> Segment {
        Segment { flags: flags | flags::ACK, ecn, payload: vec![1; len], ..Segment::default() }
    }

    fn accepts(marks: &mut Marks, segment: &Segment, retransmitted: bool) -> bool {
        marks
            .check_sent(segment, u64::from(segment.ack), true, retransmitted, &Coverage::default())
            .is_ok()
    }

    /// Returns the state of a connection that has negotiated ECN.
    fn negotiated() -> Marks {
        let mut marks = Marks::default();
        marks.on_received(&segment(flags::SYN | flags::ECE | flags::CWR, 0, 0), (1, 10), true);
        assert!(accepts(&mut marks, &segment(flags::SYN | flags::ECE, 0, 0), false));
        marks
    }

    #[test]
    fn ecn_requires_negotiation() {
        let mut marks = Marks::default();
        assert!(!accepts(&mut marks, &segment(flags::SYN | flags::ECE, 0, 0), false));
        let mut marks = Marks::default();
        for (flags, ecn) in [(flags::ECE, 0), (flags::CWR, 0), (0, ECT_0)] {
            assert!(!accepts(&mut marks, &segment(flags, ecn, 9), false));
        }
        assert!(accepts(&mut marks, &segment(0, 0, 9), false));
        assert!(!accepts(&mut negotiated(), &segment(flags::SYN | flags::ECE, ECT_0, 0), false));
    }

    #[test]
    fn only_new_data_is_ecn_capable() {
        let mut marks = negotiated();
        assert!(accepts(&mut marks, &segment(0, ECT_0, 9), false));
        assert!(!accepts(&mut marks, &segment(0, ECT_0, 9), true));
        assert!(!accepts(&mut marks, &segment(0, ECT_0, 0), false));
    }

    #[test]
    fn ack_of_marked_segment_must_echo_the_mark() {
        let ack = |number: u32| Segment { ack: number, ..segment(0, 0, 0) };
        let mut marks = negotiated();
        marks.on_received(&segment(0, CE, 9), (1, 10), true);
        assert!(accepts(&mut marks, &ack(9), false));
        assert!(!accepts(&mut { marks }, &ack(10), false));
        marks.on_received(&segment(0, 0, 9), (1, 10), false);
        assert!(
            accepts(&mut marks, &ack(10), false),
            "the node may have accepted the unmarked copy"
        );
    }

    #[test]
    fn mark_is_echoed_until_cwr() {
        let mut marks = negotiated();
        assert!(!accepts(&mut marks, &segment(flags::ECE, 0, 0), false), "no mark was received");
        marks.on_received(&segment(0, CE, 9), (1, 10), true);
        assert!(accepts(&mut marks, &segment(flags::ECE, 0, 0), false));
        assert!(!accepts(&mut { marks }, &segment(0, 0, 0), false), "no CWR was received yet");
        marks.on_received(&segment(flags::CWR, 0, 9), (1, 10), true);
        assert!(accepts(&mut marks, &segment(0, 0, 0), false));
        marks.on_received(&segment(0, CE, 9), (1, 10), true);
        assert!(accepts(&mut marks, &segment(flags::ECE, 0, 0), false));
        assert!(!accepts(&mut marks, &segment(0, 0, 0), false), "each CWR ends only one echo");
    }
}
