//! The translation that two handshakes require, derived without the product's code.
//!
//! | field | rule |
//! |---|---|
//! | sequence and ACK numbers, SACK edges | shifted by the distance between the first bytes on the two flows |
//! | timestamp | shifted by a constant, so that it does not go backward for the receiver |
//! | echo | shifted back; the echo of a node's timestamp becomes one that the receiver has sent |
//! | window | converted to the receiver's scale, and rounded down |

use super::leg::Leg;
use super::{BACKEND, CLIENT};
use crate::check::connection::is_before;
use crate::check::raw::Raw;
use crate::check::segment::{Segment, flags};

type Verdict<T> = Result<T, &'static str>;

/// One endpoint's handshake with the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Side {
    /// The sequence number of the first byte that the endpoint sends to the other.
    first_sent: u32,
    /// The sequence number of the first byte that it receives from the other.
    first_received: u32,
    /// The shift count of the windows that the endpoint sends.
    send_scale: u8,
    /// The shift count that it applies to the windows that it receives.
    receive_scale: u8,
    syn_window: u16,
    /// The timestamp of the node's SYN or SYN-ACK, and the node's newest one on this flow.
    own_clock: Option<[u32; 2]>,
    /// The endpoint's newest timestamp at the binding.
    last_clock: u32,
    /// What is added to the endpoint's timestamps, once a packet has shown it.
    clock_shift: Option<u32>,
}

