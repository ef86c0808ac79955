//! Per-connection path MTU discovery.
//!
//! - An ICMP error lowers the MTU (RFC 1191, RFC 8201) if it quotes a sequence number in flight. On IPv4, values below
//!   552 bytes are raised to 552. On IPv6, values below 1280 are ignored. Oversized segments are retransmitted
//!   immediately, without changing the congestion window.
//! - If no ICMP error arrives, timeouts reveal the black hole (RFC 4821 7.7). Two consecutive timeouts of a larger
//!   segment lower the MTU to 1280 bytes. On IPv4, two more lower it to 552.
//! - Ten minutes after an ICMP error, or one minute after timeouts, a single segment of the next common size probes
//!   whether the path MTU has increased (RFC 4821 7.3). A lost probe costs one retransmission.
//!
//! Other ICMP errors can abort a connection attempt, but never an established connection (RFC 1122 4.2.3.9, RFC 5927
//! 5.2). Connections do not share path MTU information.

use crate::settings::Settings;
use crate::tcp::recovery::Phase;
use crate::tcp::scoreboard::SentSlab;
use crate::tcp::tcb::{TIMESTAMPS_LEN, Tcb, TcbFlags};
use crate::tcp::{Context, State};
use crate::time::Instant;
use crate::wire::icmp_error::{IcmpError, IcmpErrorKind};
use crate::wire::segment::ip_header_len;
use crate::wire::{ipv6, tcp};

/// The smallest IPv4 path MTU that we accept, as a defense against forged ICMP errors (RFC 5927 7.2).
const MIN_PATH_MTU: u16 = 552;
/// Fallback MTUs for a black hole. The first fits through any tunnel, and the second through any IPv4 path.
const BLACK_HOLE_MTUS: [u16; 2] = [1280, MIN_PATH_MTU];
/// The number of consecutive timeouts before each fallback.
const BLACK_HOLE_TIMEOUTS: u8 = 2;
/// Common path MTUs (RFC 1191 7.1): Ethernet with and without tunnel overhead, and jumbo frames.
const PLATEAUS: [u16; 10] = [1006, 1280, 1400, 1420, 1480, 1492, 1500, 4352, 8166, 9000];
/// Delays before probing for a larger MTU, in units of [`Instant::coarse_seconds`]. The first applies after an ICMP
/// error (RFC 1191 6.3 recommends 10 minutes), and the second after timeouts.
const WAIT_AFTER_ICMP: u16 = 572;
const WAIT_AFTER_TIMEOUTS: u16 = 57;
/// The number of full segments that must follow a probe, so that their delivery reveals a lost probe.
const SEGMENTS_AFTER_PROBE: u32 = 4;

/// Path MTU state other than [`Tcb::mss`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Path {
    /// The largest payload that both endpoints allow, in bytes. Equals `mss` unless the path MTU is lower.
    pub limit: u16,
    /// The time of the next probe for a larger MTU, as the low 16 bits of [`Instant::coarse_seconds`].
    pub probe_at: u16,
}

impl Path {
    fn delay_probe(&mut self, now: Instant, seconds: u16) {
        self.probe_at = (now.coarse_seconds() as u16).wrapping_add(seconds);
    }

    fn is_probe_due(self, now: Instant) -> bool {
        (now.coarse_seconds() as u16).wrapping_sub(self.probe_at) < 1 << 15
    }
}

/// Returns the header length of a data segment, including options.
fn header_len(tcb: &Tcb) -> u16 {
    let fixed = (ip_header_len(tcb.flow.local.addr) + tcp::HEADER_LEN) as u16;
    fixed + if tcb.has(TcbFlags::TIMESTAMPS) { TIMESTAMPS_LEN } else { 0 }
}

/// Returns the smallest path MTU that we accept for this connection.
fn min_mtu(tcb: &Tcb) -> u16 {
    if tcb.flow.local.addr.is_ipv4() { MIN_PATH_MTU } else { ipv6::MIN_MTU }
}

/// Returns the largest payload that fits in a reported MTU.
fn mss_for_mtu(tcb: &Tcb, mtu: u16) -> u16 {
    mtu.max(min_mtu(tcb)) - header_len(tcb)
}

/// Returns whether an ICMP error would affect the connection. A genuine error must quote a segment that is in flight
/// (RFC 5927 4.1).
pub(crate) fn accepts(tcb: &Tcb, slab: &SentSlab, error: &IcmpError) -> bool {
    if error.seq.lt(tcb.snd_una) || error.seq.ge(tcb.snd_nxt) {
        return false;
    }
    match error.kind {
        // RFC 8201 4: ignore a reported MTU below the IPv6 minimum.
        IcmpErrorKind::TooBig { mtu } if mtu < ipv6::MIN_MTU && !tcb.flow.local.addr.is_ipv4() => {
            false
        }
        IcmpErrorKind::TooBig { mtu } => {
            let max_payload = mss_for_mtu(tcb, mtu);
            let too_large = |sent: &crate::tcp::scoreboard::Sent| {
                sent.payload_len() > max_payload && !sent.is_lost() && !sent.is_sacked()
            };
            tcb.state.is_synchronized()
                && (max_payload < tcb.mss || tcb.sent.iter(slab).any(too_large))
        }
        // RFC 5927 5.2: ICMP never aborts a synchronized connection.
        IcmpErrorKind::Hard => tcb.state == State::SynSent,
        IcmpErrorKind::Soft => false,
    }
}

