//! Limits for services and sources. Connection limits and rates apply to all shards that share a
//! [`Ledger`](crate::ledger::Ledger), and otherwise to each shard. Memory limits always apply to each shard.

use serde::{Deserialize, Serialize};

use super::bounds::{self, Bounds, between};
use super::{SettingsError, check_range};
use crate::addr::Addr;

/// Limits for the connections of one service. `None` means unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServiceLimits {
    /// The maximum number of concurrent connections, excluding those in TIME-WAIT.
    pub max_connections: Option<u32>,
    /// The maximum number of buffer blocks in the service's queues, `BLOCK_BYTES` each.
    pub max_blocks: Option<u32>,
    pub rate: Option<Rate>,
    pub at_limit: AtLimit,
}

/// Limits per source, across all services. A source is a prefix of client addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SourceLimits {
    /// The prefix length that identifies an IPv4 source, 1 to 32.
    pub ipv4_prefix: u8,
    /// The prefix length that identifies an IPv6 source, 1 to 128.
    pub ipv6_prefix: u8,
    /// The maximum number of concurrent connections, excluding those in TIME-WAIT.
    pub max_connections: Option<u32>,
    pub rate: Option<Rate>,
}

impl Default for SourceLimits {
    fn default() -> Self {
        SourceLimits { ipv4_prefix: 32, ipv6_prefix: 64, max_connections: None, rate: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rate {
    /// The sustained rate, 1 to 1,000,000 per second.
    pub per_second: u32,
    /// The burst size, at least 1.
    pub burst: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AtLimit {
    /// Drop the SYN. The client retransmits with backoff.
    #[default]
    Drop,
    /// Reply with a RST, so that the client fails immediately.
    Reset,
}

impl SourceLimits {
    /// Returns the source of a client, which is its address masked to the prefix length.
    #[inline]
    pub(crate) fn source_of(&self, client: Addr) -> Addr {
        let bits = match client.as_ipv4() {
            Some(_) => 96 + u32::from(self.ipv4_prefix),
            None => u32::from(self.ipv6_prefix),
        };
        let mask = u128::MAX.checked_shl(128_u32.saturating_sub(bits)).unwrap_or(0);
        Addr::from_octets((u128::from_be_bytes(client.octets()) & mask).to_be_bytes())
    }

    pub(super) fn validate(&self) -> Result<(), SettingsError> {
        check_range("sources.ipv4_prefix", self.ipv4_prefix, between!(1, 32))?;
        check_range("sources.ipv6_prefix", self.ipv6_prefix, between!(1, 128))?;
        check_range("sources.max_connections", self.max_connections, bounds::CONNECTIONS)?;
        self.rate.map_or(Ok(()), |rate| rate.validate("sources"))
    }
}

impl ServiceLimits {
    pub(super) fn validate(&self, field: &str) -> Result<(), SettingsError> {
        check_range(
            &format!("{field}.max_connections"),
            self.max_connections,
            bounds::CONNECTIONS,
        )?;
        check_range(&format!("{field}.max_blocks"), self.max_blocks, bounds::BLOCKS)?;
        self.rate.map_or(Ok(()), |rate| rate.validate(field))
    }
}

impl Rate {
    fn validate(&self, field: &str) -> Result<(), SettingsError> {
        check_range(&format!("{field}.rate.per_second"), self.per_second, bounds::RATE)?;
        check_range(&format!("{field}.rate.burst"), self.burst, bounds::CONNECTIONS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_the_masked_address() {
        let limits = SourceLimits { ipv4_prefix: 24, ..SourceLimits::default() };
        let source = |text: &str| limits.source_of(text.parse().unwrap()).to_string();
        assert_eq!(source("192.0.2.77"), "192.0.2.0");
        assert_eq!(source("2001:db8:1:2:3:4:5:6"), "2001:db8:1:2::");
        let whole = SourceLimits { ipv4_prefix: 32, ipv6_prefix: 128, ..limits };
        let source = |text: &str| whole.source_of(text.parse().unwrap()).to_string();
        assert_eq!(source("192.0.2.77"), "192.0.2.77");
        assert_eq!(source("2001:db8::6"), "2001:db8::6");
    }

    #[test]
    fn out_of_range_limit_error_names_the_field() {
        let rate = Rate { per_second: 0, burst: 1 };
        let limits = ServiceLimits { rate: Some(rate), ..ServiceLimits::default() };
        let message = limits.validate("limits").unwrap_err().to_string();
        assert!(message.contains("invalid value 0 for limits.rate.per_second"), "{message}");
    }
}
