//! The pools for a port's GSO frames.

use hw_profiles::{Attach, Profile};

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
        let make = |name, config: Option<MempoolConfig>| {
            config.map(|config| Mempool::near(eal, name, &config, device)).transpose()
        };
        let [send, receive] = Self::configs(profile, users);
        Ok(Self { send: make("long-send", send)?, receive: make("long-receive", receive)? })
    }

    #[must_use]
    pub fn bytes(profile: &Profile, users: u16) -> u64 {
        Self::configs(profile, users).iter().flatten().map(MempoolConfig::bytes).sum()
    }

    fn configs(profile: &Profile, users: u16) -> [Option<MempoolConfig>; 2] {
        // A NIC holds on to a forwarded frame until its transmit descriptor is reused.
        let in_nic =
            if profile.device.attach == Attach::Pci { profile.queues.tx_descriptors } else { 0 };
        let wanted = profile.long_segments;
        [(wanted.tso, Self::SENT), (wanted.lro, Self::RECEIVED + u32::from(in_nic))].map(
            |(on, per_user)| {
                on.then_some(MempoolConfig {
                    mbufs: per_user * u32::from(users),
                    cache: 32,
                    data_room: u16::MAX,
                })
            },
        )
    }
}
