//! Interprets a filter with a node's configuration: checks its names, and translates it for a capture.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use admin::filter::{BackendPattern, Compare, Expression, Side as End};
use admin::{Filter, PoolStatus, RequestError};
use config::Cluster;
use engine::addr::Addr;
use engine::network::Network;
use engine::settings::ServiceSettings;
use worker::capture::condition::{Condition, Side};

const ALL_PORTS: RangeInclusive<u16> = 0..=u16::MAX;

/// What the names and addresses in a filter can refer to.
pub struct Names {
    services: Vec<ServiceSettings>,
    /// These include the removed backends that still have connections.
    pools: Vec<PoolStatus>,
    own: Vec<IpAddr>,
}

impl Names {
    pub fn new(cluster: &Cluster, pools: Vec<PoolStatus>) -> Names {
        let sources = cluster.pools.iter().flat_map(|pool| &pool.sources).map(Addr::to_ip);
        let own = cluster.vips.iter().map(|vip| vip.address).chain(sources).collect();
        Names { services: cluster.services.clone(), pools, own }
    }

    /// Returns the filter as this node applies it. Fails if it names an unknown backend.
    pub fn resolve(&self, filter: &Filter) -> Result<Filter, RequestError> {
        for test in filter.tests() {
            if let Expression::Backend { pattern, .. } = &test
                && self.backends(pattern).next().is_none()
            {
                return Err(RequestError::BadRequest(format!(
                    "unknown backend {:?}: expected a name, POOL/NAME or address from `holdfast backends`",
                    pattern.text
                )));
            }
        }
        Ok(filter.clone().for_node(&self.own))
    }

    /// Returns the services in a filter that are not configured. Connections may still have such a name.
    pub fn unlisted_services(&self, filter: &Filter) -> Vec<String> {
        let unlisted = |test| match test {
            Expression::Service { name, .. } if self.service(&name).is_none() => Some(name),
            _ => None,
        };
        filter.tests().into_iter().filter_map(unlisted).collect()
    }

    pub fn unknown_service(&self, name: &str) -> String {
        let known = Vec::from_iter(self.services.iter().map(|service| service.name.as_str()));
        format!("unknown service {name:?}: expected one of {}", known.join(", "))
    }

    /// Translates a resolved filter into a condition on addresses and ports.
    pub fn condition(&self, expression: &Expression) -> Result<Condition, String> {
        let translate = |parts: &[Expression]| -> Result<Vec<_>, String> {
            parts.iter().map(|part| self.condition(part)).collect()
        };

        Ok(match expression {
            Expression::Any(parts) => Condition::Any(translate(parts)?),
            Expression::All(parts) => Condition::All(translate(parts)?),
            Expression::Not(part) => negate_unless(self.condition(part)?, false),
            Expression::Address { side, pattern, equal } => {
                let network = pattern.network.map(|network| {
                    Network::new(network.address.into(), network.prefix).ok_or_else(|| {
                        format!("invalid address {}: expected plain IPv4", network.address)
                    })
                });
                let ports = pattern.port.map_or(ALL_PORTS, |port| port..=port);
                negate_unless(on_sides(*side, network.transpose()?, &ports), *equal)
            }
            Expression::Port { side, compare, port } => {
                let condition = on_sides(*side, None, &port_range(*compare, *port));
                negate_unless(condition, *compare != Compare::NotEqual)
            }
            Expression::Service { name, equal } => {
                let service = self.service(name).ok_or_else(|| self.unknown_service(name))?;
                negate_unless(listeners(service), *equal)
            }
            Expression::Backend { pattern, equal } => {
                let endpoints = self.backends(pattern).flatten().map(|address| {
                    let port = address.port();
                    let ports = if port == 0 { ALL_PORTS } else { port..=port };
                    Condition::Endpoint(Side::Backend, single(address.ip().into()), ports)
                });
                negate_unless(Condition::Any(endpoints.collect()), *equal)
            }
            Expression::State(_) => {
                return Err(
                    "cannot filter packets by state; use host, port, service or backend".into()
                );
            }
        })
    }

    fn service(&self, name: &str) -> Option<&ServiceSettings> {
        self.services.iter().find(|service| service.name == name)
    }

    /// Returns the address of each matching backend, or `None` if its DNS name has none.
    fn backends(&self, pattern: &BackendPattern) -> impl Iterator<Item = Option<SocketAddr>> {
        let all = self
            .pools
            .iter()
            .flat_map(|pool| pool.backends.iter().map(move |backend| (pool, backend)));
        all.filter_map(|(pool, backend)| {
            let without_port = || backend.address.parse().map(|ip| SocketAddr::new(ip, 0));
            let address = backend.address.parse().or_else(|_| without_port()).ok();
            pattern.matches(Some(&pool.name), &backend.name, address).then_some(address)
        })
    }
}

