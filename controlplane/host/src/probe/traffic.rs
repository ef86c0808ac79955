//! Weighs the probes against real traffic.
//!
//! Only new connections count, because established ones can bypass the firewall on the fast path.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use contract::Outcomes;

use super::flows::{Flow, Opener, Tested};
use super::{PORT, PathProber, Targets};

impl PathProber {
    /// Returns the flows of the services' new clients: one from each VIP's subnet, and one from elsewhere.
    pub(super) fn newcomer_flows(&self, targets: &Targets<'_>) -> Vec<Flow> {
        let mut flows = BTreeMap::new();
        for &(vip, client) in &targets.newcomers {
            if targets.service_ports.contains(&vip.port()) && self.is_forwarded(client) {
                let remote = SocketAddr::new(client, PORT);
                let flow = Flow { item: 0, vip, remote, opener: Opener::Neither };
                flows.insert((vip, self.is_near(&flow)), flow);
            }
        }
        flows.into_values().take(super::MAX_ITEMS).collect()
    }

    /// Returns the items of the services that a real client has reached, and can get a reply from.
    ///
    /// The clients in the VIP's subnet say nothing about the gateway. So an item fails if it has real clients, and the
    /// host can reply neither to them nor to its stand-in.
    pub(super) fn served_services(
        &self,
        services: &[Tested],
        newcomers: &[Tested],
        clients: &[Tested],
    ) -> Outcomes {
        let gets_replies = |tested: &Tested| tested.leaves != Some(false);
        let mut outcomes = Outcomes::default();
        for service in services {
            let Flow { item, vip, .. } = service.flow;
            let is_alike = |real: &&Tested| {
                real.flow.vip.ip() == vip.ip()
                    && self.is_near(&real.flow) == self.is_near(&service.flow)
            };
            let mut alike = newcomers.iter().chain(clients).filter(is_alike).peekable();

            if !gets_replies(service) && alike.peek().is_some() && !alike.any(gets_replies) {
                outcomes.add(item, false);
            } else if newcomers.iter().any(|real| real.flow.vip == vip && gets_replies(real)) {
                outcomes.add(item, true);
            }
        }
        outcomes
    }

    /// Adds the items whose SYN was lost to `served`, if the firewall also drops those of a listener that is served.
    /// It then limits their rate, and a busy listener has used up the share of the idle ones. Returns whether it does.
    pub(super) fn excuse_rate_limit(
        &mut self,
        tested: &[Tested],
        served: &mut Outcomes,
    ) -> anyhow::Result<bool> {
        if !tested.iter().any(Tested::has_lost_syn) {
            return Ok(false);
        }

        // The first probes may have taken the last tokens, so the controls must come after all others. Repeating them
        // takes tokens from the clients, which is worthwhile only if an idle item needs the excuse.
        let is_served = |tested: &&Tested| served.passed >> (tested.flow.item % 32) & 1 != 0;
        let mut controls = Vec::from_iter(tested.iter().filter(is_served));
        let repeated;
        if tested.iter().any(|tested| tested.has_lost_syn() && !is_served(&tested)) {
            repeated = self.test(controls.iter().map(|tested| tested.flow).collect())?;
            controls = repeated.iter().collect();
        }

        let is_limited = controls
            .chunk_by(|one, other| listener(&one.flow) == listener(&other.flow))
            .any(|probes| probes.iter().all(|probe| probe.has_lost_syn()));

        for tested in tested.iter().filter(|tested| is_limited && tested.has_lost_syn()) {
            served.add(tested.flow.item, true);
        }
        Ok(is_limited)
    }

    fn is_near(&self, flow: &Flow) -> bool {
        let home = self.topology.facing(flow.vip.ip());
        home.is_some_and(|home| home.subnet_of(flow.remote.ip()).is_some())
    }
}

fn listener(flow: &Flow) -> SocketAddr {
    if flow.opener == Opener::Node { flow.remote } else { flow.vip }
}

/// Returns the items of the backends that have accepted a connection.
pub(super) fn served_backends(backends: &[Tested], targets: &Targets<'_>) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for tested in backends.iter().filter(|tested| targets.accepting.contains(&tested.flow.remote)) {
        outcomes.add(tested.flow.item, true);
    }
    outcomes
}
