//! Limits and timing of a session.

use crate::frame::{DATA_OVERHEAD_BYTES, MIN_DATAGRAM_BYTES};
use crate::record::HEADER_BYTES;

/// Largest payload of a UDP datagram over IPv4.
const MAX_UDP_BYTES: usize = 65_507;
/// From this datagram size on, the link has jumbo frames.
const JUMBO_DATAGRAM_BYTES: usize = 3_900;

/// Limits and timing of a session. Both nodes must agree on `max_datagram` and `max_batch_bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionConfig {
    /// Which of the sender's workers this is.
    pub channel: u16,
    /// Largest UDP payload, in bytes: the link's MTU without IP and UDP header (1472 or 8972 over
    /// IPv4, 20 less over IPv6).
    pub max_datagram: usize,
    /// Frames that may be unconfirmed; also frames kept out of order. A power of two.
    pub window_frames: usize,
    /// Largest batch, in bytes. At most what half a window carries.
    pub max_batch_bytes: usize,
    /// Confirm at least every N log bytes.
    pub confirm_every_bytes: usize,
    /// Confirm within this time, even if the loop is never idle.
    pub confirm_delay_us: u64,
    /// Bounds of the retransmission timeout.
    pub retransmit_min_us: u64,
    pub retransmit_max_us: u64,
}

impl SessionConfig {
    /// Defaults for this datagram size: a window of about 9 MiB with jumbo frames, 6 MiB without.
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
        }
    }

    /// Bytes of a batch that one frame carries.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.max_datagram - DATA_OVERHEAD_BYTES
    }

    /// Runs at construction, so the packet path needs no checks.
    pub(super) fn assert_valid(&self) {
        let SessionConfig { max_datagram, window_frames, max_batch_bytes, .. } = *self;
        assert!(
            (MIN_DATAGRAM_BYTES..=MAX_UDP_BYTES).contains(&max_datagram),
            "max_datagram is {max_datagram}, expected {MIN_DATAGRAM_BYTES} to {MAX_UDP_BYTES}: \
             is the link's MTU right?"
        );
        assert!(
            window_frames.is_power_of_two() && window_frames <= 1 << 20,
            "window_frames is {window_frames}, expected a power of two up to 2^20"
        );
        assert!(
            (HEADER_BYTES..=window_frames / 2 * self.payload_bytes()).contains(&max_batch_bytes),
            "max_batch_bytes is {max_batch_bytes}, expected at most half a window"
        );
        assert!(
            0 < self.retransmit_min_us && self.retransmit_min_us <= self.retransmit_max_us,
            "retransmit_min_us must be above 0 and not above retransmit_max_us"
        );
    }
}

/// Why a record could not be appended. Nothing of it was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    #[error("the window is full of unconfirmed frames; take no input until room() grows")]
    Full,
    #[error("a record of {length} bytes exceeds the largest batch of {limit} bytes")]
    TooLong { length: usize, limit: usize },
    #[error("the session is not open")]
    Closed,
}
