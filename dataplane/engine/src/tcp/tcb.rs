//! The transmission control block (RFC 9293 3.3.1), which holds a connection's TCP state but not its service state.

use crate::addr::{Addr, Flow};
use crate::buffer::{Assembler, Buffers, Chain, SendQueue};
use crate::seq::SeqNumber;
use crate::settings::{CommitRule, Ecn, ServiceSettings, Settings};
use crate::tcp::congestion::Congestion;
use crate::tcp::path::Path;
use crate::tcp::rack::Rack;
use crate::tcp::recovery::Recovery;
use crate::tcp::rto::Rtt;
use crate::tcp::scoreboard::SentQueue;
use crate::tcp::sizing::WindowSizing;
use crate::tcp::state::State;
use crate::tcp::timers::Deadlines;
use crate::tcp::{ecn, isn};
use crate::time::Instant;
use crate::wire::segment::{Segment, ip_header_len};
use crate::wire::tcp;

/// The values of [`default_mss`] for IPv4 and IPv6.
const DEFAULT_MSS_IPV4: u16 = 536;
const DEFAULT_MSS_IPV6: u16 = 1220;
/// The smallest MSS that we accept from a peer.
const MIN_MSS: u16 = 88;
/// The length of the timestamps option in bytes, including padding.
pub(crate) const TIMESTAMPS_LEN: u16 = 12;
/// The maximum window scale shift (RFC 7323 2.3).
const MAX_WINDOW_SCALE: u8 = 14;
/// The minimum gap between a connection's last sequence number and the next ISN on the same flow.
const REOPEN_GAP: u32 = 1 << 17;
/// The maximum number of duplicate ACKs sent in one step to a peer without SACK.
pub(crate) const MAX_PENDING_DUP_ACKS: u8 = 8;

