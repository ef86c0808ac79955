//! The runner's state for one connection. It tracks the bases for relative sequence numbers and timestamps, and checks
//! the invariants that every packet must satisfy regardless of the script.

use std::collections::BTreeSet;

use engine::addr::Endpoint;

use super::ip::{Family, be16, be32};
use super::packet::{ACK, Packet, RST, SYN, TcpFields};
use super::syntax::{Number, Opt, Segment};

/// The MSS to assume if there is no MSS option (RFC 9293 MUST-15).
const DEFAULT_MSS: u16 = 536;
const DEFAULT_MSS_IPV6: u16 = 1220;
/// The shard's minimum MSS, which applies even if the peer advertises less.
const MIN_MSS: u16 = 88;
/// The peer's window until a script line sets a different one.
const DEFAULT_WINDOW: u16 = 65_535;

const END: u8 = 0;
const NOP: u8 = 1;
const MSS: u8 = 2;
const WINDOW_SCALE: u8 = 3;
const SACK_PERMITTED: u8 = 4;
const SACK: u8 = 5;
const TIMESTAMPS: u8 = 8;

pub struct Flow {
    /// The shard's endpoint.
    pub local: Endpoint,
    /// The peer's endpoint.
    pub remote: Endpoint,
    /// The peer's initial sequence number.
    pub isn: u32,
    /// The shard's initial sequence number, once it has been observed.
    pub iss: Option<u32>,
    /// The window that the peer advertised last.
    pub window: u16,
    /// One past the highest sequence number that the shard has sent.
    pub sent_end: u32,
    /// One past the highest sequence number that the peer has sent.
    pub peer_end: u32,
    /// All data that the service has written.
    pub written: Vec<u8>,
    /// The number of bytes that the service has read.
    pub read: usize,
    /// The events delivered to the service.
    pub events: BTreeSet<&'static str>,
    /// The peer's first TSval and the time at which it was sent.
    peer_timestamp: Option<(u32, u64)>,
    /// The shard's first and latest TSval.
    shard_timestamps: Option<(u32, u32)>,
    /// The peer's advertised MSS, and whether it offered window scaling.
    peer_mss: u16,
    peer_scales: bool,
    /// The window scale that the shard advertised.
    scale: Option<u8>,
    /// The highest ACK number and right window edge that the shard has sent.
    advertised: Option<(u32, u32)>,
    /// The flow label of the shard's packets.
    label: Option<u32>,
}

fn default_mss(endpoint: Endpoint) -> u16 {
    if endpoint.addr.is_ipv4() { DEFAULT_MSS } else { DEFAULT_MSS_IPV6 }
}

/// Returns the byte at offset `at` of the default payload, which is used unless the script specifies content.
pub fn pattern(at: usize) -> u8 {
    (at % 251) as u8
}

impl Flow {
    pub fn new(local: Endpoint, remote: Endpoint, isn: u32) -> Flow {
        let peer_mss = default_mss(local);
        Flow {
            local,
            remote,
            isn,
            iss: None,
            window: DEFAULT_WINDOW,
            sent_end: 0,
            peer_end: isn,
            written: Vec::new(),
            read: 0,
            events: BTreeSet::new(),
            peer_timestamp: None,
            shard_timestamps: None,
            peer_mss,
            peer_scales: false,
            scale: None,
            advertised: None,
            label: None,
        }
    }

    /// Resets the peer's state for a new connection with the initial sequence number `isn`.
    pub fn restart(&mut self, isn: u32) {
        self.isn = isn;
        self.peer_end = isn;
        self.read = 0;
        self.peer_timestamp = None;
        (self.peer_mss, self.peer_scales) = (default_mss(self.local), false);
    }

    /// Resolves a script number in the peer's sequence space to its value on the wire.
    pub fn peer_number(&self, number: Number) -> u32 {
        resolve(number, self.isn, self.peer_end)
    }

    /// Resolves a script number in the shard's sequence space to its value on the wire.
    pub fn shard_number(&self, number: Number) -> u32 {
        resolve(number, self.iss.unwrap_or(0), self.sent_end)
    }

    /// Formats one of the shard's sequence numbers relative to its ISN, as in a script.
    pub fn relative_to_iss(&self, raw: u32) -> String {
        relative(raw, self.iss.unwrap_or(0))
    }

    pub fn relative_to_isn(&self, raw: u32) -> String {
        relative(raw, self.isn)
    }

    /// Returns the shard's first TSval.
    pub fn first_timestamp(&self) -> u32 {
        self.shard_timestamps.map_or(0, |(first, _)| first)
    }

    /// Returns the payload of a segment that the peer sends.
    pub fn content(&self, segment: &Segment) -> Result<Vec<u8>, String> {
        let len = segment.len.ok_or("a segment sent by the peer needs an explicit length")?;
        if let Some(bytes) = &segment.content {
            let fits = bytes.len() == len;
            return if fits {
                Ok(bytes.clone())
            } else {
                Err(format!("content of {} bytes does not match the segment length", bytes.len()))
            };
        }
        let syn = u32::from(segment.flags & SYN != 0);
        let seq = self.peer_number(segment.seq.unwrap_or(Number::Last)).wrapping_add(syn);
        let first = seq.wrapping_sub(self.isn).wrapping_sub(1) as usize;
        Ok((first..first + len).map(pattern).collect())
    }

