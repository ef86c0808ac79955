//! Queries FRR.

use serde_json::Value;

use super::{Daemon, Session, query};
use crate::machine::system::System;

pub const FRR: Daemon = Daemon {
    name: "FRR",
    sessions,
    bfd_states,
    exports,
    has_ephemeral_bfd_ports: false,
    bfd_fix: "set bfdd=yes in /etc/frr/daemons, enable BFD for each session at both ends, and open UDP port 3784",
    export_fix: "set `redistribute kernel`, check the route maps, and remove any other route to the VIP from FRR",
};

fn sessions(system: &System) -> Result<Vec<Session>, String> {
    let neighbors = show("bgp neighbors", system)?;
    let session = |(name, neighbor): (&String, &Value)| {
        let state = neighbor["bgpState"].as_str()?;
        Some(Session {
            name: name.clone(),
            failure: (state != "Established").then(|| state.into()),
        })
    };
    Ok(neighbors.as_object().into_iter().flatten().filter_map(session).collect())
}

fn bfd_states(system: &System) -> Vec<bool> {
    let peers = show("bfd peers", system).unwrap_or_default();
    peers.as_array().into_iter().flatten().map(|peer| peer["status"] == "up").collect()
}

fn exports(prefix: &str, session: &str, system: &System) -> bool {
    let (family, ip) = if prefix.contains(':') { ("ipv6", "ipv6") } else { ("ipv4", "ip") };
    let advertised =
        show(&format!("bgp {family} unicast neighbors {session} advertised-routes"), system);
    let routes = show(&format!("{ip} route {prefix}"), system).unwrap_or_default();

    // A static route would outlive the node.
    let has = |protocol: &str| {
        routes[prefix].as_array().into_iter().flatten().any(|route| route["protocol"] == protocol)
    };
    advertised.unwrap_or_default()["advertisedRoutes"][prefix].is_object()
        && has("kernel")
        && !has("static")
}

fn show(subject: &str, system: &System) -> Result<Value, String> {
    let output = query(&["vtysh", "-c", &format!("show {subject} json")], system)?;
    serde_json::from_str(&output).map_err(|_| format!("unexpected response {:?}", output.trim()))
}