bitflags::bitflags! {
    /// A connection's state flags. Their values are part of the snapshot format.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct TcbFlags: u64 {
        /// SACK is in use (RFC 2018 2).
        const SACK = 1;
        /// Timestamps are in use (RFC 7323 3.2).
        const TIMESTAMPS = 1 << 1;
        /// Window scaling is in use (RFC 7323 2.2).
        const SCALED = 1 << 2;
        /// We opened the connection (active open).
        const ACTIVE = 1 << 3;
        /// The service has accepted the connection.
        const ACCEPTED = 1 << 4;
        /// The service has closed the connection. A FIN will follow the queued data.
        const CLOSING = 1 << 5;
        /// Our FIN has been sent at least once. It occupies the sequence number just before SND.NXT.
        const FIN_SENT = 1 << 6;
        /// The peer's FIN has been received in order.
        const FIN_RECEIVED = 1 << 7;
        /// The peer's FIN is at `fin_at`, and follows a gap or TLS records that have not been decrypted yet.
        const FIN_AHEAD = 1 << 8;
        /// An ACK must be sent in this step.
        const ACK_NOW = 1 << 9;
        /// A RST must be sent.
        const RESET = 1 << 10;
        /// A kick must be sent after a takeover.
        const KICK = 1 << 11;
        /// A zero-window probe or keepalive must be sent, with sequence number SND.UNA - 1.
        const PROBE = 1 << 12;
        /// A tail loss probe must be sent (RFC 8985 7.3).
        const TAIL_PROBE = 1 << 13;
        /// The connection is in the run queue.
        const QUEUED = 1 << 14;
        /// The connection is waiting for buffers or scoreboard entries.
        const STARVED = 1 << 15;
        /// The last output was limited by the congestion window.
        const CWND_LIMITED = 1 << 16;
        /// A write was only partly accepted because blocks or extents ran out.
        const SHORT_WRITE = 1 << 17;
        /// The override timeout of SWS avoidance has expired, so a short segment may be sent.
        const SWS_OVERRIDE = 1 << 18;
        /// `dsack` holds a range that was received twice (RFC 2883).
        const DSACK = 1 << 19;
        /// The connection is counted as half-open.
        const HALF_OPEN = 1 << 20;
        /// Our SYN has not been acknowledged.
        const SYN_UNACKED = 1 << 21;
        /// The connection is in the TIME-WAIT list.
        const IN_TIME_WAIT_LIST = 1 << 22;
        /// The connection is in the queue of connections waiting for memory.
        const WAITING = 1 << 23;
        /// `deadlines.loss` is the RACK reordering timer rather than the tail loss probe timer.
        const RACK_TIMER = 1 << 24;
        /// The outstanding tail loss probe was a retransmission.
        const PROBE_RESENT = 1 << 25;
        /// The peer has acknowledged data from a previous primary up to `recovery.point`, which is beyond SND.NXT.
        /// Nothing is in flight.
        const AHEAD = 1 << 30;
        /// The connection counts toward the limits of its service and its source.
        const COUNTED = 1 << 31;
        /// ECN is in use, or our SYN requests it (RFC 3168 6.1.1).
        const ECN = 1 << 26;
        /// Send ECE until the peer sends CWR (RFC 3168 6.1.3).
        const ECN_ECHO = 1 << 27;
        /// Send CWR with the next new data (RFC 3168 6.1.2).
        const ECN_REDUCED = 1 << 28;
        /// The peer has urgent data that the service has not read (RFC 9293 3.8.5).
        const URGENT = 1 << 29;

        // A snapshot stores the flags above bit 31 with the TLS session.

        /// The TLS handshake has not completed. The queues hold its records, and the service is not called.
        const HANDSHAKING = 1 << 32;
        /// The TLS record layer is in use, and the queues hold its plaintext.
        const TLS = 1 << 33;
        /// The peer has sent a TLS `close_notify`.
        const CLOSE_NOTIFIED = 1 << 34;
        /// The peer's RST takes effect once the TLS records that precede it have been processed.
        const RESET_HELD = 1 << 35;
        /// Received data awaits processing because the work budget was spent. A snapshot stores this in a section.
        const DEFERRED = 1 << 40;
        /// The idle timeout has expired. A snapshot stores this and the next flag in a section.
        const IDLE = 1 << 41;
        /// The peer is a proxy, so the limits per source apply to the client in its header.
        const FROM_PROXY = 1 << 42;
        /// The connection sends no data until it leaves the queue of slow readers, which a section stores.
        const SLOW_READER = 1 << 43;
        /// The backend leg has made an [offer](super::offer), which this and the next flags describe. A section
        /// stores them.
        const BINDABLE = 1 << 44;
        const OFFERS_SACK = 1 << 45;
        const OFFERS_TIMESTAMPS = 1 << 46;
        /// The PROXY header that the leg has queued, if any, has version 2.
        const BINARY_HEADER = 1 << 47;
        const OFFER = 0xf << 44;
        /// An operator has ended the connection. A snapshot stores this in a section.
        const DISCONNECTED = 1 << 48;
        /// Either flag means that no further data will arrive.
        const INPUT_ENDED = Self::FIN_RECEIVED.bits() | Self::CLOSE_NOTIFIED.bits();
    }
}

