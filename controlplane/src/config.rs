//! Control plane configuration.

use contract::{MAX_LINKS, Path};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The shortest [`MemberConfig::holder_timeout_us`]. It spans several of a primary's announcements.
pub const MIN_HOLDER_TIMEOUT_US: u64 = 3_000_000;

/// Settings for heartbeats, failure detection and role changes. All times are in microseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MemberConfig {
    /// Interval between heartbeats on each path, from 100 µs to 10 s.
    pub heartbeat_us: u64,
    /// Minimum time without a heartbeat on any path before the peer is considered dead. Must be at least four heartbeat
    /// intervals. The detector raises the timeout toward [`Self::detection_ceiling_us`] when heartbeats arrive
    /// irregularly.
    pub detection_timeout_us: u64,
    /// Upper limit for the adaptive detection timeout.
    pub detection_ceiling_us: u64,
    /// How long a newly started node waits for a peer before it serves alone. Must be at least ten detection timeouts.
    pub lone_start_us: u64,
    /// The node with the higher priority becomes the primary at the first start, and remains the primary after a
    /// partition. Ties go to the name that sorts first.
    pub priority: u16,
    /// Number of replication links on this node, 1 or 2.
    pub links: u8,
    /// Whether an [unfit](crate::fitness) primary switches over to a backup that is less impaired.
    pub lan_watch: bool,
    /// Whether the LAN port is a bond, which drops some frames while it replaces a member.
    pub is_lan_bonded: bool,
    /// Whether an appliance has a gateway, which is certain to reply to the probes of a working LAN.
    pub has_gateway: bool,
    /// Whether any service uses the majority commit rule, which releases packets once a majority of the in-sync set
    /// holds their log. Must be the same on all nodes.
    pub by_majority: bool,
    /// This member's group, numbered from 0. `groups` is the number of groups in the cluster.
    pub group: u8,
    pub groups: u8,
    /// Number of nodes that hold the group's state, including the primary. At least 2, or `None` for all nodes.
    pub copies: Option<u8>,
    /// With multiple groups, how long a group's home node must be in sync before failback. `None` disables failback.
    pub home_after_us: Option<u64>,
    /// How long packets wait for an unresponsive backup, if shorter than the detection timeout. This is safe only with
    /// a binding register, so other registers ignore it.
    pub backup_timeout_us: Option<u64>,
    /// Whether the keys of all logs and snapshots must include an ephemeral key exchange. Nodes may differ in this
    /// setting. It requires an encrypted link.
    pub forward_secrecy: bool,
    /// How long a cold start probes for another host that uses the VIPs. `None` disables the probe.
    pub vip_probe_us: Option<u64>,
    /// Whether both paths to a peer use the same network, as in host mode.
    pub shared_path: bool,
    /// How long a node without state waits for an unresponsive node that may hold the connections, before it starts
    /// without them. `None` is unlimited.
    pub holder_timeout_us: Option<u64>,
    /// In routed mode, how long a router may take to stop using a withdrawn route. `None` in the other modes.
    pub withdrawal_us: Option<u64>,
    /// Whether a violated invariant of the role logic causes a panic.
    pub checks_invariants: bool,
}