    /// Builds the header of a segment that the peer sends at `now_us`, and records its window and SYN options.
    pub fn header(&mut self, segment: &Segment, now_us: u64) -> TcpFields {
        if let Some(window) = segment.window {
            self.window = window;
        }
        let seq = self.peer_number(segment.seq.unwrap_or(Number::Last));
        let ack = if segment.flags & ACK != 0 { Some(Number::Last) } else { None };
        let options = match &segment.options {
            Some(options) => self.encode(options),
            None => self.default_options(segment.flags, now_us),
        };
        if segment.flags & SYN != 0 {
            self.record_syn_options(segment.options.as_deref().unwrap_or_default(), now_us);
        }
        TcpFields {
            source_port: self.remote.port,
            destination_port: self.local.port,
            seq,
            ack: segment.ack.or(ack).map_or(0, |ack| self.shard_number(ack)),
            flags: segment.flags,
            window: self.window,
            urgent: segment.urgent.unwrap_or(0),
            options,
            data_offset: segment.corruption.data_offset,
            reserved: segment.corruption.reserved,
        }
    }

    fn record_syn_options(&mut self, options: &[Opt], now_us: u64) {
        for option in options {
            match option {
                Opt::Mss(mss) => self.peer_mss = *mss,
                Opt::WindowScale(_) => self.peer_scales = true,
                Opt::Timestamps { value: Number::Relative(value), .. } => {
                    self.peer_timestamp = Some((*value as u32, now_us));
                }
                _ => {}
            }
        }
    }

    /// Returns the options for a segment that specifies none: timestamps if both sides have sent them.
    fn default_options(&self, flags: u8, now_us: u64) -> Vec<u8> {
        let (Some((value, since_us)), Some((_, last))) =
            (self.peer_timestamp, self.shard_timestamps)
        else {
            return Vec::new();
        };
        if flags & (SYN | RST) != 0 {
            return Vec::new();
        }
        let elapsed_ms = (now_us - since_us) / 1000;
        let value = value.wrapping_add(elapsed_ms as u32);
        let echo = Number::Raw(last);
        self.encode(&[Opt::Timestamps { value: Number::Raw(value), echo }])
    }

    /// Encodes `options` in wire format, in exactly the given order.
    fn encode(&self, options: &[Opt]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for option in options {
            match option {
                Opt::Mss(mss) => {
                    bytes.extend([MSS, 4]);
                    bytes.extend(mss.to_be_bytes());
                }
                Opt::WindowScale(shift) => bytes.extend([WINDOW_SCALE, 3, *shift]),
                Opt::SackPermitted => bytes.extend([SACK_PERMITTED, 2]),
                Opt::Timestamps { value, echo } => {
                    bytes.extend([TIMESTAMPS, 10]);
                    bytes.extend(self.peer_timestamp_value(*value).to_be_bytes());
                    bytes.extend(self.shard_timestamp_value(*echo).to_be_bytes());
                }
                Opt::Sack(blocks) => {
                    bytes.extend([SACK, 2 + 8 * blocks.len() as u8]);
                    for (start, end) in blocks {
                        bytes.extend(self.shard_number(*start).to_be_bytes());
                        bytes.extend(self.shard_number(*end).to_be_bytes());
                    }
                }
                Opt::Nop => bytes.push(NOP),
                Opt::End => bytes.push(END),
                Opt::Raw(raw) => bytes.extend(raw),
            }
        }
        bytes.resize(bytes.len().next_multiple_of(4), END);
        bytes
    }

    /// Resolves one of the peer's timestamps, which scripts give as absolute values.
    fn peer_timestamp_value(&self, number: Number) -> u32 {
        resolve(number, 0, self.peer_timestamp.map_or(0, |(value, _)| value))
    }

    /// Resolves one of the shard's timestamps, which scripts give relative to its first TSval.
    fn shard_timestamp_value(&self, number: Number) -> u32 {
        let (first, last) = self.shard_timestamps.unwrap_or_default();
        resolve(number, first, last)
    }