impl Side {
    fn new(leg: &Leg, syn: &Segment, own: &Segment) -> Side {
        let (send_scale, receive_scale) = syn.scale.zip(own.scale).unwrap_or_default();
        let own_clock = own.timestamps.map(|(at, _)| [at, leg.own_clock.newest.unwrap_or(at)]);
        Side {
            first_sent: syn.seq.wrapping_add(1),
            first_received: own.seq.wrapping_add(1),
            send_scale,
            receive_scale,
            syn_window: syn.window,
            own_clock,
            last_clock: leg.clock.newest.unwrap_or(0),
            clock_shift: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Translation {
    sides: [Side; 2],
    /// The PROXY header that the backend receives first.
    header: Vec<u8>,
    /// How much of that header and of the client's first bytes the node has sent itself.
    held_sent: usize,
    /// The length of the client's own PROXY header.
    consumed: usize,
}

/// Checks that two handshakes, each given as its SYN and SYN-ACK, let their endpoints exchange packets.
fn check_options(client: [&Segment; 2], backend: [&Segment; 2]) -> Verdict<()> {
    let options = |[syn, syn_ack]: [&Segment; 2]| {
        [
            syn.sack_permitted && syn_ack.sack_permitted,
            syn.timestamps.is_some() && syn_ack.timestamps.is_some(),
            syn.has(flags::ECE) && syn_ack.has(flags::ECE),
        ]
    };
    if options(client) != options(backend) {
        return Err("its endpoints disagree on SACK, timestamps or ECN");
    }

    let [to_client, _] = client.map(|segment| segment.mss.unwrap_or(536));
    let [from_backend, to_backend] = backend.map(|segment| segment.mss.unwrap_or(536));
    let from_client = to_client.min(client[1].mss.unwrap_or(536));
    if from_backend > to_client || from_client > to_backend {
        return Err("an endpoint may exceed the other's MSS");
    }
    Ok(())
}

impl Translation {
    /// Returns the translation for each combination of SYN-ACKs that the endpoints and the node may have accepted.
    pub fn between(
        [client, backend]: [&Leg; 2],
        consumed: usize,
        header: &[u8],
    ) -> Result<Vec<Translation>, String> {
        let (mut translations, mut error) = (Vec::new(), "a handshake is incomplete");
        let syns = client.syns.first().zip(backend.own_syns.last());

        for offer in &client.own_syns {
            for (reply, (syn, own_syn)) in backend.syns.iter().filter_map(|it| Some((it, syns?))) {
                let mut sides = [Side::new(client, syn, offer), Side::new(backend, reply, own_syn)];
                let first = sides[CLIENT].first_sent.wrapping_add(consumed as u32);
                sides[CLIENT].first_sent = first;
                sides[BACKEND].first_received = own_syn.seq.wrapping_add(1 + header.len() as u32);

                let checked = match client.own_ack {
                    Some(ack) if is_before(first, ack) => {
                        Err("the node has acknowledged bytes that the backend must get")
                    }
                    _ if client.has_sack_behind_gap() => {
                        Err("a SACK block has covered bytes that are dropped")
                    }
                    _ => check_options([syn, offer], [own_syn, reply]),
                };
                let header = header.to_vec();
                match checked {
                    Ok(()) => {
                        translations.push(Translation { sides, header, held_sent: 0, consumed })
                    }
                    Err(reason) => error = reason,
                }
            }
        }

        match translations.is_empty() {
            true => Err(format!("connection was bound late although {error}")),
            false => Ok(translations),
        }
    }

    /// Returns what is added to the sequence numbers of the side `from`.
    fn shift(&self, from: usize) -> u32 {
        self.sides[1 - from].first_received.wrapping_sub(self.sides[from].first_sent)
    }

    /// Returns the field that announces a window of `bytes` to the side `to`.
    fn window_field(&self, to: usize, bytes: u32) -> u16 {
        u16::try_from(bytes >> self.sides[to].receive_scale).unwrap_or(u16::MAX)
    }

    fn window(&self, to: usize, window: u16) -> u16 {
        self.window_field(to, u32::from(window) << self.sides[1 - to].send_scale)
    }

    /// Checks a segment that the node has generated. Returns the translation that applies afterward.
    pub fn check_own(&self, legs: [&Leg; 2], to: usize, segment: &Segment) -> Verdict<Translation> {
        if segment.has(flags::SYN | flags::FIN) || !segment.sack.is_empty() {
            return Err("the node sent a SYN, a FIN or a SACK block of its own");
        }
        let [receiver, sender] = [self.sides[to], self.sides[1 - to]];
        let is_empty = segment.payload.is_empty();

        // A probe is outside the receiver's window, so its other fields have no effect.
        let probe_window = if to == BACKEND { self.window(to, u16::MAX) } else { u16::MAX };
        let is_probe = segment.flags == flags::ACK && segment.window == probe_window;
        let ends_handshake = to == BACKEND && segment.seq == receiver.first_received;
        if is_empty && (segment.has(flags::RST) || is_probe && !ends_handshake) {
            return Ok(self.clone());
        }

        let first_window = self.window_field(to, sender.syn_window.into());
        if segment.window > first_window.max(self.window(to, legs[1 - to].max_window)) {
            return Err("the node announced a larger window than the other endpoint");
        }
        if to == BACKEND {
            return self.check_first_bytes(legs[CLIENT], segment);
        }

        let acknowledges_header = is_empty && segment.ack == receiver.first_sent;
        acknowledges_header
            .then(|| self.clone())
            .ok_or("the node sent data, or acknowledged bytes that the backend must get")
    }

    /// Checks the PROXY header and the ACK of the backend's handshake, which the node may repeat, or the bytes that it
    /// has held, which it sends once.
    fn check_first_bytes(&self, client: &Leg, segment: &Segment) -> Verdict<Translation> {
        let backend = self.sides[BACKEND];
        if segment.seq == backend.first_received && segment.payload.is_empty() {
            return Ok(self.clone());
        }

        let header_seq = backend.first_received.wrapping_sub(self.header.len() as u32);
        if segment.seq == header_seq && segment.payload == self.header {
            let held_sent = self.held_sent.max(self.header.len());
            return Ok(Translation { held_sent, ..self.clone() });
        }

        let stream = [&self.header, &client.first_bytes()[self.consumed..]].concat();
        let is_next = segment.seq == header_seq.wrapping_add(self.held_sent as u32)
            && segment.ack == backend.first_sent
            && !segment.payload.is_empty()
            && stream[self.held_sent..].starts_with(&segment.payload);
        if !is_next {
            return Err("the node sent something other than the PROXY header and the first bytes");
        }

        let mut next = self.clone();
        next.held_sent += segment.payload.len();
        if let Some(([_, newest], (value, _))) =
            next.sides[BACKEND].own_clock.as_mut().zip(segment.timestamps)
        {
            *newest = value;
        }
        Ok(next)
    }

    /// Checks a forwarded segment. Returns a translation for each segment of the other endpoint that explains it.
    pub fn check_forwarded(
        &self,
        legs: [&Leg; 2],
        to: usize,
        packet: &Raw<'_>,
        segment: &Segment,
    ) -> Verdict<Vec<Translation>> {
        let from = 1 - to;
        let sources = legs[from].sources_of(packet, segment.seq.wrapping_sub(self.shift(from)));
        let mut error = "received a packet that the other endpoint did not send";
        let mut translations = Vec::new();

        for source in sources.iter().rev().filter(|source| self.is_ack_of(to, source, segment)) {
            match self.check_fields(legs, to, source, segment) {
                Ok(next) if next == *self => return Ok(vec![next]),
                Ok(next) => translations.push(next),
                Err(reason) => error = reason,
            }
        }
        if translations.is_empty() { Err(error) } else { Ok(translations) }
    }

    fn is_ack_of(&self, to: usize, source: &Segment, segment: &Segment) -> bool {
        if !source.has(flags::ACK) {
            return segment.ack == source.ack;
        }

        // The client is unaware of the PROXY header, so an ACK that falls short of the header's end is raised.
        let ack = source.ack.wrapping_sub(self.shift(to));
        let first = self.sides[to].first_sent;
        let may_be_raised =
            to == CLIENT && (1..=self.header.len() as u32).contains(&first.wrapping_sub(ack));
        segment.ack == ack || may_be_raised && segment.ack == first
    }

    fn check_fields(
        &self,
        legs: [&Leg; 2],
        to: usize,
        source: &Segment,
        segment: &Segment,
    ) -> Verdict<Translation> {
        let back = |edge: u32| edge.wrapping_sub(self.shift(to));
        let blocks = source.sack.iter().map(|&(start, end)| (back(start), back(end)));
        if !blocks.eq(segment.sack.iter().copied()) {
            return Err("a SACK block was not translated");
        }
        if segment.window != self.window(to, source.window) {
            return Err("the window was not converted to the receiver's scale");
        }

        let mut next = self.clone();
        let Some((sent, received)) = source.timestamps.zip(segment.timestamps) else {
            return Ok(next);
        };
        let shift = received.0.wrapping_sub(sent.0);
        if *next.sides[1 - to].clock_shift.get_or_insert(shift) != shift {
            return Err("the offset of the timestamps changed");
        }

        let last = self.sides[1 - to].last_clock.wrapping_add(shift);
        if self.sides[to].own_clock.is_some_and(|[_, newest]| is_before(last, newest)) {
            return Err("the timestamps went backward at the binding");
        }
        if source.has(flags::ACK) && !self.is_echo_of(legs, to, sent.1, received.1) {
            return Err("the echo of a timestamp was not mapped back");
        }
        Ok(next)
    }

    fn is_echo_of(&self, legs: [&Leg; 2], to: usize, sent: u32, received: u32) -> bool {
        let is_receivers = legs[to].clock.values.contains(&received);
        let echoes_node = legs[1 - to].own_clock.values.contains(&sent)
            || self.sides[1 - to].own_clock.is_some_and(|values| values.contains(&sent));
        if echoes_node {
            return is_receivers;
        }

        // Otherwise it echoes a probe, or a timestamp that came with the PROXY header.
        let Some(shift) = self.sides[to].clock_shift else { return true };
        let original = sent.wrapping_sub(shift);
        received == original || is_receivers && is_before(original, self.sides[to].last_clock)
    }
}
