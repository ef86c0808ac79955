//! The ranges of settings. Those that the configuration file shares are public.

/// The values that a setting may have.
#[derive(Clone, Copy, Debug)]
pub struct Bounds<T> {
    /// The lowest.
    pub min: T,
    /// The highest.
    pub max: T,
    pub(super) expected: &'static str,
}

/// A range, with the text that describes it in an error.
macro_rules! between {
    ($min:literal, 2 ^ $power:literal) => {
        Bounds { min: $min, max: 1 << $power, expected: concat!($min, " to 2^", $power) }
    };
    ($min:literal, $max:literal $(, $reason:literal)?) => {
        Bounds { min: $min, max: $max, expected: concat!($min, " to ", $max $(, $reason)?) }
    };
}
pub(super) use between;

/// Any number of connections: a limit, a backlog, a burst.
pub const CONNECTIONS: Bounds<u32> = between!(1, 16_777_216);
/// New connections per second.
pub const RATE: Bounds<u32> = between!(1, 1_000_000);
/// Buffer blocks of a shard, or of one service in it.
pub const BLOCKS: Bounds<u32> = between!(16, 67_108_864);
/// Servers in a pool.
pub const BACKENDS: Bounds<u64> = between!(1, 1024);
/// The weight of a server.
pub const WEIGHT: Bounds<u16> = between!(0, 256);
/// The unanswered bytes of a client that are kept for a replay, in KiB.
pub const REPLAY_KIB: Bounds<u32> = between!(1, 1024);
/// A Differentiated Services codepoint.
pub const DSCP: Bounds<u8> = between!(0, 63);
/// A send or receive buffer, up to what a window scale of 14 can advertise (RFC 7323 2.3).
pub const BUFFER_BYTES: Bounds<u32> = between!(4096, 1_073_741_824);
/// The receive buffer of an `http` service, which must hold a whole request head.
pub const HTTP_BUFFER_BYTES: Bounds<u32> = between!(16_384, 1_073_741_824);
