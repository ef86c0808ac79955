//! Automatic sizing of a relay's buffers.
//!
//! Each direction of a relay has a *source* leg and a *target* leg:
//!
//! ```text
//! sender --> receive window --> receive queue --> send queue --> receiver
//!            '------------ source ------------'   '- target -'
//! ```
//!
//! - The send queue takes only what the receiver's window and the congestion window will admit soon, unless the
//!   shard has [`spare`] memory.
//! - The receive window is the target's [`demand`], plus a multiple of the bandwidth-delay product. The bandwidth
//!   is the rate at which the target has taken data, so a slow receiver gets little data ahead of time.
//! - Neither exceeds the [`fair_share`], which falls as the service's memory fills.
//! - The window of a [silent](silence) receiver counts as closed.
//!
//! An advertised window cannot be withdrawn (RFC 9293 3.8.6), so the windows together can exceed the memory. If it runs
//! low, a [`receive_quota`] drops the data that would only wait, so that the other connections keep moving.

use crate::buffer::BLOCK_BYTES;
use crate::settings::{ServiceKind, ServiceSettings};
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::stream::Stream;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, silence};

/// The window scale of a leg whose window is sized automatically. A SYN cookie keeps the service's own scale.
const WINDOW_SCALE: u8 = 7;
const MAX_BYTES: u32 = 0xffff << WINDOW_SCALE;
/// A buffer grows beyond the service's size only as far as its round trip needs at this rate, about 4 Gbit/s.
const MAX_BYTES_PER_US: u32 = 512;

const MIN_WINDOW_BYTES: u32 = 8 << 10;
/// A backend's first window, which admits an initial congestion window (RFC 6928).
const INITIAL_WINDOW_BYTES: u32 = 16 << 10;
/// Data moves in whole blocks, so a send queue needs a second one to stay ahead of the window.
const MIN_SEND_BYTES: u32 = 2 * BLOCK_BYTES as u32;
const MAX_SPARE_BYTES: u64 = 512 << 10;
/// A receive queue of this size holds any message head that a relay waits for.
const MIN_WAITING_BYTES: u32 = 32 << 10;

/// The round trips that a window covers. Slow start needs two, and queues and loss recovery need the others.
const ROUND_TRIPS: u32 = 4;
/// A leg that only receives has no RTT sample after its handshake, so its window covers at least these times.
const MIN_BACKEND_COVER_MS: u32 = 10;
const MIN_CLIENT_COVER_MS: u32 = 50;
/// The rate is averaged over at least this time, because a slow reader takes its data in bursts.
const MIN_AVERAGING_MS: u32 = 200;

/// The state that sizes a source's receive window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WindowSizing {
    /// The limit on the window plus the unread data, in bytes.
    pub limit: u32,
    /// When [`Tcb::rcv_consumed`] last decayed, as the low bits of the time in milliseconds.
    decayed_ms: u32,
}

impl WindowSizing {
    pub const OFF: WindowSizing = WindowSizing { limit: u32::MAX, decayed_ms: 0 };
}

/// Prepares a new connection that has not sent its SYN yet.
#[inline]
pub(crate) fn begin(tcb: &mut Tcb, cx: &Context<'_>) {
    if !matches!(cx.service(tcb).kind, ServiceKind::Relay { .. })
        || !cx.service(tcb).has_automatic_recv_buffer()
    {
        return;
    }
    if tcb.rcv_scale > 0 {
        tcb.rcv_scale = WINDOW_SCALE;
    }
    if tcb.has(TcbFlags::ACTIVE) {
        tcb.sizing.limit = INITIAL_WINDOW_BYTES.max(2 * u32::from(cx.config.mtu));
    }
}

/// Returns the number of bytes that a leg's send queue may hold now.
#[inline]
pub(crate) fn send_limit(target: &Tcb, cx: &Context<'_>) -> u64 {
    let needed = needed_queue(target, cx);
    if cx.service(target).has_automatic_send_buffer() && !silence::is_silent(target) {
        needed.max(spare(target, cx))
    } else {
        needed
    }
}

/// Returns how much a send queue may take ahead of its receiver. A sender that aborts discards what the relay has not
/// taken, and some clients write all requests before they read. This uses only the first sixteenth of the memory.
#[inline]
fn spare(target: &Tcb, cx: &Context<'_>) -> u64 {
    let (free, limit) = cx.shared.buffers.blocks.free_and_limit(target.service.into());
    let blocks = free.saturating_sub(limit - limit / 16);
    (u64::from(blocks) * BLOCK_BYTES as u64).min(MAX_SPARE_BYTES)
}

