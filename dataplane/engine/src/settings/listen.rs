//! The ports and addresses that services listen on.

use std::fmt;
use std::str::FromStr;

use super::{ServiceKind, ServiceSettings, SettingsBuilder};
use crate::addr::{Addr, Endpoint, serde_as_text};
use crate::settings::AtLimit;

/// A range of TCP ports or a single port, written as `50000-50100` or `80`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    first: u16,
    last: u16,
}

impl PortRange {
    /// Creates the range `first..=last`. Returns `None` unless `1 <= first <= last`.
    #[must_use]
    pub fn new(first: u16, last: u16) -> Option<PortRange> {
        (1..=last).contains(&first).then_some(PortRange { first, last })
    }

    #[must_use]
    pub fn first(self) -> u16 {
        self.first
    }

    #[must_use]
    pub fn last(self) -> u16 {
        self.last
    }

    #[inline]
    #[must_use]
    pub fn contains(self, port: u16) -> bool {
        self.first <= port && port <= self.last
    }
}

impl FromStr for PortRange {
    type Err = ();

    fn from_str(text: &str) -> Result<PortRange, ()> {
        let port = |digits: &str| -> Result<u16, ()> {
            let all_digits = digits.bytes().all(|byte| byte.is_ascii_digit());
            digits.parse().ok().filter(|_| all_digits).ok_or(())
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        PortRange::new(port(first)?, port(last)?).ok_or(())
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            return self.first.fmt(f);
        }
        write!(f, "{}-{}", self.first, self.last)
    }
}

serde_as_text!(PortRange, "expected a port or port range such as 80 or 50000-50100");

impl ServiceSettings {
    pub fn port_ranges(&self) -> impl Iterator<Item = PortRange> {
        let single = PortRange::new(self.port, self.port).filter(|_| self.ports.is_empty());
        self.ports.iter().copied().chain(single)
    }

    /// Returns whether the service listens on `port` on at least one address.
    #[inline]
    #[must_use]
    pub fn has_port(&self, port: u16) -> bool {
        port != 0 && (self.port == port || self.ports.iter().any(|range| range.contains(port)))
    }

    /// Returns whether the service listens on `vip` on at least one port.
    #[inline]
    #[must_use]
    pub fn has_vip(&self, vip: Addr) -> bool {
        self.vips.is_empty() || self.vips.contains(&vip)
    }

    /// Returns the indices of the pools to which the service can send clients.
    pub fn pools(&self) -> impl Iterator<Item = u16> {
        let default = match self.kind {
            ServiceKind::Relay { pool } if !self.clients.routes_only => Some(pool),
            _ => None,
        };
        self.clients.routes.iter().map(|route| route.pool).chain(default)
    }

    /// Returns the first port on which both services would listen on the same address.
    #[must_use]
    pub fn clash(&self, other: &ServiceSettings) -> Option<u16> {
        let shares_vip = self.vips.is_empty() || self.vips.iter().any(|&vip| other.has_vip(vip));
        if !shares_vip {
            return None;
        }
        let pairs =
            self.port_ranges().flat_map(|own| other.port_ranges().map(move |theirs| (own, theirs)));
        pairs
            .map(|(own, theirs)| (own.first.max(theirs.first), own.last.min(theirs.last)))
            .find_map(|(first, last)| (first <= last).then_some(first))
    }
}

impl SettingsBuilder {
    /// Returns the index of the service that listens on `local`.
    #[must_use]
    pub fn service_at(&self, local: Endpoint) -> Option<u16> {
        self.find_service(|service| service.has_port(local.port) && service.has_vip(local.addr))
    }

    /// Returns the index of the first service that listens on `port` on any address.
    #[must_use]
    pub fn service_on(&self, port: u16) -> Option<u16> {
        self.find_service(|service| service.has_port(port))
    }

    /// Returns whether a segment to `port` may belong to a shard, either because a service listens on that port or
    /// because a relay may have opened a connection from it.
    #[must_use]
    pub fn may_be_ours(&self, port: u16) -> bool {
        !self.pools.is_empty() || self.service_on(port).is_some()
    }

    #[inline]
    fn find_service(&self, listens: impl Fn(&ServiceSettings) -> bool) -> Option<u16> {
        u16::try_from(self.services.iter().position(listens)?).ok()
    }