/// Handles an ICMP error for this connection.
pub(crate) fn on_icmp_error(tcb: &mut Tcb, cx: &mut Context<'_>, error: &IcmpError) {
    if !accepts(tcb, &cx.shared.sent, error) {
        cx.shared.counters.icmp_ignored += 1;
        return;
    }
    match error.kind {
        IcmpErrorKind::TooBig { mtu } => on_path_mtu(tcb, cx, mtu),
        IcmpErrorKind::Hard => {
            cx.shared.counters.icmp_aborts += 1;
            tcb.drop_silently();
        }
        IcmpErrorKind::Soft => {}
    }
}

/// Lowers the path MTU to `mtu` and immediately retransmits oversized segments as smaller ones. This is not treated as
/// congestion (RFC 4821 7.6.2).
pub(crate) fn on_path_mtu(tcb: &mut Tcb, cx: &mut Context<'_>, mtu: u16) {
    let max_payload = mss_for_mtu(tcb, mtu);
    cx.shared.counters.path_mtu_told += 1;
    tcb.mss = tcb.mss.min(max_payload);
    tcb.path.delay_probe(cx.now, WAIT_AFTER_ICMP);
    let lost =
        tcb.sent.mark_lost(&mut cx.shared.sent, |sent| Some(sent.payload_len() > max_payload));
    if lost > 0 {
        enter_repair(tcb);
    }
}

/// Limits the segment size to what the configured MTU allows. A retransmission splits any larger segment in flight.
pub(crate) fn fit_mtu(tcb: &mut Tcb, config: &Settings) {
    tcb.path.limit = tcb.path.limit.min(config.mtu - header_len(tcb));
    tcb.mss = tcb.mss.min(tcb.path.limit);
}

/// Enters the repair phase for a loss that was not caused by congestion.
pub(crate) fn enter_repair(tcb: &mut Tcb) {
    if !tcb.recovery.is_open() {
        return;
    }
    if tcb.recovery.is_reducing() {
        tcb.congestion.recovered(tcb.mss);
    }
    tcb.recovery.phase = Phase::Repair;
    tcb.recovery.point = tcb.snd_nxt;
    tcb.rack.clear_probe();
}

/// Detects a black hole and falls back to smaller segments after repeated timeouts (RFC 4821 7.7).
pub(crate) fn on_timeout(tcb: &mut Tcb, cx: &mut Context<'_>) {
    let timeouts = tcb.rtt.backoff();
    if timeouts == 0 || !timeouts.is_multiple_of(BLACK_HOLE_TIMEOUTS) {
        return;
    }
    let (headers, floor) = (header_len(tcb), min_mtu(tcb));
    let candidates = BLACK_HOLE_MTUS.into_iter().filter(|mtu| *mtu >= floor);
    // Even a partial segment can exceed the path MTU, so the new MSS must be below the segment's length.
    let len = tcb.sent.first(&cx.shared.sent).map_or(0, |sent| sent.payload_len()).min(tcb.mss);
    if let Some(mss) = candidates.map(|mtu| mtu - headers).find(|mss| *mss < len) {
        cx.shared.counters.black_holes += 1;
        tcb.mss = mss;
        tcb.path.delay_probe(cx.now, WAIT_AFTER_TIMEOUTS);
    }
}

/// Returns the payload length for an MTU probe, if one is due and its loss would be detected quickly (RFC 4821 7.4).
pub(crate) fn probe_len(tcb: &Tcb, now: Instant) -> Option<u16> {
    if !tcb.path.is_probe_due(now) || tcb.recovery.phase != Phase::Open || tcb.sent.sacked > 0 {
        return None;
    }
    let headers = header_len(tcb);
    let next = PLATEAUS.into_iter().find(|mtu| *mtu > tcb.mss + headers);
    let len = next.map_or(tcb.path.limit, |mtu| (mtu - headers).min(tcb.path.limit));
    let needed = u32::from(len) + SEGMENTS_AFTER_PROBE * u32::from(tcb.mss);
    let window = (tcb.snd_una + tcb.snd_wnd).distance(tcb.snd_nxt).max(0).unsigned_abs();
    let cwnd = tcb.congestion.cwnd;
    // An ACK frees enough window for a segment of the current size, but rarely for a larger one.
    let cwnd_allows = cwnd >= needed && tcb.pipe() + u32::from(tcb.mss) <= cwnd;
    let can_probe = tcb.unsent() >= needed.into() && window >= len.into() && cwnd_allows;
    can_probe.then_some(len)
}

/// Marks the last segment sent as an MTU probe, and delays the next probe.
pub(crate) fn on_probe_sent(tcb: &mut Tcb, cx: &mut Context<'_>) {
    cx.shared.counters.mtu_probes += 1;
    tcb.sent.mark_probe(&mut cx.shared.sent);
    tcb.path.delay_probe(cx.now, WAIT_AFTER_ICMP);
}

/// Raises the MSS after a probe with `len` bytes of payload was acknowledged.
pub(crate) fn on_probe_acked(tcb: &mut Tcb, cx: &Context<'_>, len: u16) {
    tcb.mss = tcb.mss.max(len.min(tcb.path.limit));
    tcb.path.delay_probe(cx.now, 0);
}
