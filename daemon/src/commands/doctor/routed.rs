//! Checks the routing daemon and the host's settings for routed mode.

mod bird;
mod frr;

use std::collections::BTreeSet;
use std::net::IpAddr;

use admin::AdminClient;
use config::{Host, IngressSettings, NodeConfig};
use host::Topology;

use super::finding::Report;
use crate::machine::system::System;

const AREA: &str = "routing";
/// RFC 5881 4.
const MIN_BFD_SOURCE_PORT: u16 = 49_152;

/// How to query and to repair a routing daemon.
struct Daemon {
    name: &'static str,
    sessions: fn(&System) -> Result<Vec<Session>, String>,
    /// Returns whether each BFD session is up.
    bfd_states: fn(&System) -> Vec<bool>,
    /// Returns whether the node's route to a prefix is exported.
    exports: fn(prefix: &str, session: &str, &System) -> bool,
    has_ephemeral_bfd_ports: bool,
    bfd_fix: &'static str,
    export_fix: &'static str,
}

struct Session {
    name: String,
    /// The state of a session that is not established.
    failure: Option<String>,
}

pub fn check(config: &NodeConfig, host: &Host, system: &System, report: &mut Report) {
    let topology = Topology::read().unwrap_or_default();
    let vips = Vec::from_iter(config.cluster.vips.iter().map(|vip| vip.address));
    // A cloud's network, for which claims are meant, sends no redirects.
    if config.node.claim.is_none() {
        check_backend_subnets(config, host, &vips, &topology, report);
    }
    if config.cluster.ingress != IngressSettings::Routed {
        return;
    }

    for vip in vips.iter().filter(|vip| topology.facing(**vip).is_some()) {
        report.note(
            AREA,
            format!("the VIP {vip} is in a local subnet, whose hosts send only to the primary"),
        );
    }

    // The kernel applies the higher of the two settings, and 1 means strict.
    let mode = |name: &str| system.number(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
    let plan = crate::run::host_mode::plan(config, host);
    if topology.uplinks(&plan).any(|uplink| mode("all").max(mode(&uplink.name)) == Some(1)) {
        report.warn(
            AREA,
            "a strict reverse path filter drops the packets that other nodes send to clients and backends on this host",
            "set net.ipv4.conf.all.rp_filter = 2 in /etc/sysctl.d/",
        );
    }

    // The daemon has a route to export only while the node announces one.
    let status = AdminClient::new(&config.admin_socket).status().ok();
    let announces = status
        .and_then(|status| status.member.announcers)
        .is_some_and(|nodes| nodes.contains(&config.node.name));
    if !announces {
        report.note(
            AREA,
            "this node announces no route now; repeat this command once it is in sync and has a session",
        );
    }
    check_daemon(if announces { &vips } else { &[] }, system, report);
}

/// Warns about backends that the node reaches directly, but that reply through a router.
fn check_backend_subnets(
    config: &NodeConfig,
    host: &Host,
    vips: &[IpAddr],
    topology: &Topology,
    report: &mut Report,
) {
    let is_asymmetric = |backend: &IpAddr| {
        let is_on_a_node = topology.owner_of(*backend).is_some() || host.peers.contains(backend);
        let mut sources = vips.iter().filter(|vip| vip.is_ipv4() == backend.is_ipv4());
        !is_on_a_node
            && topology.facing(*backend).is_some()
            && sources.all(|vip| topology.facing(*vip).is_none())
    };
    let backends = config.cluster.pools.iter().flat_map(|pool| &pool.backends);
    let affected = backends.map(|backend| backend.endpoint.addr.to_ip()).filter(is_asymmetric);
    let affected = Vec::from_iter(BTreeSet::from_iter(affected).iter().map(IpAddr::to_string));

    if !affected.is_empty() {
        report.warn(
            AREA,
            format!(
                "backends in this host's subnet ({}) reply through the router, whose ICMP redirects would tie them to one node",
                affected.join(", ")
            ),
            "move them to another subnet, or make sure that the router sends no redirects and does not filter their replies by \
             connection state; see scale-out.md",
        );
    }
}

/// Finds the routing daemon, and checks its sessions and that it exports each of `vips`.
fn check_daemon(vips: &[IpAddr], system: &System, report: &mut Report) {
    let mut problems = Vec::new();
    for daemon in [bird::BIRD, frr::FRR] {
        match (daemon.sessions)(system) {
            Ok(sessions) if !sessions.is_empty() => {
                return daemon.check(&sessions, vips, system, report);
            }
            Ok(_) => problems.push(format!("{} has no session with a router", daemon.name)),
            Err(error) => problems.push(format!("cannot query {}: {error}", daemon.name)),
        }
    }
    report.warn(
        AREA,
        problems.join("; "),
        "restart BIRD or FRR, or set one up as in scale-out.md, unless something else exports the kernel's routes",
    );
}

impl Daemon {
    fn check(&self, sessions: &[Session], vips: &[IpAddr], system: &System, report: &mut Report) {
        let mut established = Vec::new();
        for Session { name, failure } in sessions {
            match failure {
                Some(state) => report.warn(
                    AREA,
                    format!("the BGP session {name} is not established: {state:?}"),
                    "compare the AS numbers and passwords at both ends, and open TCP port 179",
                ),
                None => established.push(name),
            }
        }
        if established.is_empty() {
            return;
        }

        self.check_bfd(system, report);
        let name = self.name;
        for vip in vips {
            let prefix = format!("{vip}/{}", if vip.is_ipv4() { 32 } else { 128 });
            match established.iter().find(|session| (self.exports)(&prefix, session, system)) {
                Some(session) => report.ok(AREA, format!("{name} exports {prefix} to {session}")),
                None => report.warn(
                    AREA,
                    format!("{name} does not export this node's route to {prefix}"),
                    self.export_fix,
                ),
            }
        }
    }

    fn check_bfd(&self, system: &System, report: &mut Report) {
        // A session that is up proves nothing, because each start selects another port.
        let range = system.read("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
        let lowest = range.split_whitespace().next().and_then(|port| port.parse::<u16>().ok());
        if self.has_ephemeral_bfd_ports && lowest.is_some_and(|port| port < MIN_BFD_SOURCE_PORT) {
            let name = self.name;
            report.warn(
                AREA,
                format!("{name} can select a BFD source port below {MIN_BFD_SOURCE_PORT}, which some routers reject"),
                format!("set net.ipv4.ip_local_port_range = {MIN_BFD_SOURCE_PORT} 65535 in /etc/sysctl.d/, apply it, and restart {name}"),
            );
        }

        let states = (self.bfd_states)(system);
        if states.is_empty() || states.contains(&false) {
            let message =
                "BFD is not up, so a router keeps sending to a dead node for the whole hold time";
            report.warn(AREA, message, self.bfd_fix);
        } else {
            report.ok(AREA, "BFD is up");
        }
    }
}

/// Runs a daemon's client, which would wait forever for a daemon that has stalled.
fn query(command: &[&str], system: &System) -> Result<String, String> {
    system.run("timeout", &[&["-vk1", "5"], command].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::system::Tools;

    fn messages(ports: &str, tools: Tools) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        let system = System::with_tools(root.path(), tools);
        system.write_durably("/proc/sys/net/ipv4/ip_local_port_range", ports).unwrap();

        let mut report = Report::default();
        check_daemon(&[[10, 0, 0, 1].into(), [10, 0, 0, 2].into()], &system, &mut report);
        report.findings.into_iter().map(|finding| finding.message).collect()
    }

    #[test]
    fn frr_is_checked_like_bird() {
        let found = messages("32768 60999", |_, arguments| {
            let response = match arguments[4] {
                "show" => return Err("birdc is not installed".into()),
                "show bgp neighbors json" => r#"{"eth0": {"bgpState": "Established"}}"#,
                "show bfd peers json" => r#"[{"status": "up"}]"#,
                "show ip route 10.0.0.1/32 json" => r#"{"10.0.0.1/32": [{"protocol": "kernel"}]}"#,
                _ => r#"{"advertisedRoutes": {"10.0.0.1/32": {}}}"#,
            };
            Ok(response.into())
        });
        let missing = "FRR does not export this node's route to 10.0.0.2/32";
        assert_eq!(found, ["BFD is up", "FRR exports 10.0.0.1/32 to eth0", missing]);
    }

    #[test]
    fn bird_needs_high_source_ports_even_while_bfd_is_up() {
        let bird: Tools = |_, _| Ok("uplink BGP --- up Established\n192.0.2.254 eth0 Up".into());
        assert!(messages("32768\t60999", bird)[0].contains("source port below 49152"));
        assert_eq!(messages("49152\t65535", bird)[0], "BFD is up");
    }
}