    /// Updates the state from a packet that the shard sent, and checks the invariants that apply to all packets.
    pub fn observe(&mut self, packet: &Packet, mtu: usize) -> Result<(), String> {
        let tcp = &packet.tcp;
        let options = options(&tcp.options)?;
        let syn = tcp.flags & SYN != 0;
        if syn && self.iss.is_none_or(|iss| iss != tcp.seq) {
            self.begin(tcp.seq);
        }
        for option in &options {
            match option {
                Opt::Timestamps { value, .. } => {
                    let value = self.peer_timestamp_value(*value);
                    let first = self.shard_timestamps.map_or(value, |(first, _)| first);
                    self.shard_timestamps = Some((first, value));
                }
                Opt::WindowScale(shift) if syn => self.scale = Some(*shift),
                Opt::Mss(_) | Opt::WindowScale(_) | Opt::SackPermitted if !syn => {
                    return Err(format!("{option:?} is only allowed in a SYN (RFC 9293 MUST-65)"));
                }
                _ => {}
            }
        }
        let len = packet.payload.len();
        if packet.ip.header_len() + 20 + tcp.options.len() + len > mtu {
            return Err("packet exceeds the MTU".to_owned());
        }
        let source = Endpoint::new(packet.ip.source, tcp.source_port);
        if source != self.local {
            return Err(format!("unexpected source {source}"));
        }
        self.check_label(packet)?;
        if len > 0 && len + tcp.options.len() > usize::from(self.peer_mss.max(MIN_MSS)) {
            return Err("segment exceeds the peer's MSS (RFC 9293 MUST-16)".to_owned());
        }
        let controls = (tcp.flags & SYN != 0) as u32 + (tcp.flags & 1) as u32;
        let end = tcp.seq.wrapping_add(len as u32 + controls);
        if tcp.flags & RST == 0 && end.wrapping_sub(self.sent_end) as i32 > 0 {
            self.sent_end = end;
        }
        if tcp.flags & (ACK | RST) == ACK { self.check_window(tcp, syn) } else { Ok(()) }
    }

    /// Checks that all IPv6 packets of a flow carry the same nonzero flow label (RFC 6437 3).
    fn check_label(&mut self, packet: &Packet) -> Result<(), String> {
        let label = packet.ip.flow_label;
        let first = *self.label.get_or_insert(label);
        if label != first {
            return Err(format!("flow label changed from {first:#x} to {label:#x}"));
        }
        let missing = packet.ip.family() == Family::V6 && label == 0;
        if missing { Err("missing flow label".to_owned()) } else { Ok(()) }
    }

    /// Resets the shard's state for a new incarnation of the connection.
    fn begin(&mut self, iss: u32) {
        self.iss.get_or_insert(iss);
        self.sent_end = iss;
        self.written.clear();
        (self.shard_timestamps, self.scale, self.advertised) = (None, None, None);
    }

    fn check_window(&mut self, tcp: &TcpFields, syn: bool) -> Result<(), String> {
        let scaled = self.peer_scales && !syn;
        let shift = if scaled { self.scale.unwrap_or(0) } else { 0 };
        let edge = tcp.ack.wrapping_add(u32::from(tcp.window) << shift);
        if let Some((ack, right)) = self.advertised {
            if (tcp.ack.wrapping_sub(ack) as i32) < 0 {
                return Err("acknowledgment number decreased".to_owned());
            }
            if (edge.wrapping_sub(right) as i32) < 0 {
                return Err("advertised window shrank (RFC 9293 SHLD-14)".to_owned());
            }
        }
        self.advertised = Some((tcp.ack, edge));
        Ok(())
    }
}

fn resolve(number: Number, first: u32, last: u32) -> u32 {
    match number {
        Number::Relative(n) => first.wrapping_add(n as u32),
        Number::Raw(raw) => raw,
        Number::Last | Number::Any => last,
    }
}

fn relative(raw: u32, base: u32) -> String {
    let distance = raw.wrapping_sub(base) as i32;
    if distance.unsigned_abs() < 1 << 30 { distance.to_string() } else { format!("={raw}") }
}

/// Decodes the TCP options of a packet that the shard sent. Numbers keep their wire values.
pub fn options(bytes: &[u8]) -> Result<Vec<Opt>, String> {
    let (mut options, mut rest) = (Vec::new(), bytes);
    while let [kind, tail @ ..] = rest {
        if *kind == END {
            let zeros = tail.iter().all(|byte| *byte == 0);
            return if zeros {
                Ok(options)
            } else {
                Err("nonzero option padding (RFC 9293 MUST-69)".to_owned())
            };
        }
        if *kind == NOP {
            rest = tail;
            continue;
        }
        let len = usize::from(*tail.first().ok_or("missing option length")?);
        let data = rest.get(2..len).ok_or("invalid option length")?;
        options.push(match (*kind, data.len()) {
            (MSS, 2) => Opt::Mss(be16(data, 0)),
            (WINDOW_SCALE, 1) => Opt::WindowScale(data[0]),
            (SACK_PERMITTED, 0) => Opt::SackPermitted,
            (TIMESTAMPS, 8) => Opt::Timestamps {
                value: Number::Raw(be32(data, 0)),
                echo: Number::Raw(be32(data, 4)),
            },
            (SACK, len) if len > 0 && len % 8 == 0 => {
                let blocks = data.chunks(8);
                let number = |block: &[u8], at| Number::Raw(be32(block, at));
                Opt::Sack(blocks.map(|block| (number(block, 0), number(block, 4))).collect())
            }
            _ => return Err(format!("unexpected option of kind {kind} and length {len}")),
        });
        rest = &rest[len..];
    }
    Ok(options)
}
