//! Validates pools with `transparent = true`, which connect to backends from the clients' addresses.

use std::net::IpAddr;

use engine::addr::Addr;

use super::backend_address::InvalidBackend;
use crate::NodeConfig;
use crate::checker::Checker;

pub fn cross_check(config: &NodeConfig, check: &mut Checker) {
    let cluster = &config.cluster;
    let pools = cluster.pools_with_vips().enumerate();
    for (index, (pool, vips)) in pools.filter(|(_, (pool, _))| pool.is_transparent) {
        let key = format!("cluster.pool[{index}].transparent");
        let is_dual_stack = vips.iter().any(Addr::is_ipv4) && !vips.iter().all(Addr::is_ipv4);
        if is_dual_stack {
            let message = "cannot be used with both IPv4 and IPv6 clients, whose addresses keep their version";
            check.fail(&key, message, InvalidBackend::UnlikeClients.hint());
            continue;
        }

        for backend in pool.backends.iter().filter(|backend| backend.host.is_empty()) {
            let ip = backend.endpoint.addr.to_ip();
            let invalid = match vips.first() {
                Some(vip) if vip.is_ipv4() != ip.is_ipv4() => InvalidBackend::UnlikeClients,
                _ if is_node_host(config, ip) => InvalidBackend::OnNodeHost,
                _ => continue,
            };
            check.fail(&key, invalid.message(&ip.to_string()), invalid.hint());
        }
    }
}

/// Validates an address of the name `host`, if a transparent pool has this name.
pub fn validate_resolved(config: &NodeConfig, host: &str, ip: IpAddr) -> Option<InvalidBackend> {
    let pools = config.cluster.pools.iter().filter(|pool| pool.is_transparent);
    let mut backends = pools.flat_map(|pool| &pool.backends);
    let is_used = backends.any(|backend| backend.host == host.trim_end_matches('.'));
    (is_used && is_node_host(config, ip)).then_some(InvalidBackend::OnNodeHost)
}

fn is_node_host(config: &NodeConfig, ip: IpAddr) -> bool {
    config.node.host.as_ref().is_some_and(|host| host.address == ip || host.peers.contains(&ip))
}

#[cfg(test)]
mod tests {
    use crate::testing::{GOOD, in_host_mode, read};

    fn host_with(keys: &str) -> String {
        in_host_mode()
            .replace("10.77.0.1:80", "10.77.0.21:80")
            .replace("port = 80", "port = 80\nvip = '10.77.0.100'")
            .replace("backend =", &format!("{keys}\nbackend ="))
    }

    fn appliance_with(keys: &str) -> String {
        format!(
            "{GOOD}[[cluster.service]]\nname = 'web'\nkind = 'relay'\nport = 80\npool = 'web'\n\
             [[cluster.pool]]\nname = 'web'\n{keys}\nbackend = [{{ name = 'a', address = '10.77.0.21:80' }}]"
        )
    }

    #[test]
    fn keys_reach_the_pool() {
        let keys = "transparent = true\nsticky_s = 300";
        for text in [host_with(keys), appliance_with(keys)] {
            let pool = &read(&text).unwrap().cluster.pools[0];
            assert_eq!((pool.is_transparent, pool.sticky_us), (true, 300_000_000));
        }
    }

    #[test]
    fn unsupported_combinations_are_rejected_with_the_reason() {
        let good = host_with("transparent = true");
        let in_groups =
            |keys| appliance_with(keys).replace("/24\"]", "/24\", '10.77.0.101/24']\ngroups = 2");
        for (text, reason) in [
            (
                good.replace("vip = [", "ingress = 'routed'\nvip = ["),
                "cannot be combined with routed mode",
            ),
            (good.replace("vip = '10.77.0.100'", ""), "both IPv4 and IPv6 clients"),
            (good.replace("'10.77.0.100'", "'fd77::100'"), "another IP version than some clients"),
            (good.replace("10.77.0.21", "10.77.0.2"), "is a node's machine"),
            (appliance_with("transparent = true\nforward = 'direct'"), "direct server return"),
            (in_groups("transparent = true"), "cannot be combined with groups"),
            (in_groups("sticky_s = 1"), "cannot be combined with groups"),
            (host_with("sticky_s = 1\nreplay = true"), "decides when clients move"),
            (host_with("sticky_s = 2678401"), "2678400"),
        ] {
            let message = read(&text).unwrap_err().to_string();
            assert!(message.contains(reason), "{reason}: {message}");
        }
    }
}
