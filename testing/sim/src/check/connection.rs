//! Tracks one connection from its traffic, and checks each segment that the service sends on it.
//!
//! Sequence numbers are stored as non-wrapping offsets from the initial sequence number of their direction. The SYN is
//! at offset 0 and the first data byte at offset 1.

use std::collections::VecDeque;

use super::marks::Marks;
use super::path::Path;
use super::ranges::Ranges;
use super::segment::{Segment, flags};
use crate::coverage::Coverage;
use crate::time::MS;

/// The incarnation that sent a segment, and its epoch at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender {
    pub epoch: u64,
    /// Unique across all nodes and restarts.
    pub incarnation: u64,
}

/// The parameters of a SYN-ACK from the service.
#[derive(Clone, Copy, Debug, Default)]
struct Offer {
    iss: u32,
    scale: u8,
    scaled: bool,
    sack: bool,
    timestamps: bool,
}

/// The ways in which a segment from the service advances the connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Advance {
    /// The segment acknowledges new data.
    pub acknowledged: bool,
    /// The segment contains new sequence numbers.
    pub sent: bool,
}

/// Number of consecutive transmissions of one segment to remember while the client is unresponsive.
const MAX_UNACKED_SENDS: usize = 8;
/// Minimum ratio between two consecutive retransmission timeouts, in percent.
const BACKOFF_PERCENT: u64 = 150;
/// Intervals of at least this length count as having reached the maximum RTO.
const MAX_RTO_NS: u64 = 29_000 * MS;

/// A transmission that the client has not responded to yet.
#[derive(Clone, Copy, Debug)]
struct Transmission {
    at_ns: u64,
    /// The first sequence number of the segment.
    first: u64,
    len: usize,
}

/// The TCP state of the service, as inferred from the observed segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    SynReceived,
    Established,
    FinWait1,
    FinWait2,
    CloseWait,
    Closing,
    LastAck,
    TimeWait,
    Closed,
}

/// The observed state of one connection.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The client's initial sequence number.
    irs: u32,
    client_scale: Option<u8>,
    client_mss: usize,
    client_sack: bool,
    /// The client's sequence ranges that any node's NIC has received.
    delivered: Ranges,
    /// The end of the highest range in `delivered`, which bounds what a node can have logged.
    max_delivered: u64,
    client_fin: Option<u64>,
    /// The newest TSval that a node has received from the client.
    client_tsval: Option<u32>,

    /// The service's SYN-ACK, once it has been sent.
    offer: Option<Offer>,
    /// Earlier SYN-ACKs for which the nodes kept no state. The client may have accepted any of them.
    offers: Vec<Offer>,
    /// The bytes that the service has sent. Retransmissions must match the first transmission.
    stream: Vec<u8>,
    transmitted: Ranges,
    /// The transmitted ranges that were ECN-capable.
    markable: Ranges,
    /// Whether payload is sent without waiting for log confirmation.
    pub early: bool,
    fin_at: Option<u64>,
    /// The highest ACK that a node has received from the client. `edge` is the right edge of the client's window.
    acked: u64,
    edge: u64,
    max_ack: u64,
    max_edge: u64,
    /// One past the highest sequence number sent.
    max_sent: u64,
    max_tsval: Option<u32>,
    sender: Sender,
    marks: Marks,
    path: Path,
    /// Transmissions of the same sequence number since the last segment from the client.
    unacked: VecDeque<Transmission>,
    /// The connection that a late duplicate of the client's SYN opens after this one has closed.
    successor: Option<Box<Connection>>,
    /// The successor if the service had already reset this connection, and its RST was still in the gate. The first
    /// SYN-ACK may still have been there too.
    successor_after_reset: Option<Box<Connection>>,
    /// Whether a late duplicate of a cookie ACK has reopened the closed connection without the client's knowledge.
    reopened: bool,
    pub state: State,
    /// Whether the connection has been bound late.
    pub is_bound: bool,
    /// Whether either side has sent a RST.
    pub reset: bool,
}

/// Converts the sequence number `number` to the offset from `base` that is closest to `near`.
fn offset(number: u32, base: u32, near: u64) -> u64 {
    let low = number.wrapping_sub(base);
    let ahead = low.wrapping_sub(near as u32) as i32;
    near.wrapping_add_signed(i64::from(ahead))
}

/// Returns whether timestamp `a` is older than `b`, allowing for wraparound.
pub(super) fn is_before(a: u32, b: u32) -> bool {
    (a.wrapping_sub(b) as i32) < 0
}