/// The TCP state of one connection.
#[derive(Debug)]
pub(crate) struct Tcb {
    // Hot fields, used by header prediction and ACK processing.
    pub flags: TcbFlags,
    pub state: State,
    /// The scale shift for windows that we receive (Snd.Wind.Shift).
    pub snd_scale: u8,
    /// The scale shift for windows that we advertise (Rcv.Wind.Shift).
    pub rcv_scale: u8,
    /// The number of remaining ACKs to send without delay.
    pub quick_acks: u8,
    pub snd_una: SeqNumber,
    pub snd_nxt: SeqNumber,
    pub snd_wnd: u32,
    pub snd_wl1: SeqNumber,
    pub rcv_nxt: SeqNumber,
    /// The right edge of the advertised window.
    pub rcv_adv: SeqNumber,
    /// RCV.NXT when we last sent an ACK (Last.ACK.sent).
    pub last_ack: SeqNumber,
    /// TS.Recent, which becomes invalid after 24 days of inactivity (RFC 7323 5.5).
    pub ts_recent: u32,
    /// The offset added to the shard's millisecond clock to form TSval.
    pub ts_offset: u32,
    /// The payload size of a full segment in bytes, excluding options (SMSS).
    pub mss: u16,
    pub path: Path,
    /// The largest payload received so far, in bytes. Used as an estimate of the peer's MSS.
    pub rcv_mss: u16,
    /// The arrival time of the peer's last segment.
    pub active_at: Instant,
    pub sent: SentQueue,
    pub congestion: Congestion,
    pub rtt: Rtt,
    pub deadlines: Deadlines,
    pub recovery: Recovery,
    /// The number of bytes that the service may leave unread before the window closes. With automatic sizing, this is
    /// the largest limit so far, which bounds what the peer may still send.
    pub rcv_limit: u32,
    pub sizing: WindowSizing,
    /// Bytes that the service has consumed since `rcv_limit` last grew. With automatic sizing, this sum decays instead.
    pub rcv_consumed: u32,
    /// The largest window that the peer has advertised, in bytes (RFC 9293 3.8.6.2.1, Max(SND.WND)).
    pub max_window: u32,
    pub recv: Chain,
    pub send: SendQueue,
    /// With TLS, the length of the records to send minus the length of `send`, in wrapping arithmetic. It does not
    /// include the overhead of data that has been queued since the last output.
    pub framing: u64,
    pub assembler: Assembler,
    pub rack: Rack,

    // Cold fields, which are rarely accessed.
    pub flow: Flow,
    pub service: u16,
    /// The connection's slot. Set only if the connection has a TLS session.
    pub slot: u32,
    /// The number of pure ACKs to send. A peer without SACK gets one per out-of-order segment.
    pub pending_dup_acks: u8,
    /// The number of probes and timeouts since the peer's last segment.
    pub unanswered: u8,
    /// The end of the peer's urgent data. Valid if `TcbFlags::URGENT` is set.
    pub urgent_at: SeqNumber,
    /// The sequence number of an out-of-order FIN.
    pub fin_at: SeqNumber,
    /// The duplicate range to report in a D-SACK block.
    pub dsack: (SeqNumber, SeqNumber),
    pub opened_at: Instant,
    /// The time when data was last sent. A long idle period resets the congestion window (RFC 5681 4.1).
    pub sent_at: Instant,
    /// The time when data last made progress in either direction.
    pub progress_at: Instant,
    /// The time of the kick after a takeover. Earlier segments may never have reached the wire.
    pub kicked_at: Option<Instant>,
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub retransmissions: u32,
    /// The adjacent connections in one of the shard's lists (`connections/lists.rs`).
    pub older: u32,
    pub newer: u32,
}

impl Tcb {
    /// Returns the peer's address, if the limits per source apply to it.
    #[inline]
    pub fn source(&self) -> Option<Addr> {
        (!self.has(TcbFlags::FROM_PROXY)).then_some(self.flow.remote.addr)
    }

    /// Creates the TCB for an active open, with its SYN not yet sent (RFC 9293 3.10.1).
    pub(crate) fn active(flow: Flow, now: Instant, config: &Settings, index: u16) -> Tcb {
        let mut tcb = Tcb::new(flow, now, config, index);
        tcb.state = State::SynSent;
        tcb.set(TcbFlags::ACTIVE);
        tcb.set_to(TcbFlags::ECN, config.tcp.ecn == Ecn::Ask);
        tcb.rcv_scale = window_scale(config, &config.services[usize::from(index)]);
        tcb
    }

    /// Reads a few fields to pull their cache lines into the CPU cache. The return value is meaningless.
    #[inline]
    pub(crate) fn touch(&self) -> u32 {
        self.flags.bits() as u32
            ^ self.congestion.cwnd
            ^ self.sent.count
            ^ self.deadlines.armed.as_micros() as u32
            ^ self.send.len() as u32
            ^ self.recv.len() as u32
            ^ self.bytes_in as u32
            ^ u32::from(self.rack.probe_end().is_some())
            ^ u32::from(self.mss)
    }

