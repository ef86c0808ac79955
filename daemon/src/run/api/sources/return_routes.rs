//! Reports the backends of transparent pools whose replies do not come through a VIP. Health checks
//! use the nodes' own addresses, so only the timeouts of real connections reveal that.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use admin::{BackendHealth, PoolStatus, UnansweredClient};
use config::NodeConfig;
use controlplane::Severity;
use engine::addr::Addr;
use tracing::warn;
use worker::query::Unanswered;

use super::{Sources, pools};
use crate::output::text;

/// How long a timeout is reported, and the shortest interval between warnings.
const RECENT: Duration = Duration::from_secs(60);

impl Sources {
    /// Logs the missing return routes, unless the last warning is recent.
    pub fn warn_of_return_routes(&self, warned_at: &mut Option<Instant>) {
        let applies =
            self.configs.current().config.cluster.pools.iter().any(|pool| pool.is_transparent);
        if !applies || warned_at.is_some_and(|at| at.elapsed() < RECENT) {
            return;
        }
        let Ok(summaries) = self.summaries() else { return };

        let pools = pools(&summaries, &self.active_config(&summaries).config);
        let backends = pools.into_iter().flat_map(|pool| pool.backends);
        for UnansweredClient { problem, .. } in backends.filter_map(|backend| backend.unanswered) {
            warn!(event = "no_return_route", "{problem}");
            self.events.push(None, Severity::Warning, "no_return_route", problem);
            *warned_at = Some(Instant::now());
        }
    }
}

/// Gives each backend its latest timeout. The pool must already have its addresses and health.
pub fn add<'a>(
    pool: &mut PoolStatus,
    timeouts: impl Iterator<Item = &'a Unanswered>,
    gateway_of: impl Fn(Addr) -> Option<IpAddr>,
) {
    let is_recent = |timeout: &&Unanswered| Duration::from_micros(timeout.age_us) < RECENT;
    let mut timeouts = Vec::from_iter(timeouts.filter(is_recent));
    timeouts.sort_by_key(|timeout| timeout.age_us);

    for &Unanswered { client, backend: endpoint, age_us } in timeouts {
        // A backend without a port uses the one that the client connected to.
        let addresses = [endpoint.to_string(), endpoint.addr.to_string()];
        for backend in &mut pool.backends {
            let was_down = backend.health.as_ref().is_some_and(|health| was_down(health, age_us));
            if was_down || backend.unanswered.is_some() || !addresses.contains(&backend.address) {
                continue;
            }

            let gateway = gateway_of(endpoint.addr);
            let problem = format!(
                "{}/{} sent no reply to client {client} ({} ago); unless it is overloaded, it must route its replies through {}; \
                 see docs/client-address.md",
                pool.name,
                backend.name,
                text::duration_us(age_us),
                gateway.map_or("a VIP in its network".into(), |vip| format!("the VIP {vip}")),
            );
            backend.unanswered =
                Some(UnansweredClient { client: client.to_ip(), age_us, gateway, problem });
        }
    }
}

/// Returns whether the backend has been down within the last `age_us`, which explains a timeout too.
fn was_down(health: &BackendHealth, age_us: u64) -> bool {
    health.state == "down" || health.for_us.is_some_and(|up_us| up_us < age_us)
}

/// Returns a VIP in the backend's subnet, or else in the network through which an appliance reaches it.
pub fn gateway(config: &NodeConfig, backend: Addr) -> Option<IpAddr> {
    let vips = &config.cluster.vips;
    if let Some(vip) = vips.iter().find(|vip| vip.contains(backend.to_ip())) {
        return Some(vip.address);
    }

    let topology =
        config.node.host.is_none().then(|| config.node.topology(&config.cluster.vips))?;
    let network = topology.locate(backend);
    vips.iter()
        .map(|vip| vip.address)
        .find(|&vip| vip.is_ipv4() == backend.is_ipv4() && topology.locate(vip.into()) == network)
}

#[cfg(test)]
mod tests {
    use admin::BackendStatus;
    use engine::addr::Endpoint;

    use super::*;

    const SECOND_US: u64 = 1_000_000;

    #[test]
    fn only_the_latest_timeout_of_a_running_backend_is_reported() {
        for (address, health, ages_s, expected_s) in [
            ("192.0.2.21:80", Some(("up", 99)), [9, 5], Some(5)),
            ("192.0.2.21", None, [5, 9], Some(5)),
            ("192.0.2.21:81", None, [5, 9], None),
            ("192.0.2.21:80", None, [60, 61], None),
            ("192.0.2.21:80", Some(("down", 99)), [5, 9], None),
            ("192.0.2.21:80", Some(("up", 4)), [5, 9], None),
        ] {
            let health = health.map(|(state, for_s)| BackendHealth {
                duration_us: None,
                state: state.into(),
                reason: None,
                for_us: Some(for_s * SECOND_US),
            });
            let backend = BackendStatus { address: address.into(), health, ..Default::default() };
            let mut pool = PoolStatus { backends: vec![backend], ..Default::default() };
            let timeouts = ages_s.map(|age_s| Unanswered {
                client: "192.0.2.50".parse().unwrap(),
                backend: Endpoint { addr: "192.0.2.21".parse().unwrap(), port: 80 },
                age_us: age_s * SECOND_US,
            });

            add(&mut pool, timeouts.iter(), |_| None);
            let reported = pool.backends[0].unanswered.as_ref();
            assert_eq!(reported.map(|timeout| timeout.age_us / SECOND_US), expected_s, "{pool:?}");
        }
    }
}