    /// Returns whether the service sends a RST to clients that are rejected because of a limit.
    pub(crate) fn resets_at_limit(&self, service: u16) -> bool {
        self.services[usize::from(service)].limits.at_limit == AtLimit::Reset
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::ServiceKind;

    fn service(name: &str, ports: &[&str], vips: &[&str]) -> ServiceSettings {
        let ports: Vec<PortRange> = ports.iter().map(|range| range.parse().unwrap()).collect();
        ServiceSettings {
            vips: vips.iter().map(|vip| vip.parse().unwrap()).collect(),
            ports: ports.clone(),
            ..ServiceSettings::new(name, ports[0].first(), ServiceKind::Echo)
        }
    }

    fn at(config: &SettingsBuilder, vip: &str, port: u16) -> Option<u16> {
        config.service_at(Endpoint::new(vip.parse::<Addr>().unwrap(), port))
    }

    #[test]
    fn services_share_a_port_at_different_addresses() {
        let services = vec![
            service("one", &["5432"], &["10.0.0.100", "2001:db8::100"]),
            service("two", &["5432"], &["10.0.0.101"]),
            service("all", &["80", "50000-50100"], &[]),
        ];
        let config = SettingsBuilder { services, ..SettingsBuilder::default() };
        assert_eq!(config.validate(), Ok(()));
        for (vip, port, expected) in [
            ("10.0.0.100", 5432, Some(0)),
            ("10.0.0.101", 5432, Some(1)),
            ("2001:db8::100", 5432, Some(0)),
            ("2001:db8::101", 5432, None),
            ("2001:db8::101", 80, Some(2)),
            ("10.0.0.100", 49_999, None),
            ("10.0.0.100", 50_000, Some(2)),
            ("10.0.0.101", 50_100, Some(2)),
            ("10.0.0.101", 50_101, None),
            ("10.0.0.101", 0, None),
        ] {
            assert_eq!(at(&config, vip, port), expected, "{vip} {port}");
        }
        assert_eq!((config.service_on(5432), config.service_on(50_050)), (Some(0), Some(2)));
        assert!(config.may_be_ours(5432) && !config.may_be_ours(5433));
    }

    #[test]
    fn services_conflict_on_overlapping_address_and_port() {
        let ranges = service("a", &["80", "50000-50100"], &["10.0.0.100", "10.0.0.101"]);
        for (ports, vips, expected) in [
            (&["50100-50200"][..], &[][..], Some(50_100)),
            (&["79", "81-49999"], &[], None),
            (&["443", "80"], &["10.0.0.101"], Some(80)),
            (&["80"], &["10.0.0.102"], None),
            (&["1-65535"], &["10.0.0.100"], Some(80)),
        ] {
            let other = service("b", ports, vips);
            assert_eq!(ranges.clash(&other), expected, "{ports:?} {vips:?}");
            assert_eq!(other.clash(&ranges), expected, "{ports:?} {vips:?}");
        }
        let services = vec![ranges, service("b", &["80"], &[])];
        let message = SettingsBuilder { services, ..SettingsBuilder::default() }
            .validate()
            .unwrap_err()
            .to_string();
        assert!(message.contains("\"a\" and \"b\" both use port 80"), "{message}");
    }

    #[test]
    fn empty_ports_and_vips_are_not_serialized() {
        let text = toml::to_string(&ServiceSettings::new("a", 7, ServiceKind::Echo)).unwrap();
        assert!(!text.contains("vip") && !text.contains("ports"), "{text}");
        let some = service("a", &["80", "50000-50100"], &["10.0.0.100"]);
        let text = toml::to_string(&some).unwrap();
        let lines = "ports = [\"80\", \"50000-50100\"]\nvip = [\"10.0.0.100\"]\n";
        assert!(text.contains(lines), "{text}");
        assert_eq!(toml::from_str::<ServiceSettings>(&text).unwrap(), some);
    }

    #[test]
    fn invalid_port_ranges_are_rejected() {
        for text in ["", "0", "0-5", "9-8", "65536", "+80", "80-", "-80", "1-2-3", "80, 443"] {
            assert_eq!(text.parse::<PortRange>(), Err(()), "{text}");
        }
        assert_eq!("7-7".parse::<PortRange>().unwrap().to_string(), "7");
    }
}
