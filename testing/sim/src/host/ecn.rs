//! Adds ECN (RFC 3168) to a stack that lacks it, by rewriting the frames that the stack sends and receives. It emulates
//! both the sender and the receiver, and shares no code with our engine.

use std::collections::HashMap;

use crate::check::segment::{Segment, flags};
use crate::wire::{CE, ECT_0, LINK_HEADER, fix_tcp, set_ecn};

/// The local port of a connection.
type Port = u16;

/// The ECN state of all connections of one host.
#[derive(Clone, Debug, Default)]
pub(super) struct Ecn(HashMap<Port, Flow>);

#[derive(Clone, Debug, Default)]
struct Flow {
    /// Whether the service has accepted ECN.
    negotiated: bool,
    /// Whether a CE mark has arrived and the sender's CWR is still outstanding.
    echoes: bool,
    /// Whether an ECE has arrived, so that the next new data must carry CWR.
    reduced: bool,
    /// The first sequence number that has not been sent yet.
    next: u32,
    /// ECE is ignored until the ACK passes this sequence number, so the sender reacts once per window.
    ignore_until: Option<u32>,
}

impl Ecn {
    /// Sets the ECN flags and codepoint of an outgoing frame.
    pub fn sent(&mut self, frame: &mut [u8]) {
        let Ok(Some(segment)) = Segment::parse(frame) else { return };
        let flow = self.0.entry(segment.source.1).or_default();
        if segment.has(flags::SYN) {
            *flow = Flow { next: segment.seq.wrapping_add(1), ..Flow::default() };
            return add_flags(frame, &segment, flags::ECE | flags::CWR);
        }
        if !flow.negotiated || segment.has(flags::RST) {
            return;
        }
        let end = segment.seq.wrapping_add(segment.payload.len() as u32);
        let fresh = !segment.payload.is_empty() && segment.seq == flow.next;
        let mut extra = if flow.echoes { flags::ECE } else { 0 };
        if is_after(end, flow.next) {
            flow.next = end;
        }
        if fresh {
            if std::mem::take(&mut flow.reduced) {
                extra |= flags::CWR;
            }
            set_ecn(frame, ECT_0);
        }
        add_flags(frame, &segment, extra);
    }

    /// Updates the ECN state from a received frame.
    pub fn received(&mut self, frame: &mut [u8]) {
        let Ok(Some(segment)) = Segment::parse(frame) else { return };
        let Some(flow) = self.0.get_mut(&segment.destination.1) else { return };
        if segment.has(flags::SYN) {
            flow.negotiated = segment.has(flags::ECE) && !segment.has(flags::CWR);
            return;
        }
        if !flow.negotiated {
            return;
        }
        if !segment.payload.is_empty() {
            flow.echoes &= !segment.has(flags::CWR);
            flow.echoes |= segment.ecn == CE;
        }
        let is_new = flow.ignore_until.is_none_or(|until| is_after(segment.ack, until));
        if segment.has(flags::ECE) && is_new {
            flow.ignore_until = Some(flow.next);
            flow.reduced = true;
        }
    }
}

fn is_after(a: u32, b: u32) -> bool {
    a.wrapping_sub(b) as i32 > 0
}

fn add_flags(frame: &mut [u8], segment: &Segment, extra: u8) {
    if extra == 0 {
        return;
    }
    let ip_len = if segment.source.0.is_ipv4() { 20 } else { 40 };
    frame[LINK_HEADER + ip_len + 13] |= extra;
    fix_tcp(frame);
}