/// Offsets above this limit have underflowed: they precede the ISN and do not belong to the connection.
const MAX_OFFSET: u64 = u32::MAX as u64 * 1024;

impl Connection {
    /// Starts tracking the connection that the client's SYN opens.
    #[must_use]
    pub fn new(syn: &Segment, sender: Sender) -> Connection {
        let mut connection = Connection {
            irs: syn.seq,
            client_scale: syn.scale,
            client_mss: usize::from(syn.mss.unwrap_or(536)),
            client_sack: syn.sack_permitted,
            delivered: Ranges::default(),
            max_delivered: 0,
            client_fin: None,
            client_tsval: None,
            offer: None,
            offers: Vec::new(),
            stream: Vec::new(),
            transmitted: Ranges::default(),
            markable: Ranges::default(),
            early: false,
            fin_at: None,
            acked: 0,
            edge: 0,
            max_ack: 0,
            max_edge: 0,
            max_sent: 0,
            max_tsval: None,
            sender,
            marks: Marks::default(),
            path: Path::default(),
            unacked: VecDeque::new(),
            successor: None,
            successor_after_reset: None,
            reopened: false,
            state: State::SynReceived,
            is_bound: false,
            reset: false,
        };
        connection.on_received(syn);
        connection
    }

    /// Returns whether `syn` opens this connection rather than another one on the same flow.
    #[must_use]
    pub fn is_opened_by(&self, syn: &Segment) -> bool {
        self.irs == syn.seq
    }

    /// Records a client segment that a node's NIC received.
    pub fn on_received(&mut self, segment: &Segment) {
        self.reset |= segment.has(flags::RST);
        if (self.state == State::Closed || self.reset) && segment.has(flags::SYN) {
            self.successor = Some(Box::new(Connection::new(segment, self.sender)));
        } else if self.max_delivered > 0 && segment.has(flags::SYN) {
            self.successor_after_reset = Some(Box::new(Connection::new(segment, self.sender)));
        }
        let start = offset(segment.seq, self.irs, self.max_delivered);
        let end = start.wrapping_add(segment.len_seq());
        if start > MAX_OFFSET {
            return;
        }
        self.unacked.clear();
        let fresh = self.delivered.missing(start, end) == [(start, end)];
        self.marks.on_received(segment, (start, end), fresh);
        self.delivered.add(start, end);
        self.max_delivered = self.max_delivered.max(end);
        if segment.has(flags::FIN) {
            self.client_fin = Some(end);
        }
        if let Some((value, _)) = segment.timestamps
            && self.client_tsval.is_none_or(|tsval| is_before(tsval, value))
        {
            self.client_tsval = Some(value);
        }
        if segment.has(flags::ACK) {
            self.select_offer(segment.ack);
        }
        if let (true, Some(offer)) = (segment.has(flags::ACK), self.offer) {
            let ack = offset(segment.ack, offer.iss, self.acked);
            // After a takeover, a node probes forwarded connections with arbitrary sequence numbers.
            if ack > MAX_OFFSET {
                return;
            }
            let shift = if offer.scaled { self.client_scale.unwrap_or(0) } else { 0 };
            self.acked = self.acked.max(ack);
            self.edge = self.edge.max(ack + (u64::from(segment.window) << shift));
            self.update_state_on_ack();
        }
    }

    /// Records a received segment that may acknowledge a SYN cookie.
    pub fn on_cookie_ack(&mut self, segment: &Segment) {
        let first = segment.seq == self.irs.wrapping_add(1) && segment.has(flags::ACK);
        self.reopened |= self.state == State::Closed && first;
    }

    /// Records an ICMP "packet too big" error with this `mtu` (0 if absent). Incarnation `handled_by` must act on it.
    pub fn on_too_big(&mut self, now_ns: u64, seq: u32, mtu: usize, handled_by: Option<u64>) {
        // The oversized segment is retransmitted immediately, without backoff.
        self.unacked.clear();
        // RFC 5927 4.1: an error that quotes acknowledged data must be ignored.
        let is_stale = self
            .offer
            .as_ref()
            .is_some_and(|offer| offset(seq, offer.iss, self.acked) < self.acked);
        if let Some(incarnation) = handled_by.filter(|_| mtu > 0 && !is_stale) {
            self.path.reported(now_ns, mtu, incarnation);
        }
    }

