//! Session limits and timing parameters.

use crate::frame::{DATA_OVERHEAD_BYTES, MIN_DATAGRAM_BYTES};
use crate::record::HEADER_BYTES;

const MAX_UDP_BYTES: usize = 65_507;
/// The datagram size at or above which the link is assumed to use jumbo frames.
const JUMBO_DATAGRAM_BYTES: usize = 3_900;

/// Session limits and timing parameters. Both nodes must agree on `max_datagram` and `max_batch_bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionConfig {
    /// The index of the sending worker.
    pub channel: u16,
    /// The maximum UDP payload in bytes, which is the link's MTU minus the IP and UDP headers (1472 or 8972 over IPv4,
    /// and 20 less over IPv6).
    pub max_datagram: usize,
    /// The maximum number of unconfirmed frames, and of frames buffered out of order. Must be a power of two.
    pub window_frames: usize,
    /// The maximum batch size in bytes. Must not exceed the payload of half a window.
    pub max_batch_bytes: usize,
    /// The number of received log bytes after which a confirmation is sent.
    pub confirm_every_bytes: usize,
    /// The maximum delay of a confirmation, which applies even if the poll loop is never idle.
    pub confirm_delay_us: u64,
    /// The lower and upper bounds of the retransmission timeout.
    pub retransmit_min_us: u64,
    pub retransmit_max_us: u64,
    /// The number of sessions, including this one, that can send a log through the same NIC.
    pub sessions_on_link: u32,
}

impl SessionConfig {
    /// Returns the defaults for a datagram size. The window is about 9 MiB with jumbo frames, and 6 MiB without.
    #[must_use]
    pub fn for_datagrams(channel: u16, max_datagram: usize) -> SessionConfig {
        SessionConfig {
            channel,
            max_datagram,
            window_frames: if max_datagram >= JUMBO_DATAGRAM_BYTES { 1_024 } else { 4_096 },
            max_batch_bytes: 1 << 20,
            confirm_every_bytes: 64 << 10,
            confirm_delay_us: 200,
            retransmit_min_us: 1_500,
            retransmit_max_us: 12_000,
            sessions_on_link: 1,
        }
    }

    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.max_datagram - DATA_OVERHEAD_BYTES
    }

    /// Panics if the configuration is invalid. Called at construction, so that the packet path needs no checks.
    pub(super) fn assert_valid(&self) {
        let SessionConfig { max_datagram, window_frames, max_batch_bytes, .. } = *self;
        assert!(
            (MIN_DATAGRAM_BYTES..=MAX_UDP_BYTES).contains(&max_datagram),
            "invalid max_datagram {max_datagram}: expected {MIN_DATAGRAM_BYTES} to {MAX_UDP_BYTES}; check the link's \
             MTU"
        );
        assert!(
            window_frames.is_power_of_two() && window_frames <= 1 << 20,
            "invalid window_frames {window_frames}: expected a power of two up to 2^20"
        );
        assert!(
            (HEADER_BYTES..=window_frames / 2 * self.payload_bytes()).contains(&max_batch_bytes),
            "invalid max_batch_bytes {max_batch_bytes}: expected at most half a window"
        );
        assert!(
            0 < self.retransmit_min_us && self.retransmit_min_us <= self.retransmit_max_us,
            "invalid retransmit_min_us: expected 1 to retransmit_max_us"
        );
        assert!(self.sessions_on_link > 0, "invalid sessions_on_link: expected at least 1");
    }
}

/// An error appending a record. No part of the record was appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    #[error(
        "the send window is full of unconfirmed frames; pause input until available_bytes() increases"
    )]
    Full,
    #[error("record of {length} bytes exceeds the maximum batch size of {limit} bytes")]
    TooLong { length: usize, limit: usize },
    #[error("the session is not open")]
    Closed,
}