fn on_sides(end: End, network: Option<Network>, ports: &RangeInclusive<u16>) -> Condition {
    let sides: &[Side] = match end {
        End::Local => &[Side::Local],
        End::Remote => &[Side::Client, Side::Backend],
        End::LocalOrClient => &[Side::Local, Side::Client],
        End::Any => &[Side::Local, Side::Client, Side::Backend],
    };
    Condition::Any(
        sides.iter().map(|side| Condition::Endpoint(*side, network, ports.clone())).collect(),
    )
}

/// Treats [`Compare::NotEqual`] as its opposite, which the caller negates.
fn port_range(compare: Compare, port: u16) -> RangeInclusive<u16> {
    // No port is below 0 or above 65535, so those comparisons yield an empty range.
    let none = RangeInclusive::new(1, 0);
    match compare {
        Compare::Equal | Compare::NotEqual => port..=port,
        Compare::Less => port.checked_sub(1).map_or(none, |last| 0..=last),
        Compare::LessOrEqual => 0..=port,
        Compare::Greater => port.checked_add(1).map_or(none, |first| first..=u16::MAX),
        Compare::GreaterOrEqual => port..=u16::MAX,
    }
}

fn listeners(service: &ServiceSettings) -> Condition {
    let mut vips = Vec::from_iter(service.vips.iter().copied().map(single));
    if vips.is_empty() {
        vips.push(None);
    }

    let mut all = Vec::new();
    for range in service.port_ranges() {
        let ports = range.first()..=range.last();
        all.extend(vips.iter().map(|vip| Condition::Endpoint(Side::Local, *vip, ports.clone())));
    }
    Condition::Any(all)
}

fn single(addr: Addr) -> Option<Network> {
    Network::new(addr, if addr.is_ipv4() { 32 } else { 128 })
}

fn negate_unless(condition: Condition, wanted: bool) -> Condition {
    if wanted { condition } else { Condition::Not(Box::new(condition)) }
}

#[cfg(test)]
mod tests {
    use admin::BackendStatus;
    use engine::settings::ServiceKind;

    use super::*;

    fn translate(filter: &str) -> Result<Condition, String> {
        let mut ftp = ServiceSettings::new("ftp", 21, ServiceKind::Echo);
        ftp.ports = ["21", "50000-50100"].map(|range| range.parse().unwrap()).to_vec();
        ftp.vips = vec!["192.0.2.7".parse().unwrap()];
        let backends = [("one", "10.0.0.1:8080"), ("two", "10.0.0.2"), ("dns", "db.example:1")]
            .map(|(name, address)| BackendStatus {
                name: name.into(),
                address: address.into(),
                ..BackendStatus::default()
            });
        let names = Names {
            services: vec![ServiceSettings::new("web", 80, ServiceKind::Echo), ftp],
            pools: vec![PoolStatus {
                name: "all".into(),
                backends: backends.into(),
                ..PoolStatus::default()
            }],
            own: vec!["192.0.2.7".parse().unwrap()],
        };

        let filter = names.resolve(&filter.parse().unwrap()).map_err(|error| error.to_string())?;
        names.condition(filter.expression().unwrap())
    }

    fn any_of(parts: &[(Side, &str, RangeInclusive<u16>)]) -> Condition {
        let endpoint = |(side, network, ports): (_, &str, _)| {
            Condition::Endpoint(side, network.parse().ok(), ports)
        };
        Condition::Any(parts.iter().cloned().map(endpoint).collect())
    }

    #[test]
    fn names_become_addresses_and_ports() {
        use Side::*;
        for (filter, expected) in [
            ("service web", any_of(&[(Local, "", 80..=80)])),
            ("sport != 80", negate_unless(any_of(&[(Local, "", 80..=80)]), false)),
            ("dport > 1023", any_of(&[(Client, "", 1024..=65_535), (Backend, "", 1024..=65_535)])),
            (
                "src 10.0.0.0/8:7",
                any_of(&[(Local, "10.0.0.0/8", 7..=7), (Client, "10.0.0.0/8", 7..=7)]),
            ),
            (
                "service ftp",
                any_of(&[(Local, "192.0.2.7", 21..=21), (Local, "192.0.2.7", 50_000..=50_100)]),
            ),
            ("backend all/one", any_of(&[(Backend, "10.0.0.1", 8080..=8080)])),
            ("backend 10.0.0.2:21", any_of(&[(Backend, "10.0.0.2", ALL_PORTS)])),
            ("backend dns", any_of(&[])),
        ] {
            assert_eq!(translate(filter), Ok(expected), "{filter}");
        }
    }

    #[test]
    fn filter_that_cannot_match_is_rejected() {
        let error = |filter| translate(filter).unwrap_err();
        assert!(error("state established").contains("cannot filter packets by state"));
        assert!(error("sport = 80 or service wbe").contains("expected one of web"));
        assert!(error("not backend all/three").contains("unknown backend \"all/three\""));
        assert!(error("backend 10.0.0.1:80").contains("unknown backend"));
    }
}
