//! Congestion marks on one connection (RFC 3168): who may be marked, and whether marks are echoed.

use super::segment::{Segment, flags};
use crate::coverage::Coverage;
use crate::wire::CE;

/// What is known of a connection's marks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Marks {
    /// A SYN of the client has asked for ECN, and one of the service has agreed.
    requested: bool,
    negotiated: bool,
    /// A node has received a mark.
    marked: bool,
    /// The range of a marked segment that arrived only once. A node that acknowledges it has seen the mark.
    unseen: Option<(u64, u64)>,
    /// The service echoes, and a node has heard that the client reacts.
    echoes: bool,
    cwr_received: bool,
    /// The sequence number of the client's last CWR, until an echo ends. It may arrive before the first echo has left
    /// the gate.
    cwr_seq: Option<u64>,
}

impl Marks {
    /// A node's card has received a segment of the client with these numbers, all of them for the
    /// first time (`fresh`) or not.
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

    /// A segment of the service leaves a node, with this ACK; all its data was `retransmitted` before or
    /// not.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn check_sent(
        &mut self,
        segment: &Segment,
        ack: u64,
        current: bool,
        retransmitted: bool,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let (echoes, reduced) = (segment.has(flags::ECE), segment.has(flags::CWR));
        let is_ect = segment.ecn != 0;
        // Section 6.1.1: a SYN may not be marked, and says yes with one flag of the two.
        if segment.has(flags::SYN) {
            self.negotiated |= echoes;
            let is_valid = !reduced && !is_ect && (self.requested || !echoes);
            return is_valid.then_some(()).ok_or_else(|| "a wrong answer about ECN".to_owned());
        }
        if !self.negotiated {
            let is_valid = !echoes && !reduced && !is_ect;
            return is_valid.then_some(()).ok_or_else(|| "ECN that was not agreed on".to_owned());
        }
        // Sections 6.1.4 and 6.1.5.
        if is_ect && (segment.payload.is_empty() || retransmitted) {
            return Err("a segment may be marked that says nothing new".to_owned());
        }
        if echoes && !self.marked {
            return Err("the echo of a mark that never came".to_owned());
        }
        // Section 6.1.3: echo until CWR arrives, also after a takeover.
        if current && !echoes && self.echoes {
            let reacts = self.cwr_seq.take().is_some_and(|from| ack > from);
            if !self.cwr_received && !reacts {
                return Err("the echo of a mark ends before the client has reacted".to_owned());
            }
        }
        if self.unseen.is_some_and(|(_, end)| ack >= end) {
            self.unseen = None;
            if current && !echoes {
                return Err(
                    "a marked segment is acknowledged without a word of the mark".to_owned()
                );
            }
        }
        if echoes && !self.echoes {
            coverage.count("service", "echo of a mark");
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
            .check_sent(
                segment,
                u64::from(segment.ack),
                true,
                retransmitted,
                &mut Coverage::default(),
            )
            .is_ok()
    }

    /// The client has asked, the service has agreed.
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
        assert!(accepts(&mut marks, &ack(10), false), "it may be the other copy that was taken");
    }

    #[test]
    fn mark_is_echoed_until_cwr() {
        let mut marks = negotiated();
        assert!(!accepts(&mut marks, &segment(flags::ECE, 0, 0), false), "of what?");
        marks.on_received(&segment(0, CE, 9), (1, 10), true);
        assert!(accepts(&mut marks, &segment(flags::ECE, 0, 0), false));
        assert!(!accepts(&mut { marks }, &segment(0, 0, 0), false), "too soon");
        marks.on_received(&segment(flags::CWR, 0, 9), (1, 10), true);
        assert!(accepts(&mut marks, &segment(0, 0, 0), false));
        marks.on_received(&segment(0, CE, 9), (1, 10), true);
        assert!(accepts(&mut marks, &segment(flags::ECE, 0, 0), false));
        assert!(!accepts(&mut marks, &segment(0, 0, 0), false), "an answer counts once");
    }
}
