//! The format versions that this binary supports.

use controlplane::status::Versions;
use engine::shard::SNAPSHOT_VERSION;

/// The log version of the first release with TLS, forward secrecy, standbys and snapshot sections.
pub const FIRST_TLS_LOG: u16 = 6;
/// The log version of the first release that adopts a running cluster's configuration, and can change its voters.
pub const FIRST_RECONFIGURING_LOG: u16 = 7;

/// Connections of pools with `transparent = true`.
pub const TRANSPARENT: &str = "transparent";
/// Connections of pools with `forward = "direct"` in host mode.
pub const HOST_DIRECT: &str = "host_direct";
/// The kinds of connections that a release with the same format versions may be unable to continue.
pub const FEATURES: [&str; 2] = [TRANSPARENT, HOST_DIRECT];

/// The log version: the usual one, unless it is overridden at build time. An override makes the log incompatible with
/// other builds, as a future release's might be, which is useful for testing upgrades.
const LOG_VERSION: u16 = match option_env!("HOLDFAST_LOG_VERSION") {
    None => contract::LOG_VERSION,
    Some(text) => match u16::from_str_radix(text, 10) {
        Ok(version) => version,
        Err(_) => panic!("invalid HOLDFAST_LOG_VERSION: expected a number from 0 to 65535"),
    },
};

pub fn own() -> Versions {
    Versions {
        control: controlplane::message::VERSION.into(),
        link: replication::frame::VERSION.into(),
        log: LOG_VERSION,
        snapshot: SNAPSHOT_VERSION,
    }
}
