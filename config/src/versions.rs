//! The format versions that this binary supports.

use controlplane::status::Versions;
use engine::shard::SNAPSHOT_VERSION;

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