    /// Creates the TCB for a passive open in response to `syn` (RFC 9293 3.10.7.2).
    pub(crate) fn passive(syn: &Segment<'_>, now: Instant, config: &Settings, index: u16) -> Tcb {
        let mut tcb = Tcb::new(syn.flow, now, config, index);
        tcb.state = State::SynReceived;
        tcb.rcv_scale = window_scale(config, &config.services[usize::from(index)]);
        tcb.apply_syn(syn, config);
        tcb
    }

    fn new(flow: Flow, now: Instant, config: &Settings, index: u16) -> Tcb {
        let service = &config.services[usize::from(index)];
        let iss = isn::initial_sequence(&config.isn_key, &flow, now);
        let mss = default_mss(&flow).min(advertised_mss(&flow, config, service));
        Tcb {
            flags: TcbFlags::SYN_UNACKED,
            state: State::Closed,
            snd_scale: 0,
            rcv_scale: 0,
            quick_acks: config.tcp.quick_acks,
            snd_una: iss,
            snd_nxt: iss,
            snd_wnd: 0,
            snd_wl1: SeqNumber(0),
            rcv_nxt: SeqNumber(0),
            rcv_adv: SeqNumber(0),
            last_ack: SeqNumber(0),
            ts_recent: 0,
            ts_offset: isn::timestamp_offset(&config.isn_key, &flow),
            mss,
            path: Path { limit: mss, probe_at: 0 },
            rcv_mss: 0,
            active_at: now,
            sent: SentQueue::default(),
            congestion: Congestion::new(service.congestion, config.tcp.initial_cwnd, mss),
            rtt: Rtt::default(),
            deadlines: Deadlines::default(),
            recovery: Recovery::new(iss),
            rcv_limit: initial_recv_limit(service),
            sizing: WindowSizing::OFF,
            rcv_consumed: 0,
            max_window: 0,
            recv: Chain::default(),
            send: SendQueue::default(),
            framing: 0,
            assembler: Assembler::default(),
            rack: Rack::new(iss),
            flow,
            service: index,
            slot: u32::MAX,
            pending_dup_acks: 0,
            unanswered: 0,
            urgent_at: SeqNumber(0),
            fin_at: SeqNumber(0),
            dsack: (SeqNumber(0), SeqNumber(0)),
            opened_at: now,
            sent_at: now,
            progress_at: now,
            kicked_at: None,
            bytes_in: 0,
            bytes_out: 0,
            retransmissions: 0,
            older: u32::MAX,
            newer: u32::MAX,
        }
    }

    /// Changes the initial sequence number of a connection that has not sent anything yet.
    pub(crate) fn set_isn(&mut self, iss: SeqNumber) {
        (self.snd_una, self.snd_nxt) = (iss, iss);
        self.recovery = Recovery::new(iss);
        self.rack = Rack::new(iss);
    }

    /// Ensures that the ISN is well above `last`, the final sequence number of the previous connection on this flow.
    pub(crate) fn raise_isn_above(&mut self, last: SeqNumber) {
        if self.snd_una.le(last + REOPEN_GAP) {
            self.set_isn(last + REOPEN_GAP);
        }
    }

    /// Records that the SYN-ACK was already sent as a SYN cookie with sequence number `iss`.
    pub(crate) fn set_cookie_isn(&mut self, iss: SeqNumber) {
        self.set_isn(iss);
        self.snd_nxt = iss + 1;
    }

