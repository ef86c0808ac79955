//! Checks BIRD and the host's settings for routed mode.

use std::net::IpAddr;

use admin::AdminClient;
use config::{Host, IngressSettings, NodeConfig};
use host::Topology;

use super::finding::Report;
use crate::machine::system::System;

const AREA: &str = "routing";

pub fn check(config: &NodeConfig, host: &Host, system: &System, report: &mut Report) {
    if config.cluster.ingress != IngressSettings::Routed {
        return;
    }
    let (topology, vips) = (
        Topology::read().unwrap_or_default(),
        Vec::from_iter(config.cluster.vips.iter().map(|vip| vip.address)),
    );
    for vip in vips.iter().filter(|vip| topology.facing(**vip).is_some()) {
        report.note(
            AREA,
            format!("the VIP {vip} is in a local subnet, whose hosts send only to the primary"),
        );
    }
    if let Some(interface) = topology.owner_of(host.address) {
        let mode = |name: &str| system.number(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
        if mode("all").max(mode(&interface.name)) == Some(1) {
            report.warn(
                AREA,
                "a strict reverse path filter drops the packets that other nodes send to clients and backends on this host",
                "set net.ipv4.conf.all.rp_filter = 2 in /etc/sysctl.d/",
            );
        }
    }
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
    if let Err(error) = bird(if announces { &vips } else { &[] }, system, report) {
        report.warn(
            AREA,
            format!("cannot query BIRD: {error}"),
            "restart BIRD, or set it up as in scale-out.md, unless another daemon exports the kernel's routes",
        );
    }
}

/// Checks BIRD's sessions, and that it exports each of `vips`.
fn bird(vips: &[IpAddr], system: &System, report: &mut Report) -> Result<(), String> {
    // birdc waits forever for a daemon that has stalled.
    let show = |arguments: &[&str]| {
        system.run("timeout", &[&["-vk1", "5", "birdc", "-r", "show"], arguments].concat())
    };
    let protocols = show(&["protocols"])?;
    let mut sessions = Vec::new();
    for row in rows(&protocols) {
        match row[..] {
            [name, "BGP", ..] if !row.contains(&"Established") => {
                report.warn(
                    AREA,
                    format!("the BGP session {name} is not established: {:?}", row[2..].join(" ")),
                    "compare the AS numbers and passwords at both ends, and open TCP port 179",
                );
            }
            [name, "BGP" | "OSPF", ..] => sessions.push(name),
            _ => {}
        }
    }
    if sessions.is_empty() {
        report.warn(AREA, "BIRD has no session with a router", "configure one as in scale-out.md");
        return Ok(());
    }
    let bfd = show(&["bfd", "sessions"]).unwrap_or_default();
    let states = Vec::from_iter(
        rows(&bfd).filter_map(|row| row.first()?.parse::<IpAddr>().ok().and(row.get(2).copied())),
    );
    match !states.is_empty() && states.iter().all(|state| *state == "Up") {
        true => report.ok(AREA, "BFD is up"),
        false => report.warn(
            AREA,
            "BFD is not up, so a router keeps sending to a dead node for the whole hold time",
            "set `bfd on` for each session at both ends, and open UDP port 3784",
        ),
    }
    for vip in vips {
        let prefix = format!("{vip}/{}", if vip.is_ipv4() { 32 } else { 128 });
        let exports = |session: &&&str| {
            let routes =
                show(&["route", &prefix, "export", &format!("'{session}'")]).unwrap_or_default();
            // A static route would outlive the node.
            routes.contains(&prefix) && routes.contains("dev holdfast")
        };
        match sessions.iter().find(exports) {
            Some(session) => report.ok(AREA, format!("BIRD exports {prefix} to {session}")),
            None => report.warn(
                AREA,
                format!("BIRD does not export this node's route to {prefix}"),
                "set `learn` in the kernel protocol, check the filters, and remove any other route to the VIP from BIRD",
            ),
        }
    }
    Ok(())
}

fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split_whitespace().collect())
}
