//! SYN cookies (RFC 4987 3.6). The sequence number and timestamp of the SYN-ACK encode everything needed from the SYN,
//! so no state is stored until the client completes the handshake.
//!
//! ```text
//! ISN:   | keyed hash, 28 bits | MSS, 3 bits | tick, 1 bit |
//! TSval: | high bits of the clock | ECN, 1 bit | SACK, 1 bit | scale, 4 bits |
//! ```
//!
//! The hash covers the flow, the client's ISN and the other encoded fields. The MSS is rounded down to one of eight
//! values. A client without timestamps gets no window scaling, SACK or ECN, because there is nowhere to encode them. A
//! cookie is valid for 33 to 67 s after the time on its clock.
//!
//! That clock must not be ahead of the node that completes the handshake. The node could otherwise reject the cookie,
//! or send timestamps that the client discards as old (RFC 7323 5.3). The [guard](crate::guard) chooses the clock.

use crate::seq::SeqNumber;
use crate::settings::{Ecn, Settings};
use crate::tcp::rack::timestamp;
use crate::tcp::tcb::{advertised_mss, default_mss, initial_recv_limit, window_scale};
use crate::tcp::{ecn, isn};
use crate::time::Instant;
use crate::wire::segment::{Segment, SegmentHeader};
use crate::wire::tcp::{Flags, Options, Timestamps};

/// A tick lasts 2^25 µs (33.6 s). A cookie is valid for the rest of its tick and all of the next.
const TICK_BITS: u32 = 25;
/// The maximum lifetime of a cookie, in microseconds.
pub(crate) const LIFETIME_US: u64 = 2 << TICK_BITS;

/// The MSS values that a cookie can encode, in ascending order: the minimum we accept, the IPv4 default, the IPv6
/// minimum, tunnels, PPPoE, Ethernet with IPv6 and with IPv4, and jumbo frames.
const SIZES: [u16; 8] = [88, 536, 1220, 1360, 1412, 1440, 1460, 8960];

/// Mask of the TSval bits that encode options.
const OPTION_BITS: u32 = 0x3f;
/// The window scale value that encodes a client without window scaling.
const UNSCALED: u8 = 15;
const SACK: u8 = 1 << 4;
const ECN: u8 = 1 << 5;
/// The `options` value that is hashed for a client without timestamps.
const NO_TIMESTAMPS: u8 = 0xff;

/// The inputs to a cookie's keyed hash, in addition to the flow.
#[derive(Clone, Copy)]
struct Cookie {
    client_isn: SeqNumber,
    tick: u64,
    size: u8,
    options: u8,
}

impl Cookie {
    fn ecn(self) -> bool {
        self.options != NO_TIMESTAMPS && self.options & ECN != 0
    }

    fn sequence(self, config: &Settings, syn: &Segment<'_>) -> SeqNumber {
        let hash = isn::cookie(
            &config.isn_key,
            &syn.flow,
            [
                self.client_isn.0,
                self.tick as u32,
                u32::from_be_bytes([0, 0, self.size, self.options]),
            ],
        );
        SeqNumber(hash << 4 | u32::from(self.size) << 1 | (self.tick & 1) as u32)
    }
}

/// Builds the stateless SYN-ACK for `syn`.
pub(crate) fn syn_ack(
    config: &Settings,
    service: u16,
    syn: &Segment<'_>,
    clock: Instant,
) -> SegmentHeader {
    let offered = &syn.options;
    let size =
        SIZES.iter().rposition(|&size| size <= offered.mss.unwrap_or(default_mss(&syn.flow)));
    let timestamps = offered.timestamps.filter(|_| config.tcp.timestamps);
    let cookie = Cookie {
        client_isn: syn.seq,
        tick: tick(clock),
        size: size.unwrap_or(0) as u8,
        options: timestamps.map_or(NO_TIMESTAMPS, |_| option_bits(config, syn)),
    };
    let service = &config.services[usize::from(service)];
    let options = decode_options(cookie, timestamps);
    let ts_clock = || timestamp(clock, isn::timestamp_offset(&config.isn_key, &syn.flow));
    SegmentHeader {
        flow: syn.flow,
        seq: cookie.sequence(config, syn),
        ack: syn.seq + 1,
        flags: Flags::SYN | Flags::ACK | if cookie.ecn() { Flags::ECE } else { Flags(0) },
        window: initial_recv_limit(service).min(0xffff) as u16,
        options: Options {
            mss: Some(advertised_mss(&syn.flow, config, service)),
            window_scale: options.window_scale.map(|_| window_scale(config, service)),
            timestamps: timestamps.map(|theirs| Timestamps {
                value: encode_timestamp(ts_clock(), cookie.options),
                echo: theirs.value,
            }),
            sack_permitted: options.sack_permitted,
            ..Options::default()
        },
    }
}

/// Reconstructs the SYN of the handshake that `ack` completes, if the cookie is valid at `now`.
pub(crate) fn reconstruct_syn<'a>(
    config: &Settings,
    ack: &Segment<'a>,
    now: Instant,
) -> Option<Segment<'a>> {
    let flags = ack.flags;
    if !flags.ack() || flags.syn() || flags.rst() {
        return None;
    }
    let iss = ack.ack - 1;
    let current = tick(now);
    let cookie = Cookie {
        client_isn: ack.seq - 1,
        tick: current.checked_sub((current ^ u64::from(iss.0)) & 1)?,
        size: (iss.0 >> 1 & 7) as u8,
        options: ack.options.timestamps.map_or(NO_TIMESTAMPS, |t| (t.echo & OPTION_BITS) as u8),
    };
    if cookie.sequence(config, ack) != iss {
        return None;
    }
    Some(Segment {
        seq: cookie.client_isn,
        ack: SeqNumber(0),
        flags: if cookie.ecn() { Flags::SYN | ecn::SETUP_FLAGS } else { Flags::SYN },
        options: decode_options(cookie, ack.options.timestamps),
        payload: &[],
        ..ack.clone()
    })
}

fn tick(now: Instant) -> u64 {
    now.as_micros() >> TICK_BITS
}

fn option_bits(config: &Settings, syn: &Segment<'_>) -> u8 {
    let offered = &syn.options;
    let scale = offered.window_scale.filter(|_| config.tcp.window_scaling);
    let sack = offered.sack_permitted && config.tcp.sack;
    let ecn = config.tcp.ecn != Ecn::Off && ecn::is_requested(syn);
    scale.map_or(UNSCALED, |scale| scale.min(14))
        | if sack { SACK } else { 0 }
        | if ecn { ECN } else { 0 }
}

/// Decodes the SYN options stored in a cookie.
fn decode_options(cookie: Cookie, timestamps: Option<Timestamps>) -> Options {
    let bits = if cookie.options == NO_TIMESTAMPS { UNSCALED } else { cookie.options };
    let scale = bits & 0xf;
    Options {
        mss: Some(SIZES[usize::from(cookie.size & 7)]),
        window_scale: (scale != UNSCALED).then_some(scale),
        timestamps,
        sack_permitted: bits & SACK != 0,
        ..Options::default()
    }
}

/// Returns the latest timestamp, no later than `clock`, whose low bits are `options`.
fn encode_timestamp(clock: u32, options: u8) -> u32 {
    let value = clock & !OPTION_BITS | u32::from(options);
    if clock.wrapping_sub(value) as i32 >= 0 { value } else { value.wrapping_sub(OPTION_BITS + 1) }
}
