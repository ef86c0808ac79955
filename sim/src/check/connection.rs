//! One connection, as the wires saw it: what each segment of the service must keep to.
//!
//! Numbers are offsets from the initial sequence number of their direction, without wrapping: the
//! SYN has 0, the first byte 1.

use std::collections::VecDeque;

use super::marks::Marks;
use super::path::Path;
use super::ranges::Ranges;
use super::segment::{Segment, flags};
use crate::coverage::Coverage;
use crate::time::MS;

/// The run that sent a segment, and its epoch at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sender {
    /// Its epoch.
    pub epoch: u64,
    /// Which run of which node.
    pub incarnation: u64,
}

/// What a SYN-ACK of the service says.
#[derive(Clone, Copy, Debug, Default)]
struct Offer {
    iss: u32,
    scale: u8,
    scaled: bool,
    sack: bool,
    timestamps: bool,
}

/// What a segment of the service tells its client for the first time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Advance {
    /// It acknowledges more.
    pub acknowledged: bool,
    /// It has other numbers.
    pub sent: bool,
}

/// Transmissions of one segment in a row while the client is silent.
const MAX_UNACKED_SENDS: usize = 8;
/// Timeouts of a segment must grow at least by this, in percent.
const BACKOFF_PERCENT: u64 = 150;
/// Gaps beyond this are at the timer's ceiling.
const MAX_RTO_NS: u64 = 29_000 * MS;

/// A transmission that nothing of the client has answered yet.
#[derive(Clone, Copy, Debug)]
struct Transmission {
    at_ns: u64,
    /// Its first number, and its payload's length.
    first: u64,
    len: usize,
}

/// The service's state, as its segments tell it.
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

/// What is known of a connection.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The client's initial sequence number.
    irs: u32,
    client_scale: Option<u8>,
    client_mss: usize,
    client_sack: bool,
    /// What the nodes' cards have received of the client's numbers.
    delivered: Ranges,
    /// The same over all copies of the client's segments: what could have been logged.
    max_delivered: u64,
    client_fin: Option<u64>,
    /// TSvals of the client that a node has received: the newest.
    client_tsval: Option<u32>,

    /// The service's SYN-ACK, once there was one.
    offer: Option<Offer>,
    /// Others, from nodes without a memory of them: the client may have taken any.
    offers: Vec<Offer>,
    /// The service's bytes: what left first is what must leave ever after.
    stream: Vec<u8>,
    transmitted: Ranges,
    /// Of these, the ones that routers were allowed to mark.
    markable: Ranges,
    /// Its payload does not wait for the log.
    pub early: bool,
    fin_at: Option<u64>,
    /// Highest ACK of the client that a node has received, and right edge of its window.
    acked: u64,
    edge: u64,
    max_ack: u64,
    max_edge: u64,
    /// Behind the last number that left.
    max_sent: u64,
    max_tsval: Option<u32>,
    sender: Sender,
    marks: Marks,
    path: Path,
    /// Sends of the same first number since the client was last heard.
    unacked: VecDeque<Transmission>,
    /// The connection that a late copy of the client's SYN begins when this one is over.
    successor: Option<Box<Connection>>,
    /// When all was over, a late copy of the answer to a cookie has begun it another time. The
    /// client knows nothing of that.
    reopened: bool,
    /// The service's state.
    pub state: State,
    /// Either side has sent a RST.
    pub reset: bool,
}

/// Unwraps `number`, which lies near `near`.
fn offset(number: u32, base: u32, near: u64) -> u64 {
    let low = number.wrapping_sub(base);
    let ahead = low.wrapping_sub(near as u32) as i32;
    near.wrapping_add_signed(i64::from(ahead))
}

/// Whether clock `a` is before `b`.
fn is_before(a: u32, b: u32) -> bool {
    (a.wrapping_sub(b) as i32) < 0
}

/// An offset from here on is a number before the connection's first one: it is nothing of this connection.
const MAX_OFFSET: u64 = u32::MAX as u64 * 1024;

