//! Shard time, in microseconds. It is supplied with each input and never read from a clock.

use std::fmt;
use std::num::NonZeroU64;

/// A point in shard time, in microseconds since an origin that the whole cluster shares.
///
/// Each connection stores many instants, so the type is compact. It has 32-bit alignment and stores the value plus one,
/// so that `Option<Instant>` takes no extra space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(Rust, packed(4))]
pub struct Instant(NonZeroU64);

const _: () = assert!(size_of::<Option<Instant>>() == 8 && align_of::<Instant>() == 4);

impl Default for Instant {
    fn default() -> Instant {
        Instant::ZERO
    }
}

impl Instant {
    pub const ZERO: Instant = Instant::from_micros(0);

    /// Returns the instant `micros` microseconds after the origin. `u64::MAX` is clamped to `u64::MAX - 1`.
    #[inline]
    pub const fn from_micros(micros: u64) -> Instant {
        Instant(NonZeroU64::MIN.saturating_add(micros))
    }

    #[inline]
    pub const fn as_micros(self) -> u64 {
        self.0.get() - 1
    }

    /// Returns the time since the origin in units of 2^20 µs, which is roughly one second. Differences are correct for
    /// up to 142 years.
    #[inline]
    pub(crate) const fn coarse_seconds(self) -> u32 {
        (self.as_micros() >> 20) as u32
    }

    /// Returns the instant `us` microseconds later, saturating instead of wrapping.
    #[inline]
    pub const fn plus_us(self, us: u64) -> Instant {
        Instant(self.0.saturating_add(us))
    }

    /// Returns the number of microseconds since `earlier`, or 0 if `earlier` is after `self`.
    #[inline]
    pub const fn since_us(self, earlier: Instant) -> u64 {
        self.0.get().saturating_sub(earlier.0.get())
    }
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let micros = self.as_micros();
        write!(f, "{}.{:06}s", micros / 1_000_000, micros % 1_000_000)
    }
}
