//! Finds the speed at which a node can send its state. Only limits on the node's own machine are visible.

use std::{
    fs::{self, File},
    net::IpAddr,
    num::NonZeroU32,
    os::fd::AsFd,
    path::Path,
    process::Command,
    thread,
};

use admin::PortStatus;
use config::NodeConfig;
use host::Topology;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::Serialize;
use serde_json::Value;

use super::RunningNode;

/// Virtual NICs often report no speed. Few networks are slower than this.
const ASSUMED: Speed = Speed { mbit: NonZeroU32::new(100).unwrap(), source: SpeedSource::Assumed };
/// These qdiscs may limit the rate of only some packets.
const OTHER_SHAPERS: [&str; 4] = ["cake", "hfsc", "htb", "netem"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Speed {
    pub mbit: NonZeroU32,
    pub source: SpeedSource,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SpeedSource {
    Option,
    Nic,
    Qdisc,
    Assumed,
}

/// Returns the `stated` speed, or else that of the node's slowest link.
pub fn speed(node: &RunningNode, config: Option<&NodeConfig>, stated: Option<NonZeroU32>) -> Speed {
    if let Some(mbit) = stated {
        return Speed { mbit, source: SpeedSource::Option };
    }

    let process = node.process.as_deref();
    let find = || match config.and_then(|config| config.node.host.as_ref()) {
        Some(host) => slowest(host.peers.iter().map(|peer| speed_to(*peer, process))),
        None => slowest(node.status.ports.iter().filter(|port| is_link(port)).map(speed_of_port)),
    };
    in_network_of(process, find).unwrap_or(ASSUMED)
}

/// Runs `work` in the network namespace of a process. Without the privilege for that, it runs in the current one.
fn in_network_of<T: Send>(process: Option<&Path>, work: impl FnOnce() -> T + Send) -> Option<T> {
    let namespace = process.and_then(|process| File::open(process.join("ns/net")).ok());
    let enter_and_work = || {
        if let Some(namespace) = &namespace {
            let kind = Some(LinkNameSpaceType::Network);
            let _unprivileged = move_into_link_name_space(namespace.as_fd(), kind);
        }
        work()
    };
    thread::scope(|scope| scope.spawn(enter_and_work).join().ok())
}

fn is_link(port: &PortStatus) -> bool {
    ["link", "link2"].contains(&port.name.as_str())
}

fn speed_of_port(port: &PortStatus) -> Speed {
    limited_by(&qdiscs_of(&port.device), port.speed_mbit)
}

/// In host mode, the link is a UDP socket, so the status does not name its NIC.
fn speed_to(peer: IpAddr, process: Option<&Path>) -> Speed {
    let Ok(topology) = Topology::read() else { return ASSUMED };
    let Some(interface) = topology.route_to(peer) else { return ASSUMED };

    // A sysfs shows the network namespace in which it was mounted.
    let root = process.map_or("/".into(), |process| process.join("root"));
    let speed = fs::read_to_string(root.join(format!("sys/class/net/{}/speed", interface.name)));
    let nic_mbit = speed.ok().and_then(|speed| speed.trim().parse().ok());
    limited_by(&qdiscs_of(&interface.name), nic_mbit)
}

/// Returns no qdiscs for a device that the kernel does not drive.
fn qdiscs_of(device: &str) -> Vec<Value> {
    let output = Command::new("tc").args(["-json", "qdisc", "show", "dev", device]).output();
    output.ok().and_then(|output| serde_json::from_slice(&output.stdout).ok()).unwrap_or_default()
}

fn limited_by(qdiscs: &[Value], nic_mbit: Option<u32>) -> Speed {
    let nic = nic_mbit
        .and_then(NonZeroU32::new)
        .map_or(ASSUMED, |mbit| Speed { mbit, source: SpeedSource::Nic });
    slowest(qdiscs.iter().filter_map(limit_of).chain([nic]))
}

fn limit_of(qdisc: &Value) -> Option<Speed> {
    let kind = qdisc["kind"].as_str()?;
    if kind != "tbf" {
        return OTHER_SHAPERS.contains(&kind).then_some(ASSUMED);
    }

    let bytes_per_second = qdisc["options"]["rate"].as_u64()?;
    let mbit = u32::try_from(bytes_per_second / 125_000).ok()?;
    Some(Speed {
        mbit: NonZeroU32::new(mbit).unwrap_or(NonZeroU32::MIN),
        source: SpeedSource::Qdisc,
    })
}

fn slowest(speeds: impl Iterator<Item = Speed>) -> Speed {
    speeds.min_by_key(|speed| speed.mbit).unwrap_or(ASSUMED)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lowest_limit_determines_the_speed() {
        use SpeedSource::{Assumed, Nic, Qdisc};
        let tbf = |rate: u64| json!({ "kind": "tbf", "options": { "rate": rate, "lat": 20_000 } });
        let plain = |kind: &str| json!({ "kind": kind, "options": {} });

        for (qdisc, nic_mbit, expected) in [
            (plain("fq_codel"), Some(1_000), (1_000, Nic)),
            (plain("fq_codel"), Some(0), (100, Assumed)),
            (plain("fq_codel"), None, (100, Assumed)),
            (plain("htb"), Some(1_000), (100, Assumed)),
            (plain("htb"), Some(10), (10, Nic)),
            (tbf(25_000_000), Some(1_000), (200, Qdisc)),
            (tbf(25_000_000), Some(10), (10, Nic)),
            (tbf(1_000), None, (1, Qdisc)),
        ] {
            let speed = limited_by(&[plain("clsact"), qdisc.clone()], nic_mbit);
            assert_eq!((speed.mbit.get(), speed.source), expected, "{qdisc}, {nic_mbit:?}");
        }
    }
}