impl Connection {
    /// A connection that the client's SYN begins.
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
            reopened: false,
            state: State::SynReceived,
            reset: false,
        };
        connection.on_received(syn);
        connection
    }

    /// Whether `syn` begins this connection, and not another one on its flow.
    #[must_use]
    pub fn is_opened_by(&self, syn: &Segment) -> bool {
        self.irs == syn.seq
    }

    /// A node's card has received a segment of the client.
    pub fn on_received(&mut self, segment: &Segment) {
        self.reset |= segment.has(flags::RST);
        if (self.state == State::Closed || self.reset) && segment.has(flags::SYN) {
            self.successor = Some(Box::new(Connection::new(segment, self.sender)));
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
            // After a takeover, a node probes forwarded connections with made-up numbers.
            if ack > MAX_OFFSET {
                return;
            }
            let shift = if offer.scaled { self.client_scale.unwrap_or(0) } else { 0 };
            self.acked = self.acked.max(ack);
            self.edge = self.edge.max(ack + (u64::from(segment.window) << shift));
            self.update_state_on_ack();
        }
    }

    /// A node's card has received a segment that may answer a cookie.
    pub fn on_cookie_ack(&mut self, segment: &Segment) {
        let first = segment.seq == self.irs.wrapping_add(1) && segment.has(flags::ACK);
        self.reopened |= self.state == State::Closed && first;
    }

    /// A node's card received "packet too big" with this `mtu` (0 if absent). The run `handled_by` must act on it.
    pub fn on_too_big(&mut self, now_ns: u64, mtu: usize, handled_by: Option<u64>) {
        // What was too long is sent again at once.
        self.unacked.clear();
        if let Some(incarnation) = handled_by.filter(|_| mtu > 0) {
            self.path.reported(now_ns, mtu, incarnation);
        }
    }

    /// The state that the service will be in once it has read what it has received.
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

    /// A segment of the service leaves a node. Says whether the client learns something from it: an
    /// ACK of more than its SYN, or bytes.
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
        if self.reopened {
            coverage.count("service", "a late answer to a cookie began a connection again");
            return Ok(Advance::default());
        }
        if segment.has(flags::RST) {
            self.reset = true;
            coverage.count("service", "RST");
            return Ok(Advance::default());
        }
        // What an old primary still says is old; it must be true, but it is not news.
        let current = sender.epoch >= self.sender.epoch;
        if current && sender != self.sender {
            coverage.count("takeover of a connection in", &format!("{:?}", self.state));
            self.unacked.clear();
            self.sender = sender;
        }
        if segment.has(flags::SYN) {
            // A cookie has the same number each time.
            let is_closed = current && self.state == State::Closed;
            let another = is_closed || self.offer.is_some_and(|offer| offer.iss != segment.seq);
            if let Some(successor) = self.successor.take_if(|_| another) {
                coverage.count("service", "a late copy of a SYN began another connection");
                *self = *successor;
            }
            self.check_syn_ack(segment)?;
        }
        let Some(Offer { iss, .. }) = self.offer else {
            return Err("the service speaks before its SYN".to_owned());
        };
        let before = (self.max_ack, self.max_sent);
        self.check_ack(segment, current, coverage)?;
        self.check_timestamps(segment, current)?;
        let near = self.transmitted.first_missing(0);
        let start = offset(segment.seq, iss, near);
        let end = start + segment.len_seq();
        // An early retransmission may overtake the first transmission in the gate. Only that one may be marked.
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

    /// Nobody has acknowledged the service's SYN, and the service may have forgotten that there was
    /// one (RFC 4987 section 3.6): the next has another number.
    pub fn forget_unacked_offer(&mut self) {
        if self.state == State::SynReceived && self.acked == 0 {
            self.offers.extend(self.offer.take());
            // Cookies have their own order.
            self.max_tsval = None;
        }
    }

    /// Whether a SYN-ACK is another cookie, sent after the client has acknowledged the first but before a node has accepted
    /// that ACK. It has another ISN or, from a new primary, an older timestamp. The client ignores it.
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

    /// The client has answered one of several SYN-ACKs: that one counts.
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
            return Err("a SYN of the service has no ACK".to_owned());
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
                    return Err("SACK was offered to a client that had not".to_owned());
                }
                if segment.timestamps.is_some() && self.client_tsval.is_none() {
                    return Err("timestamps were offered to a client that had not".to_owned());
                }
                Ok(())
            }
            Some(Offer { iss, .. }) if iss == segment.seq => Ok(()),
            Some(Offer { iss, .. }) => {
                Err(format!("the service's ISN was {iss}, and is {} now", segment.seq))
            }
        }
    }

    /// RFC 9293 3.4, 3.8.6: the ACK covers only received bytes. Neither it nor the window's right edge goes back, even
    /// after a takeover.
    fn check_ack(
        &mut self,
        segment: &Segment,
        current: bool,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        if !segment.has(flags::ACK) {
            return Err("a segment of the service has no ACK".to_owned());
        }
        let ack = offset(segment.ack, self.irs, self.max_ack.max(1));
        let received = self.delivered.first_missing(0);
        if ack > received {
            return Err(format!("ACK of {ack}, but the nodes have received up to {received} only"));
        }
        if current && ack < self.max_ack {
            return Err(format!("the ACK goes back from {} to {ack}", self.max_ack));
        }
        self.max_ack = self.max_ack.max(ack);
        let offer = self.offer.unwrap_or_default();
        let scale = if offer.scaled { offer.scale } else { 0 };
        // RFC 7323 2.2, 2.4: a SYN says its window as it is. Said again in later segments it has
        // been rounded up, which a node that inherits the SYN alone knows nothing of.
        let (shift, rounding) =
            if segment.has(flags::SYN) { (0, (1 << scale) - 1) } else { (scale, 0) };
        let edge = ack + (u64::from(segment.window) << shift);
        if current && edge + rounding < self.max_edge {
            return Err(format!("the window's edge goes back from {} to {edge}", self.max_edge));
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
            // A block at or below the ACK, or within another, is a D-SACK (RFC 2883).
            coverage.count("service", if end <= ack { "D-SACK" } else { "SACK block" });
            if start >= end || !self.delivered.contains(start, end) {
                return Err(format!("SACK of {start}..{end}, of which something never came"));
            }
        }
        let permitted = self.client_sack && self.offer.is_some_and(|offer| offer.sack);
        if !segment.sack.is_empty() && !permitted {
            return Err("SACK blocks without permission".to_owned());
        }
        Ok(())
    }

    /// RFC 7323 3.2, 5.
    fn check_timestamps(&mut self, segment: &Segment, current: bool) -> Result<(), String> {
        let negotiated = self.offer.is_some_and(|offer| offer.timestamps);
        let Some((value, echo)) = segment.timestamps else {
            return if negotiated { Err("a timestamp is missing".to_owned()) } else { Ok(()) };
        };
        if !negotiated {
            return Err("a timestamp that was not agreed on".to_owned());
        }
        if let Some(max) = self.max_tsval
            && current
            && is_before(value, max)
        {
            return Err(format!("TSval goes back from {max} to {value}"));
        }
        if self.max_tsval.is_none_or(|max| is_before(max, value)) {
            self.max_tsval = Some(value);
        }
        match self.client_tsval {
            Some(tsval) if is_before(tsval, echo) => {
                Err(format!("TSecr {echo} was never sent: the client's newest is {tsval}"))
            }
            _ => Ok(()),
        }
    }

    fn check_data(
        &mut self,
        segment: &Segment,
        start: u64,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let first = start + u64::from(segment.has(flags::SYN));
        let end = start + segment.len_seq();
        let data_end = first + segment.payload.len() as u64;
        if segment.payload.len() > self.client_mss {
            return Err(format!(
                "{} bytes, the client's MSS is {}",
                segment.payload.len(),
                self.client_mss
            ));
        }
        // RFC 9293 3.8.6: nothing beyond the window. A SYN has no window yet.
        if !segment.payload.is_empty() && data_end > self.edge {
            return Err(format!("data up to {data_end}, the window ends at {}", self.edge));
        }
        if let Some(fin_at) = self.fin_at
            && (!segment.payload.is_empty() && data_end > fin_at
                || segment.has(flags::FIN) && data_end != fin_at)
        {
            return Err(format!("the stream had ended at {fin_at}, and now goes to {data_end}"));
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

    /// A byte that left once is that byte for ever, whichever node says it.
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
        Err(format!("byte {} left with two values", at + other.unwrap_or(0)))
    }

    /// RFC 6298 5.5: each timeout doubles the next one. The first gap may be that of a tail loss
    /// probe, the second begins with it.
    fn check_backoff(
        &mut self,
        now_ns: u64,
        segment: &Segment,
        start: u64,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        // Two segments at one moment are one flight.
        let sends = |first: u64| segment.len_seq() > 0 && first == self.acked;
        if !sends(start) || self.unacked.back().is_some_and(|last| last.at_ns == now_ns) {
            return Ok(());
        }
        // A router that names a smaller size has the segment sent again at once, and shorter.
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
            coverage.count("service", "timeouts in a row");
            if before < MAX_RTO_NS && last < before * BACKOFF_PERCENT / 100 {
                return Err(format!(
                    "sent again after {} ms, then after {} ms: no backoff",
                    before / MS,
                    last / MS
                ));
            }
        }
        Ok(())
    }

    /// How far the service has acknowledged the client's bytes.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.max_ack
    }
}

#[cfg(test)]
mod tests;