    /// Advances to the state that the service will reach once it has processed the received ACKs.
    fn update_state_on_ack(&mut self) {
        let fin_acked = self.fin_at.is_some_and(|fin_at| self.acked > fin_at);
        self.state = match self.state {
            State::SynReceived if self.acked >= 1 => State::Established,
            State::FinWait1 if fin_acked => State::FinWait2,
            State::Closing if fin_acked => State::TimeWait,
            State::LastAck if fin_acked => State::Closed,
            other => other,
        };
    }

    /// Checks a segment that the service sends. Returns whether it acknowledges or carries anything new.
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
        if self.reopened {
            coverage.count("service", "late cookie ACK reopened a connection");
            return Ok(Advance::default());
        }
        if segment.has(flags::RST) {
            self.reset = true;
            self.successor = self.successor.take().or(self.successor_after_reset.take());
            coverage.count("service", "RST");
            return Ok(Advance::default());
        }
        // Segments from an old primary may be outdated, but their content must still be correct.
        let current = sender.epoch >= self.sender.epoch;
        if current && sender != self.sender {
            coverage.count("takeover in connection state", &format!("{:?}", self.state));
            self.unacked.clear();
            self.sender = sender;
        }
        if segment.has(flags::SYN) {
            // A SYN cookie produces the same ISN each time, so the ISN alone does not reveal a new connection.
            let is_closed = current && self.state == State::Closed;
            let another = is_closed || self.offer.is_some_and(|offer| offer.iss != segment.seq);
            if let Some(successor) = self.successor.take_if(|_| another) {
                coverage.count("service", "late duplicate SYN opened a new connection");
                *self = *successor;
            }
            self.check_syn_ack(segment)?;
        }
        let Some(Offer { iss, .. }) = self.offer else {
            return Err("segment sent before the SYN-ACK".to_owned());
        };
        let before = (self.max_ack, self.max_sent);
        self.check_ack(segment, current, coverage)?;
        self.check_timestamps(segment, current)?;
        let near = self.transmitted.first_missing(0);
        let start = offset(segment.seq, iss, near);
        let end = start + segment.len_seq();
        // An early retransmission may overtake the original in the gate. Only the original may be ECN-capable.
        let transmitted =
            if self.early { &self.markable } else { &self.transmitted }.contains(start, end);
        if segment.ecn != 0 {
            self.markable.add(start, end);
        }
        self.marks.check_sent(segment, self.max_ack, current, transmitted, coverage)?;
        self.path.check_sent(now_ns, segment, sender.incarnation)?;
        self.check_data(segment, start, coverage)?;
        self.check_backoff(now_ns, segment, start, coverage)?;
        Ok(Advance { acknowledged: self.max_ack > before.0, sent: self.max_sent > before.1 })
    }

    /// Ends the node's part in a connection that it has bound late. A late duplicate may then open another.
    pub fn hand_over(&mut self) {
        self.state = State::Closed;
        self.is_bound = true;
    }

    pub fn restart_backoff(&mut self) {
        self.unacked.clear();
    }

    /// Sets aside an unacknowledged SYN-ACK. The service may have kept no state for it (RFC 4987 section 3.6), so the
    /// next SYN-ACK may have a different ISN.
    pub fn forget_unacked_offer(&mut self) {
        if self.state == State::SynReceived && self.acked == 0 {
            self.offers.extend(self.offer.take());
            // The timestamps of cookies are not ordered relative to other timestamps.
            self.max_tsval = None;
        }
    }

    /// Returns whether a SYN-ACK is a second cookie, sent after the client acknowledged the first but before a node
    /// accepted that ACK. It has a different ISN or, from a new primary, an older timestamp. The client ignores it.
    pub fn is_late_cookie(&self, syn_ack: &Segment) -> bool {
        let is_other = self.offer.is_some_and(|offer| offer.iss != syn_ack.seq);
        let timestamps = syn_ack.timestamps.zip(self.max_tsval);
        let is_older = timestamps.is_some_and(|((value, _), max)| is_before(value, max));
        (is_other || is_older)
            && self.successor.is_none()
            && self.acked > 0
            && self.max_ack <= 1
            && self.max_sent <= 1
    }

    /// Selects the SYN-ACK that the client acknowledged, if several were sent.
    fn select_offer(&mut self, ack: u32) {
        let is_acked = |offer: &&Offer| offer.iss.wrapping_add(1) == ack;
        if self.state == State::SynReceived
            && self.acked == 0
            && let Some(offer) = self.offers.iter().find(is_acked)
        {
            self.offer = Some(*offer);
        }
    }

    fn check_syn_ack(&mut self, segment: &Segment) -> Result<(), String> {
        if !segment.has(flags::ACK) {
            return Err("SYN from the service lacks the ACK flag".to_owned());
        }
        match self.offer {
            None => {
                self.offer = Some(Offer {
                    iss: segment.seq,
                    scale: segment.scale.unwrap_or(0),
                    scaled: segment.scale.is_some() && self.client_scale.is_some(),
                    sack: segment.sack_permitted,
                    timestamps: segment.timestamps.is_some(),
                });
                if segment.sack_permitted && !self.client_sack {
                    return Err("SACK offered to a client that did not request it".to_owned());
                }
                if segment.timestamps.is_some() && self.client_tsval.is_none() {
                    return Err(
                        "timestamps offered to a client that did not request them".to_owned()
                    );
                }
                Ok(())
            }
            Some(Offer { iss, .. }) if iss == segment.seq => Ok(()),
            Some(Offer { iss, .. }) => {
                Err(format!("service ISN changed from {iss} to {}", segment.seq))
            }
        }
    }

    /// Checks that the ACK covers only received bytes, and that neither the ACK nor the right window edge moves
    /// backward, even after a takeover (RFC 9293 3.4, 3.8.6).
    fn check_ack(
        &mut self,
        segment: &Segment,
        current: bool,
        coverage: &Coverage,
    ) -> Result<(), String> {
        if !segment.has(flags::ACK) {
            return Err("segment from the service lacks the ACK flag".to_owned());
        }
        let ack = offset(segment.ack, self.irs, self.max_ack.max(1));
        let received = self.delivered.first_missing(0);
        if ack > received {
            return Err(format!(
                "ACK {ack} covers unreceived data: the nodes have only received up to {received}"
            ));
        }
        if current && ack < self.max_ack {
            return Err(format!("ACK moved backward from {} to {ack}", self.max_ack));
        }
        self.max_ack = self.max_ack.max(ack);
        let offer = self.offer.unwrap_or_default();
        let scale = if offer.scaled { offer.scale } else { 0 };
        // The window in a SYN is unscaled (RFC 7323 2.2, 2.4). Later segments round it up to the scale factor, which a
        // node that inherited only the SYN cannot know.
        let (shift, rounding) =
            if segment.has(flags::SYN) { (0, (1 << scale) - 1) } else { (scale, 0) };
        let edge = ack + (u64::from(segment.window) << shift);
        if current && edge + rounding < self.max_edge {
            return Err(format!("window edge moved backward from {} to {edge}", self.max_edge));
        }
        self.max_edge = self.max_edge.max(edge);
        if self.client_fin.is_some_and(|end| ack >= end) {
            self.state = match self.state {
                State::Established | State::SynReceived => State::CloseWait,
                State::FinWait1 => State::Closing,
                State::FinWait2 => State::TimeWait,
                other => other,
            };
        }
        for (start, end) in &segment.sack {
            let start = offset(*start, self.irs, ack);
            let end = offset(*end, self.irs, ack);
            // A block at or below the ACK, or inside another block, is a D-SACK (RFC 2883).
            coverage.count("service", if end <= ack { "D-SACK" } else { "SACK block" });
            if start >= end || !self.delivered.contains(start, end) {
                return Err(format!("SACK block {start}..{end} covers unreceived data"));
            }
        }
        let permitted = self.client_sack && self.offer.is_some_and(|offer| offer.sack);
        if !segment.sack.is_empty() && !permitted {
            return Err("SACK blocks sent although SACK was not negotiated".to_owned());
        }
        Ok(())
    }

    /// Checks the timestamp option (RFC 7323 3.2, 5).
    fn check_timestamps(&mut self, segment: &Segment, current: bool) -> Result<(), String> {
        let negotiated = self.offer.is_some_and(|offer| offer.timestamps);
        let Some((value, echo)) = segment.timestamps else {
            return if negotiated { Err("missing timestamp option".to_owned()) } else { Ok(()) };
        };
        if !negotiated {
            return Err("timestamp option sent although it was not negotiated".to_owned());
        }
        if let Some(max) = self.max_tsval
            && current
            && is_before(value, max)
        {
            return Err(format!("TSval moved backward from {max} to {value}"));
        }
        if self.max_tsval.is_none_or(|max| is_before(max, value)) {
            self.max_tsval = Some(value);
        }
        match self.client_tsval {
            Some(tsval) if is_before(tsval, echo) => {
                Err(format!("TSecr {echo} was never sent: the client's newest TSval is {tsval}"))
            }
            _ => Ok(()),
        }
    }

    fn check_data(
        &mut self,
        segment: &Segment,
        start: u64,
        coverage: &Coverage,
    ) -> Result<(), String> {
        let first = start + u64::from(segment.has(flags::SYN));
        let end = start + segment.len_seq();
        let data_end = first + segment.payload.len() as u64;
        if segment.payload.len() > self.client_mss {
            return Err(format!(
                "payload of {} bytes exceeds the client's MSS of {}",
                segment.payload.len(),
                self.client_mss
            ));
        }
        // Data must not exceed the window (RFC 9293 3.8.6). A SYN is sent before the window is known.
        if !segment.payload.is_empty() && data_end > self.edge {
            return Err(format!(
                "data up to {data_end} exceeds the window, which ends at {}",
                self.edge
            ));
        }
        if let Some(fin_at) = self.fin_at
            && (!segment.payload.is_empty() && data_end > fin_at
                || segment.has(flags::FIN) && data_end != fin_at)
        {
            return Err(format!("end of stream moved from {fin_at} to {data_end}"));
        }
        self.check_bytes(first, &segment.payload)?;
        if segment.len_seq() > 0 && self.transmitted.contains(start, end) {
            coverage.count("service", "retransmission");
        }
        self.transmitted.add(start, end);
        self.max_sent = self.max_sent.max(end);
        if segment.has(flags::FIN) && self.fin_at.is_none() {
            self.fin_at = Some(data_end);
            self.state = match self.state {
                State::Established | State::SynReceived => State::FinWait1,
                State::CloseWait => State::LastAck,
                other => other,
            };
        }
        Ok(())
    }

    /// Checks that a byte keeps the value of its first transmission, regardless of which node sends it.
    fn check_bytes(&mut self, first: u64, payload: &[u8]) -> Result<(), String> {
        if payload.is_empty() {
            return Ok(());
        }
        let at = (first - 1) as usize;
        let end = at + payload.len();
        if self.stream.len() < end {
            self.stream.resize(end, 0);
        }
        let new_ranges = self.transmitted.missing(first, first + payload.len() as u64);
        for (from, to) in new_ranges {
            let (from, to) = ((from - 1) as usize, (to - 1) as usize);
            self.stream[from..to].copy_from_slice(&payload[from - at..to - at]);
        }
        if self.stream[at..end] == *payload {
            return Ok(());
        }
        let other = self.stream[at..end].iter().zip(payload).position(|(was, is)| was != is);
        Err(format!("byte {} was sent with two different values", at + other.unwrap_or(0)))
    }

    /// Checks that each timeout doubles the next one (RFC 6298 5.5). The first interval may belong to a tail loss
    /// probe, and the second starts at that probe, so both are exempt.
    fn check_backoff(
        &mut self,
        now_ns: u64,
        segment: &Segment,
        start: u64,
        coverage: &Coverage,
    ) -> Result<(), String> {
        // Segments sent at the same instant belong to the same flight.
        let sends = |first: u64| segment.len_seq() > 0 && first == self.acked;
        if !sends(start) || self.unacked.back().is_some_and(|last| last.at_ns == now_ns) {
            return Ok(());
        }
        // A smaller path MTU triggers an immediate, shorter retransmission, which restarts the measurement.
        let other = |last: &Transmission| last.first != start || last.len > segment.payload.len();
        if self.unacked.back().is_some_and(other) {
            self.unacked.clear();
        }
        self.unacked.push_back(Transmission {
            at_ns: now_ns,
            first: start,
            len: segment.payload.len(),
        });
        if self.unacked.len() > MAX_UNACKED_SENDS {
            self.unacked.pop_front();
        }
        let times: Vec<u64> = self.unacked.iter().map(|sent| sent.at_ns).collect();
        let gaps: Vec<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        let [.., before, last] = gaps[..] else { return Ok(()) };
        if gaps.len() >= 4 {
            coverage.count("service", "consecutive timeouts");
            if before < MAX_RTO_NS && last < before * BACKOFF_PERCENT / 100 {
                return Err(format!(
                    "no backoff: retransmitted after {} ms, then after {} ms",
                    before / MS,
                    last / MS
                ));
            }
        }
        Ok(())
    }

    /// Returns the highest ACK that the service has sent.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.max_ack
    }
}

#[cfg(test)]
mod tests;
