//! When a backup confirms the log, and whether it receives the clients' frames too.

/// Limits on delaying a log confirmation. An idle node confirms immediately, and a busy node confirms at the latest
/// when it reaches one of these limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmLimits {
    /// Whether packets wait for confirmation. Disable this only for benchmarks, since a crash then loses data.
    pub waits: bool,
    /// Number of unconfirmed log bytes that triggers a confirmation.
    pub confirm_every_bytes: usize,
    /// Age of the oldest unconfirmed byte that triggers a confirmation, in microseconds.
    pub confirm_delay_us: u64,
}

impl Default for ConfirmLimits {
    fn default() -> ConfirmLimits {
        ConfirmLimits { waits: true, confirm_every_bytes: 64 << 10, confirm_delay_us: 200 }
    }
}

/// How client frames reach the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ingress {
    /// The switch learns the port of the virtual MAC address from frames that use it as their source.
    Switch,
    /// The switch floods client frames, because the virtual MAC address is multicast or never used as a source. Both
    /// nodes receive the frames, and the backup stores them in its flood buffer.
    Flood(FloodLimits),
    /// A router sends each packet to any node. This requires a single group, and a link that fragments.
    Routed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FloodLimits {
    /// How long each frame is buffered, in microseconds. Must exceed the duration of a takeover.
    pub max_age_us: u64,
    /// Maximum number of buffered frames per worker. The frames come from the LAN port's pool.
    pub frames: usize,
}

impl Ingress {
    #[must_use]
    pub fn flood_limits(self) -> Option<FloodLimits> {
        match self {
            Ingress::Switch | Ingress::Routed => None,
            Ingress::Flood(limits) => Some(limits),
        }
    }
}
