//! Queries BIRD.

use std::net::IpAddr;

use super::{Daemon, Session, query};
use crate::machine::system::System;

pub const BIRD: Daemon = Daemon {
    name: "BIRD",
    sessions,
    bfd_states,
    exports,
    has_ephemeral_bfd_ports: true,
    bfd_fix: "set `bfd on` and `hold time 3` for each session at both ends, and open UDP port 3784",
    export_fix: "set `learn` in the kernel protocol, check the filters, and remove any other route to the VIP from BIRD",
};

fn sessions(system: &System) -> Result<Vec<Session>, String> {
    let mut sessions = Vec::new();
    for row in rows(&show(&["protocols"], system)?) {
        if let [name, protocol @ ("BGP" | "OSPF"), ref state @ ..] = row[..] {
            let is_down = protocol == "BGP" && !state.contains(&"Established");
            sessions.push(Session { name: name.into(), failure: is_down.then(|| state.join(" ")) });
        }
    }
    Ok(sessions)
}

fn bfd_states(system: &System) -> Vec<bool> {
    let mut states = Vec::new();
    for row in rows(&show(&["bfd", "sessions"], system).unwrap_or_default()) {
        // Unlike a heading, a session's row starts with an address.
        if let [neighbor, _interface, state, ..] = row[..]
            && neighbor.parse::<IpAddr>().is_ok()
        {
            states.push(state == "Up");
        }
    }
    states
}

fn exports(prefix: &str, session: &str, system: &System) -> bool {
    let routes =
        show(&["route", prefix, "export", &format!("'{session}'")], system).unwrap_or_default();
    // A static route would outlive the node.
    routes.contains(prefix) && routes.contains("dev holdfast")
}

fn show(arguments: &[&str], system: &System) -> Result<String, String> {
    query(&[&["birdc", "-r", "show"], arguments].concat(), system)
}

fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split_whitespace().collect())
}