/// Returns the length of the send queue that keeps a leg's path busy.
#[inline]
fn needed_queue(target: &Tcb, cx: &Context<'_>) -> u64 {
    let service = cx.service(target);
    if !service.has_automatic_send_buffer() {
        return service.send_buffer_bytes.into();
    }

    // SACKed and lost data stays queued, but does not count against the congestion window.
    let cwnd = target.congestion.cwnd;
    let outside_pipe = target.flight().saturating_sub(target.pipe());
    let sendable = cwnd.saturating_add(cwnd / 2 + outside_pipe).min(open_window(target));

    let allowed = sendable.min(ceiling(target, service.send_buffer_bytes, cx));
    u64::from(allowed) + u64::from(MIN_SEND_BYTES.max(BLOCK_BYTES as u32 + u32::from(target.mss)))
}

/// Returns the receiver's window, or 0 if it is silent or waits in the queue of slow readers.
#[inline]
fn open_window(target: &Tcb) -> u32 {
    if target.has(TcbFlags::SLOW_READER) || silence::is_silent(target) { 0 } else { target.snd_wnd }
}

/// Returns a lower bound of [`send_limit`], which depends on neither the connection nor the free memory.
#[inline]
pub(crate) fn min_send_limit(service: &ServiceSettings) -> u64 {
    let is_automatic = service.has_automatic_send_buffer();
    if is_automatic { MIN_SEND_BYTES } else { service.send_buffer_bytes }.into()
}

/// Returns how many more bytes a leg needs to keep its path busy. A window never promises [`spare`] memory, which may
/// be gone when the data arrives.
#[inline]
pub(crate) fn demand(target: &Tcb, cx: &Context<'_>) -> u64 {
    needed_queue(target, cx).saturating_sub(target.send.len())
}

