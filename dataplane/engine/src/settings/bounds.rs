//! The valid ranges of settings. The ranges that also apply to the configuration file are public.

/// The inclusive range of valid values for a setting.
#[derive(Clone, Copy, Debug)]
pub struct Bounds<T> {
    pub min: T,
    pub max: T,
    pub(super) expected: &'static str,
}

/// Builds a `Bounds` together with its description for error messages.
macro_rules! between {
    ($min:literal, 2 ^ $power:literal) => {
        Bounds { min: $min, max: 1 << $power, expected: concat!($min, " to 2^", $power) }
    };
    ($min:literal, $max:literal $(, $reason:literal)?) => {
        Bounds { min: $min, max: $max, expected: concat!($min, " to ", $max $(, $reason)?) }
    };
}
pub(super) use between;

/// Any connection count, such as a limit, a backlog or a burst size.
pub const CONNECTIONS: Bounds<u32> = between!(1, 16_777_216);
/// New connections per second.
pub const RATE: Bounds<u32> = between!(1, 1_000_000);
/// The number of buffer blocks of a shard, or of one service within a shard.
pub const BLOCKS: Bounds<u32> = between!(16, 67_108_864);
pub const BACKENDS: Bounds<u64> = between!(0, 1024);
pub const WEIGHT: Bounds<u16> = between!(0, 256);
/// The amount of client data buffered for replay while a response is pending, in KiB.
pub const REPLAY_KIB: Bounds<u32> = between!(1, 1024);
pub const DSCP: Bounds<u8> = between!(0, 63);
/// The size of a send or receive buffer. The maximum corresponds to a window scale of 14 (RFC 7323 2.3).
pub const BUFFER_BYTES: Bounds<u32> = between!(4096, 1_073_741_824);
/// The receive buffer size of an `http` service. The buffer must hold a complete request head.
pub const HTTP_BUFFER_BYTES: Bounds<u32> = between!(16_384, 1_073_741_824);
