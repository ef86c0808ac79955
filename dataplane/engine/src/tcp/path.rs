//! Path MTU discovery, for each connection.
//!
//! - ICMP reports it (RFC 1191, RFC 8201), if the error quotes a sequence number in flight. Reports
//!   below 552 bytes count as 552 over IPv4, those below 1280 are ignored over IPv6. What was too
//!   large is sent again at once, without touching the congestion window.
//! - Where no router reports it, timeouts do (RFC 4821 7.7): two in a row of a longer segment lead
//!   to 1280 bytes, two more over IPv4 to 552.
//! - Ten minutes after a report, or one minute after timeouts, a single segment of the next common
//!   size tries whether the path has become wider (RFC 4821 7.3). Its loss costs one
//!   retransmission.
//!
//! Other ICMP errors end an attempt to open a connection, never an open one (RFC 1122 4.2.3.9, RFC
//! 5927 5.2). Connections share nothing: each learns for itself.

use crate::tcp::recovery::Phase;
use crate::tcp::scoreboard::SentSlab;
use crate::tcp::tcb::{TIMESTAMPS_LEN, Tcb, TcbFlags};
use crate::tcp::{Context, State};
use crate::time::Instant;
use crate::wire::icmp_error::{IcmpError, IcmpErrorKind};
use crate::wire::segment::ip_header_len;
use crate::wire::{ipv6, tcp};

/// The smallest IPv4 path MTU that we accept, against forged ICMP errors (RFC 5927 7.2).
const MIN_PATH_MTU: u16 = 552;
/// Fallback MTUs for a black hole: one fits any tunnel, the other any IPv4 path.
const BLACK_HOLE_MTUS: [u16; 2] = [1280, MIN_PATH_MTU];
/// Consecutive timeouts before each fallback.
const BLACK_HOLE_TIMEOUTS: u8 = 2;
/// MTUs that paths have (RFC 1191 7.1): Ethernet and what tunnels leave of it, jumbo frames.
const PLATEAUS: [u16; 10] = [1006, 1280, 1400, 1420, 1480, 1492, 1500, 4352, 8166, 9000];
/// Delays before probing a larger MTU: after an ICMP error (RFC 1191 6.3 advises 10 minutes), and
/// after timeouts. In units of [`Instant::coarse_seconds`].
const WAIT_AFTER_ICMP: u16 = 572;
const WAIT_AFTER_TIMEOUTS: u16 = 57;
/// Full segments that must follow a probe, so that its loss is noticed by their delivery.
const SEGMENTS_AFTER_PROBE: u32 = 4;

/// Path MTU state, apart from [`Tcb::mss`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Path {
    /// Largest payload of a segment that both ends allow; as large as `mss` if the path does, too.
    pub limit: u16,
    /// When a larger one is tried, in [`Instant::coarse_seconds`]; its low half.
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

/// Headers of a segment with data, options included.
fn header_len(tcb: &Tcb) -> u16 {
    let fixed = (ip_header_len(tcb.flow.local.addr) + tcp::HEADER_LEN) as u16;
    fixed + if tcb.has(TcbFlags::TIMESTAMPS) { TIMESTAMPS_LEN } else { 0 }
}

/// The smallest path MTU that we accept.
fn min_mtu(tcb: &Tcb) -> u16 {
    if tcb.flow.local.addr.is_ipv4() { MIN_PATH_MTU } else { ipv6::MIN_MTU }
}

/// The payload that fits into a reported MTU.
fn mss_for_mtu(tcb: &Tcb, mtu: u16) -> u16 {
    mtu.max(min_mtu(tcb)) - header_len(tcb)
}

/// Whether an ICMP error would change anything. Only a segment that is in flight can have caused
/// one (RFC 5927 4.1).
pub(crate) fn accepts(tcb: &Tcb, slab: &SentSlab, error: &IcmpError) -> bool {
    if error.seq.lt(tcb.snd_una) || error.seq.ge(tcb.snd_nxt) {
        return false;
    }
    match error.kind {
        // RFC 8201 4: ignore a report below the IPv6 minimum MTU.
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

/// An ICMP error has come.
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

/// Lowers the path MTU to `mtu`, and retransmits larger segments at once in smaller pieces. This is
/// not congestion (RFC 4821 7.6.2).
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

/// Starts repairing a loss that is not due to congestion.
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

/// Black hole detection: tries smaller segments after repeated timeouts (RFC 4821 7.7).
pub(crate) fn on_timeout(tcb: &mut Tcb, cx: &mut Context<'_>) {
    let timeouts = tcb.rtt.backoff();
    if timeouts == 0 || !timeouts.is_multiple_of(BLACK_HOLE_TIMEOUTS) {
        return;
    }
    let (headers, floor) = (header_len(tcb), min_mtu(tcb));
    let candidates = BLACK_HOLE_MTUS.into_iter().filter(|mtu| *mtu >= floor);
    // A segment need not be full to be too long for a path. What it is cut to must be shorter.
    let len = tcb.sent.first(&cx.shared.sent).map_or(0, |sent| sent.payload_len()).min(tcb.mss);
    if let Some(mss) = candidates.map(|mtu| mtu - headers).find(|mss| *mss < len) {
        cx.shared.counters.black_holes += 1;
        tcb.mss = mss;
        tcb.path.delay_probe(cx.now, WAIT_AFTER_TIMEOUTS);
    }
}

/// Payload of an MTU probe, if one is due and its loss would be detected soon (RFC 4821 7.4).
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
    // An acknowledgment makes room for a segment of the present size, hardly ever for a larger one.
    let cwnd_allows = cwnd >= needed && tcb.pipe() + u32::from(tcb.mss) <= cwnd;
    let can_probe = tcb.unsent() >= needed.into() && window >= len.into() && cwnd_allows;
    can_probe.then_some(len)
}

/// Marks the last segment as an MTU probe, and delays the next probe.
pub(crate) fn on_probe_sent(tcb: &mut Tcb, cx: &mut Context<'_>) {
    cx.shared.counters.mtu_probes += 1;
    tcb.sent.mark_probe(&mut cx.shared.sent);
    tcb.path.delay_probe(cx.now, WAIT_AFTER_ICMP);
}

/// Raises the MSS after a probe with `len` bytes of payload was acknowledged.
pub(crate) fn on_probe_acked(tcb: &mut Tcb, cx: &Context<'_>, len: u16) {
    tcb.mss = tcb.mss.max(len);
    tcb.path.delay_probe(cx.now, 0);
}
