//! The pools for a port's GSO frames.

use hw_profiles::{PACKET_SOCKET, Profile};

use super::queue::MIN_CHUNKS;
use crate::eal::Eal;
use crate::error::MempoolError;
use crate::mempool::{Mempool, MempoolConfig};

/// Pools of 64 KiB GSO frames, each of which holds many TCP segments. Each direction has its own pool, so a transmit
/// backlog cannot block reception.
#[derive(Debug, Clone, Copy, Default)]
pub struct LongFrames {
    /// The pool for frames that the device segments (TSO).
    pub send: Option<Mempool>,
    /// The pool for frames that the device has coalesced (LRO).
    pub receive: Option<Mempool>,
}

impl LongFrames {
    /// Number of received GSO frames that each user of a port can hold.
    pub const RECEIVED: u32 = 512;
    const SENT: u32 = 256;
    const SMALL: [u32; 2] = [128, 128];

    /// Creates the pools that `profile` enables, sized for `users` users of the port `device`. Call this only once per
    /// process.
    ///
    /// # Errors
    /// Fails if EAL has too little memory. [`bytes`](Self::bytes) returns the amount required.
    pub fn new(
        eal: &Eal,
        profile: &Profile,
        device: &str,
        users: u16,
    ) -> Result<Self, MempoolError> {
        Self::named(eal, "long", profile, device, users)
    }

    /// Like [`new`](Self::new), for a further port. `name` must be unique in the process.
    ///
    /// # Errors
    /// Fails if EAL has too little memory.
    pub fn named(
        eal: &Eal,
        name: &str,
        profile: &Profile,
        device: &str,
        users: u16,
    ) -> Result<Self, MempoolError> {
        Self::create(eal, name, device, Self::configs(profile, users, Self::held(profile)))
    }

    #[must_use]
    pub fn bytes(profile: &Profile, users: u16) -> u64 {
        total_bytes(Self::configs(profile, users, Self::held(profile)))
    }

    /// Returns the dimensions of the pools that [`new`](Self::new) creates.
    pub fn pools(profile: &Profile, users: u16) -> Vec<MempoolConfig> {
        Self::configs(profile, users, Self::held(profile)).into_iter().flatten().collect()
    }

    /// Like [`new`](Self::new), but creates small pools for a port whose users do not hold on to frames. `name` must be
    /// unique in the process.
    ///
    /// # Errors
    /// Fails if EAL has too little memory. [`small_pools`](Self::small_pools) describes what is required.
    pub fn small(
        eal: &Eal,
        name: &str,
        profile: &Profile,
        device: &str,
        users: u16,
    ) -> Result<Self, MempoolError> {
        Self::create(eal, name, device, Self::configs(profile, users, Self::SMALL))
    }

    /// Returns the dimensions of the pools that [`small`](Self::small) creates.
    pub fn small_pools(profile: &Profile, users: u16) -> Vec<MempoolConfig> {
        Self::configs(profile, users, Self::SMALL).into_iter().flatten().collect()
    }

    fn create(eal: &Eal, name: &str, device: &str, pools: Pools) -> Result<Self, MempoolError> {
        let make = |direction, config: Option<MempoolConfig>| {
            let name = format!("{name}-{direction}");
            config.map(|config| Mempool::near(eal, &name, &config, device)).transpose()
        };
        let [send, receive] = pools;
        Ok(Self { send: make("send", send)?, receive: make("receive", receive)? })
    }

    /// Returns the number of sent and of received frames that each user can hold.
    fn held(profile: &Profile) -> [u32; 2] {
        // A forwarded frame is transmitted from its receive buffer.
        [Self::SENT, Self::RECEIVED + in_transmit_ring(profile)]
    }

    fn configs(profile: &Profile, users: u16, [sent, received]: [u32; 2]) -> Pools {
        let (wanted, sent) = (profile.long_segments, sent + in_transmit_ring(profile));
        [(wanted.tso, sent), (wanted.lro, received)].map(|(on, per_user)| {
            on.then_some(MempoolConfig {
                mbufs: per_user * u32::from(users),
                cache: 32,
                data_room: u16::MAX,
            })
        })
    }
}

/// Returns the number of frames that a transmit ring can retain. Many drivers free a sent frame only when they reuse its
/// descriptor. If the send pool runs out nevertheless, frames are segmented in software, which also empties the ring.
fn in_transmit_ring(profile: &Profile) -> u32 {
    let frames = profile.queues.tx_descriptors / MIN_CHUNKS;
    if profile.device.driver == PACKET_SOCKET { 0 } else { frames.into() }
}

/// The send pool and the receive pool, if enabled.
type Pools = [Option<MempoolConfig>; 2];

fn total_bytes(pools: Pools) -> u64 {
    pools.iter().flatten().map(MempoolConfig::bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_transmit_rings_leave_frames_in_the_send_pool() {
        for (name, descriptors, in_ring) in
            [("ixgbe", 1024, 256), ("ice", 4096, 1024), ("af_packet", 512, 0)]
        {
            let mut profile = hw_profiles::load(name, None).unwrap();
            profile.queues.tx_descriptors = descriptors;
            for held in [LongFrames::SMALL, LongFrames::held(&profile)] {
                let [send, _] = LongFrames::configs(&profile, 3, held);
                assert_eq!(send.unwrap().mbufs, 3 * (in_ring + held[0]), "{name}");
            }
        }
    }
}