    /// Initializes the connection from the sequence number, window and options of the peer's SYN.
    pub(crate) fn apply_syn(&mut self, syn: &Segment<'_>, config: &Settings) {
        let options = &syn.options;
        let service = &config.services[usize::from(self.service)];

        self.rcv_nxt = syn.seq + 1;
        self.last_ack = self.rcv_nxt;

        // RFC 7323 2.2: the window of a SYN is never scaled.
        self.snd_wnd = syn.window.into();
        self.max_window = self.snd_wnd;
        self.snd_wl1 = syn.seq;

        // RFC 7323 2.2: windows are scaled only if both sides offer the option.
        if config.tcp.window_scaling
            && let Some(shift) = options.window_scale
        {
            self.set(TcbFlags::SCALED);
            self.snd_scale = shift.min(MAX_WINDOW_SCALE);
        } else {
            self.rcv_scale = 0;
        }

        let window = self.window_limit().min(0xffff);
        // Later segments advertise our SYN's window in scaled form, which rounds it up.
        let early_commit = service.commit == CommitRule::Early;
        let step = if early_commit { 1 << self.rcv_scale } else { 1 };
        self.rcv_adv = self.rcv_nxt + window.next_multiple_of(step);

        if config.tcp.sack && options.sack_permitted {
            self.set(TcbFlags::SACK);
        }
        ecn::negotiate(self, syn, config.tcp.ecn);

        // RFC 9293 3.7.1, RFC 6691 2: the MSS value does not account for IP or TCP options.
        let offered = options.mss.unwrap_or(default_mss(&self.flow)).max(MIN_MSS);
        self.mss = offered.min(advertised_mss(&self.flow, config, service));
        if config.tcp.timestamps
            && let Some(timestamps) = options.timestamps
        {
            self.set(TcbFlags::TIMESTAMPS);
            self.ts_recent = timestamps.value;
            self.mss -= TIMESTAMPS_LEN;
        }
        self.path.limit = self.mss;

        // RFC 5681 3.1: after a lost SYN, the initial window is one segment. The timeout has left
        // the congestion window that small.
        let timed_out = self.congestion.cwnd < u32::from(default_mss(&self.flow)) * 2;
        let segments = if timed_out { 1 } else { config.tcp.initial_cwnd };
        self.congestion = Congestion::new(service.congestion, segments, self.mss);
    }

    /// Returns the smaller of the two MSS options in the handshake.
    pub(crate) fn negotiated_mss(&self) -> u16 {
        self.path.limit + if self.has(TcbFlags::TIMESTAMPS) { TIMESTAMPS_LEN } else { 0 }
    }

    #[inline]
    pub(crate) fn has(&self, flags: TcbFlags) -> bool {
        self.flags.intersects(flags)
    }

    #[inline]
    pub(crate) fn set(&mut self, flags: TcbFlags) {
        self.flags.insert(flags);
    }

    #[inline]
    pub(crate) fn clear(&mut self, flags: TcbFlags) {
        self.flags.remove(flags);
    }

    #[inline]
    pub(crate) fn set_to(&mut self, flags: TcbFlags, on: bool) {
        self.flags.set(flags, on);
    }

    /// Returns the sequence number of the first byte in the send queue.
    #[inline]
    pub(crate) fn queue_start(&self) -> SeqNumber {
        self.snd_una + u32::from(self.has(TcbFlags::SYN_UNACKED))
    }

    /// Returns the length of the send queue in sequence space.
    #[inline]
    pub(crate) fn queue_len(&self) -> u64 {
        self.send.len().wrapping_add(self.framing)
    }

    /// Returns the number of bytes in the send queue that have already been sent.
    #[inline]
    pub(crate) fn queue_sent(&self) -> u32 {
        let seq_len = self.snd_nxt.distance(self.queue_start()).max(0).unsigned_abs();
        // Our FIN occupies a sequence number but has no byte in the queue.
        seq_len - u32::from(self.has(TcbFlags::FIN_SENT) && seq_len > 0)
    }

    /// Returns the number of bytes in the send queue that have not been sent yet.
    #[inline]
    pub(crate) fn unsent(&self) -> u64 {
        self.queue_len() - u64::from(self.queue_sent())
    }

    /// Returns whether the service has closed the connection but our FIN has not been sent yet.
    #[inline]
    pub(crate) fn fin_due(&self) -> bool {
        self.has(TcbFlags::CLOSING) && !self.has(TcbFlags::FIN_SENT)
    }