/// Accounts for `len` bytes that have left a source's receive queue. `room` returns how many more could follow.
#[inline]
pub(crate) fn on_relayed(
    source: &mut Tcb,
    cx: &mut Context<'_>,
    len: usize,
    room: impl FnOnce(&Context<'_>) -> u64,
) {
    if !cx.service(source).has_automatic_recv_buffer() {
        return Stream::new(source, cx.reborrow()).on_consumed(len);
    }
    Stream::new(source, cx.reborrow()).end_urgent_mode();

    // Small messages share one update per block.
    if source.rcv_consumed as usize % BLOCK_BYTES + len < BLOCK_BYTES {
        source.rcv_consumed += len as u32;
    } else {
        resize_window(source, cx, len as u32, room(cx));
    }
}

/// Reopens the window that a large response has left narrow, so that the next request can advertise it.
#[inline]
pub(crate) fn prepare_for_response(source: &mut Tcb, target: &Tcb, cx: &Context<'_>) {
    if source.sizing.limit < source.rcv_consumed && target.send.is_empty() {
        let room = u32::try_from(demand(target, cx)).unwrap_or(u32::MAX);
        source.sizing.limit = source.sizing.limit.max(room);
    }
}

/// Widens the window of a source whose queue holds the start of a message head. Returns whether that was necessary.
#[inline]
pub(crate) fn make_room_for_head(source: &mut Tcb) -> bool {
    let needed = source.recv.len() as u32 + min_window(source);
    let is_narrow = !source.recv.is_empty() && source.sizing.limit < needed;
    if is_narrow {
        source.sizing.limit = needed;
    }
    is_narrow
}

#[inline(never)]
fn resize_window(source: &mut Tcb, cx: &Context<'_>, relayed: u32, room: u64) {
    let ahead = estimate_delivery(source, cx, relayed);
    let ceiling = ceiling(source, cx.service(source).recv_buffer_bytes, cx);
    let allowed = room.saturating_add(ahead.into()).min(ceiling.into()) as u32;

    source.sizing.limit = allowed.max(min_window(source)).min(0xffff << source.rcv_scale);
    source.rcv_limit = source.rcv_limit.max(source.sizing.limit);
}

/// Adds `relayed` bytes to the source's moving average, and returns how many the target takes in [`cover_ms`].
fn estimate_delivery(source: &mut Tcb, cx: &Context<'_>, relayed: u32) -> u32 {
    let cover_ms = cover_ms(source);
    let averaging_ms = cover_ms.max(MIN_AVERAGING_MS);
    let portion =
        |bytes: u32, ms: u32| (u64::from(bytes) * u64::from(ms) / u64::from(averaging_ms)) as u32;

    let now_ms = (cx.now.as_micros() / 1000) as u32;
    let elapsed_ms = now_ms.wrapping_sub(source.sizing.decayed_ms);
    if elapsed_ms > 0 {
        source.rcv_consumed = portion(source.rcv_consumed, averaging_ms.saturating_sub(elapsed_ms));
        source.sizing.decayed_ms = now_ms;
    }

    source.rcv_consumed = source.rcv_consumed.saturating_add(relayed);
    portion(source.rcv_consumed, cover_ms)
}

/// Returns the smallest window. It holds two segments, because the ACK for a single one is delayed.
#[inline]
fn min_window(source: &Tcb) -> u32 {
    MIN_WINDOW_BYTES.max(2 * u32::from(source.path.limit))
}

/// Returns the time for which a source's window lets the sender run ahead of the target.
fn cover_ms(source: &Tcb) -> u32 {
    let is_backend = source.has(TcbFlags::ACTIVE);
    let min_ms = if is_backend { MIN_BACKEND_COVER_MS } else { MIN_CLIENT_COVER_MS };
    (round_trip_us(source) / (1000 / ROUND_TRIPS)).max(min_ms)
}

/// Returns a leg's minimum RTT. A SYN cookie or a retransmitted SYN yields no sample, so that peer counts as distant.
#[inline]
fn round_trip_us(leg: &Tcb) -> u32 {
    const ASSUMED_US: u32 = 100_000;

    match leg.rtt.min_us() {
        0 => ASSUMED_US,
        measured_us => measured_us,
    }
}

/// Returns the largest buffer that a leg may have now. `nearby_bytes` suffices for a short round trip.
#[inline]
fn ceiling(leg: &Tcb, nearby_bytes: u32, cx: &Context<'_>) -> u32 {
    let by_path = round_trip_us(leg).saturating_mul(MAX_BYTES_PER_US).max(nearby_bytes);
    by_path.min(fair_share(leg, cx))
}

/// Returns the size up to which any buffer may grow: the memory, times the cube of its free fraction.
///
/// One limit for all restricts the largest buffers first, without a search for them. A single connection settles at a
/// third of the memory, and it takes about 50 to fill three quarters.
#[inline]
fn fair_share(leg: &Tcb, cx: &Context<'_>) -> u32 {
    let (free, limit) = cx.shared.buffers.blocks.free_and_limit(leg.service.into());
    let free = u64::from(free);
    let free_of_256 = free * 256 / u64::from(limit.max(1));
    let share = (free * BLOCK_BYTES as u64 * free_of_256 * free_of_256) >> 16;
    share.min(MAX_BYTES.into()) as u32
}

/// Returns how many bytes beyond RCV.NXT a source may store while memory is low. `target` is `None` while the client
/// waits for a backend.
///
/// The last sixteenth is kept for data that fits the receiver's window. Otherwise, the clients that a busy backend is
/// not reading would block those that it is waiting for.
pub(crate) fn receive_quota(source: &Tcb, target: Option<&Tcb>, cx: &Context<'_>) -> usize {
    if !cx.service(source).has_automatic_recv_buffer() {
        return usize::MAX;
    }

    let deliverable = match target {
        Some(target) => u64::from(open_window(target)).saturating_sub(target.queue_len()) as usize,
        // A short request should not need a retransmission.
        None => BLOCK_BYTES,
    };
    let (free, limit) = cx.shared.buffers.blocks.free_and_limit(source.service.into());
    let may_wait =
        if free > limit / 16 { fair_share(source, cx).max(MIN_WAITING_BYTES) } else { 0 };
    let quota = (deliverable + may_wait as usize).saturating_sub(source.recv.len());

    // One block suffices to find out whether a receiver is still there.
    match target.filter(|target| silence::is_unconfirmed(target, cx)) {
        Some(target) => quota.min(BLOCK_BYTES.saturating_sub(target.queue_len() as usize)),
        None => quota,
    }
}

impl Snapshot for WindowSizing {
    fn save(&self, out: &mut Writer<'_>) {
        out.u32(self.limit);
        out.u32(self.decayed_ms);
    }

    fn restore(input: &mut Reader<'_>) -> Result<WindowSizing, SnapshotError> {
        Ok(WindowSizing {
            limit: input.u32("window limit")?,
            decayed_ms: input.u32("time of the relayed bytes")?,
        })
    }
}