impl Default for MemberConfig {
    fn default() -> Self {
        MemberConfig {
            heartbeat_us: 5_000,
            detection_timeout_us: 50_000,
            detection_ceiling_us: 100_000,
            lone_start_us: 3_000_000,
            priority: 100,
            links: 1,
            lan_watch: true,
            is_lan_bonded: false,
            has_gateway: false,
            by_majority: false,
            group: 0,
            groups: 1,
            copies: None,
            home_after_us: Some(60_000_000),
            backup_timeout_us: None,
            forward_secrecy: false,
            vip_probe_us: None,
            shared_path: false,
            holder_timeout_us: None,
            withdrawal_us: None,
            checks_invariants: true,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConfigError {
    #[error(
        "invalid heartbeat interval of {0} µs: expected 100 µs to 10 s; 5000 µs (5 ms) suits most networks"
    )]
    Heartbeat(u64),
    #[error(
        "invalid detection timeout of {timeout_us} µs: expected at least four heartbeat intervals of {heartbeat_us} \
         µs to avoid false failovers; raise the timeout or shorten the heartbeat interval"
    )]
    Detection { timeout_us: u64, heartbeat_us: u64 },
    #[error(
        "invalid detection ceiling of {ceiling_us} µs: expected at least the detection timeout of {timeout_us} µs; \
         twice the timeout is typical"
    )]
    Ceiling { ceiling_us: u64, timeout_us: u64 },
    #[error(
        "invalid lone start delay of {lone_us} µs: expected at least ten detection timeouts of {timeout_us} µs, or a \
         node could start serving alone before it detects its peer"
    )]
    LoneStart { lone_us: u64, timeout_us: u64 },
    #[error("invalid number of replication links {0}: expected 1 or 2")]
    Links(u8),
}

impl MemberConfig {
    /// Checks that the settings are valid and consistent with each other.
    ///
    /// # Errors
    /// Returns an error that describes the first invalid setting and how to fix it.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let (heartbeat_us, timeout_us) = (self.heartbeat_us, self.detection_timeout_us);
        if !(100..=10_000_000).contains(&heartbeat_us) {
            return Err(ConfigError::Heartbeat(heartbeat_us));
        }
        if timeout_us < heartbeat_us * 4 {
            return Err(ConfigError::Detection { timeout_us, heartbeat_us });
        }
        let ceiling_us = self.detection_ceiling_us;
        if ceiling_us < timeout_us {
            return Err(ConfigError::Ceiling { ceiling_us, timeout_us });
        }
        let lone_us = self.lone_start_us;
        if lone_us / 10 < timeout_us {
            return Err(ConfigError::LoneStart { lone_us, timeout_us });
        }
        if !(1..=MAX_LINKS as u8).contains(&self.links) {
            return Err(ConfigError::Links(self.links));
        }
        Ok(())
    }

    /// Returns the network paths on which this node exchanges heartbeats with its peers.
    pub fn paths(&self) -> impl Iterator<Item = Path> + use<> {
        let links = usize::from(self.links);
        let is_configured = move |path: &Path| match path {
            Path::Link(link) => link.index() < links,
            Path::Lan => true,
        };
        Path::ALL.into_iter().filter(is_configured)
    }

    /// Returns how long a node in routed mode forwards without contact. This covers detection and the change of the view.
    #[must_use]
    pub fn forwarding_lease_us(&self) -> u64 {
        self.detection_ceiling_us + self.detection_timeout_us / 2
    }

    /// Returns how long this node may stall before it enters quarantine, in microseconds.
    ///
    /// The peer's timeout starts at this node's last heartbeat, which may have been sent one interval before the stall
    /// began and delayed by another interval.
    #[must_use]
    pub fn stall_threshold_us(&self) -> u64 {
        self.detection_timeout_us - 2 * self.heartbeat_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_config_is_valid() {
        assert_eq!(MemberConfig::default().validate(), Ok(()));
    }

    #[test]
    fn validate_reports_the_invalid_setting() {
        let base = MemberConfig::default();
        let invalid = MemberConfig { heartbeat_us: 20_000, ..base.clone() };
        assert!(matches!(invalid.validate(), Err(ConfigError::Detection { .. })));
        let invalid = MemberConfig { heartbeat_us: 0, ..base.clone() };
        assert_eq!(invalid.validate(), Err(ConfigError::Heartbeat(0)));
        let invalid = MemberConfig { detection_ceiling_us: 49_999, ..base.clone() };
        assert!(matches!(invalid.validate(), Err(ConfigError::Ceiling { .. })));
        let invalid = MemberConfig { lone_start_us: 499_999, ..base.clone() };
        assert!(matches!(invalid.validate(), Err(ConfigError::LoneStart { .. })));
        for links in [0, 3] {
            let invalid = MemberConfig { links, ..base.clone() };
            assert_eq!(invalid.validate(), Err(ConfigError::Links(links)));
        }
    }
}