    /// Returns whether everything we sent, including our FIN, has been acknowledged.
    pub(crate) fn fin_acknowledged(&self) -> bool {
        self.has(TcbFlags::FIN_SENT) && self.snd_una == self.snd_nxt
    }

    /// Returns the sequence space that is sent but unacknowledged (FlightSize in RFC 5681 2).
    #[inline]
    pub(crate) fn flight(&self) -> u32 {
        self.snd_nxt.distance(self.snd_una).unsigned_abs()
    }

    /// Returns the number of bytes that count against the congestion window.
    #[inline]
    pub(crate) fn pipe(&self) -> u32 {
        // Without SACK, each duplicate ACK indicates that one segment has arrived (RFC 5681 3.2 (4)).
        let arrived = u32::from(self.recovery.dup_acks) * u32::from(self.mss);
        if self.has(TcbFlags::SACK) {
            self.sent.in_flight
        } else {
            self.sent.in_flight.saturating_sub(arrived)
        }
    }

    /// Returns the current limit on the receive window plus the unread data.
    #[inline(always)]
    pub(crate) fn window_limit(&self) -> u32 {
        self.rcv_limit.min(self.sizing.limit)
    }

    /// Returns the window that `segment` advertises, scaled to bytes.
    #[inline]
    pub(crate) fn scaled_window(&self, segment: &Segment<'_>) -> u32 {
        u32::from(segment.window) << self.snd_scale
    }

    /// Requests an ACK in this step.
    #[inline]
    pub(crate) fn ack_now(&mut self) {
        self.set(TcbFlags::ACK_NOW);
    }

    pub(crate) fn pure_ack_now(&mut self) {
        self.ack_now();
        self.pending_dup_acks = (self.pending_dup_acks + 1).min(MAX_PENDING_DUP_ACKS);
    }

    pub(crate) fn drop_silently(&mut self) {
        self.state = State::Closed;
        self.clear(TcbFlags::RESET);
    }

    pub(crate) fn reset(&mut self) {
        self.state = State::Closed;
        self.set(TcbFlags::RESET);
    }

    /// Returns the number of buffer blocks held by the connection's queues.
    pub(crate) fn blocks(&self, buffers: &Buffers) -> u32 {
        self.recv.blocks(&buffers.blocks)
            + self.send.blocks(buffers)
            + self.assembler.blocks(buffers)
    }
}

/// Returns the initial receive buffer size for a connection of `service`, in bytes.
pub(crate) fn initial_recv_limit(service: &ServiceSettings) -> u32 {
    service.initial_recv_buffer_bytes.min(service.recv_buffer_bytes)
}

/// Returns the value of our MSS option, limited by the MTU and by the service's configuration.
pub(crate) fn advertised_mss(flow: &Flow, config: &Settings, service: &ServiceSettings) -> u16 {
    let link_mss = largest_mss(flow, config);
    service.max_segment_bytes.map_or(link_mss, |bytes| link_mss.min(bytes))
}

/// Returns the MTU minus the IP and TCP headers, excluding options (RFC 6691 2).
pub(crate) fn largest_mss(flow: &Flow, config: &Settings) -> u16 {
    config.mtu - (ip_header_len(flow.local.addr) + tcp::HEADER_LEN) as u16
}

/// Returns the MSS to assume for a peer that sends no MSS option (RFC 9293 3.7.1).
pub(crate) fn default_mss(flow: &Flow) -> u16 {
    if flow.local.addr.is_ipv4() { DEFAULT_MSS_IPV4 } else { DEFAULT_MSS_IPV6 }
}

/// Returns the smallest shift that makes the service's maximum window fit in 16 bits (RFC 7323 2.2).
pub(crate) fn window_scale(config: &Settings, service: &ServiceSettings) -> u8 {
    if !config.tcp.window_scaling {
        return 0;
    }
    let mut shift = 0;
    while shift < MAX_WINDOW_SCALE && service.recv_buffer_bytes >> shift > 0xffff {
        shift += 1;
    }
    shift
}
