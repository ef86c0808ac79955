//! The status of the further networks.

use admin::{NetworkStatus, PortStatus};
use config::NodeConfig;
use contract::Outcomes;

/// Combines the results of the network probes with the carrier of each network's port.
pub fn status(config: &NodeConfig, ports: &[PortStatus], probes: Outcomes) -> Vec<NetworkStatus> {
    let topology = config.node.topology(&config.cluster.vips);
    let vips = Vec::from_iter(config.cluster.vips.iter().map(|vip| vip.address.into()));

    let describe = |(index, network): (usize, &config::Network)| {
        let port = ports.iter().find(|port| port.device == network.device);
        let bit = topology.first_vip(index, &vips).map_or(0, |item| 1 << item);
        let is_lost = probes.failed & bit != 0 || port.is_some_and(|port| !port.carrier);

        NetworkStatus {
            name: network.name.clone(),
            port: port.map(|port| port.name.clone()).unwrap_or_default(),
            vlan: network.vlan,
            up: (is_lost || probes.passed & bit != 0).then_some(!is_lost),
        }
    };
    (1..).zip(&config.node.networks).map(describe).collect()
}
