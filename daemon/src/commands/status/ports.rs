//! Formats the status of the node's NICs, on a single line if there are no problems.

use admin::{BondMemberStatus, NetworkStatus, PortStatus};

use crate::output::text;

/// Returns a line with the link state of all ports, followed by a line for each bond, and for each port that has lost
/// frames.
pub fn lines(ports: &[PortStatus]) -> Vec<String> {
    let links: Vec<String> = ports.iter().map(link).collect();
    let losses = ports.iter().filter_map(|port| {
        let losses = losses(port)?;
        Some(format!("{} ({}): {losses}", port.name, text::printable(&port.device)))
    });
    let links = (!ports.is_empty()).then(|| links.join(", "));
    links.into_iter().chain(ports.iter().filter_map(bond)).chain(losses).collect()
}

fn bond(port: &PortStatus) -> Option<String> {
    let describe = |member: &BondMemberStatus| {
        let state = match member {
            BondMemberStatus { carrier: false, .. } => "HAS NO CARRIER",
            BondMemberStatus { up: false, .. } => "IS NOT AGGREGATED (check LACP on the switch)",
            BondMemberStatus { active: false, .. } => "standby",
            _ => "active",
        };
        format!("{} {state}", text::printable(&member.device))
    };

    let members = Vec::from_iter(port.members.iter().map(describe));
    (!members.is_empty()).then(|| format!("{} bond: {}", port.name, members.join(", ")))
}

/// Returns a line for each further network.
pub fn networks(networks: &[NetworkStatus]) -> Vec<String> {
    let describe = |NetworkStatus { name, port, vlan, up }: &NetworkStatus| {
        let vlan = vlan.map_or(String::new(), |vlan| format!("VLAN {vlan} of "));
        let state = match up {
            Some(true) => "up",
            Some(false) => "DOWN (check the cable, the switch port and the VLAN)",
            None => "untested",
        };
        format!("{name} on {vlan}port {port}: {state}")
    };
    networks.iter().map(describe).collect()
}

fn link(port: &PortStatus) -> String {
    let PortStatus { name, carrier, speed_mbit, .. } = port;
    match speed_mbit {
        _ if !carrier => {
            let device = text::printable(&port.device);
            format!("{name} HAS NO CARRIER (check the cable of {device} and the switch port)")
        }
        Some(mbit) if mbit % 1000 == 0 => format!("{name} {} Gbit/s", mbit / 1000),
        Some(mbit) => format!("{name} {mbit} Mbit/s"),
        None => format!("{name} up"),
    }
}

/// Describes a port's loss and error counters, or returns `None` if all of them are zero.
fn losses(port: &PortStatus) -> Option<String> {
    let counts = [
        (port.missed, "FRAMES MISSED"),
        (port.no_buffer, "frames dropped for lack of buffers"),
        (port.receive_errors, "receive errors"),
        (port.send_errors, "transmit errors"),
    ];
    let nonzero = counts.iter().filter(|(count, _)| *count > 0);
    let nonzero: Vec<_> =
        nonzero.map(|(count, label)| format!("{} {label}", text::count(*count))).collect();
    (!nonzero.is_empty()).then(|| nonzero.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(name: &str, speed_mbit: Option<u32>) -> PortStatus {
        let (name, device) = (name.to_owned(), format!("{name}0"));
        PortStatus { name, device, carrier: true, speed_mbit, ..PortStatus::default() }
    }

    #[test]
    fn ports_use_one_line_plus_one_per_lossy_port() {
        let mut ports = [port("lan", Some(25_000)), port("link", Some(2500)), port("link2", None)];
        assert_eq!(lines(&ports), ["lan 25 Gbit/s, link 2500 Mbit/s, link2 up"]);
        ports[0].carrier = false;
        ports[1].missed = 1234;
        ports[1].send_errors = 1;
        let expected = [
            "lan HAS NO CARRIER (check the cable of lan0 and the switch port), link 2500 Mbit/s, link2 up",
            "link (link0): 1,234 FRAMES MISSED, 1 transmit errors",
        ];
        assert_eq!(lines(&ports), expected);
        assert_eq!(lines(&[]), [""; 0]);
    }
}
