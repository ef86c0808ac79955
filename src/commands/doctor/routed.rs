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

    let topology = Topology::read().unwrap_or_default();
    let vips = Vec::from_iter(config.cluster.vips.iter().map(|vip| vip.address));
    for vip in vips.iter().filter(|vip| topology.facing(**vip).is_some()) {
        report.note(
            AREA,
            format!("the VIP {vip} is in a local subnet, whose hosts send only to the primary"),
        );
    }

    if let Some(interface) = topology.owner_of(host.address) {
        // The kernel applies the higher of the two settings, and 1 means strict.
        let mode = |name: &str| system.number(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
        if mode("all").max(mode(&interface.name)) == Some(1) {
            report.warn(
                AREA,
                "a strict reverse path filter drops the packets that other nodes send to clients and backends on this host",
                "set net.ipv4.conf.all.rp_filter = 2 in /etc/sysctl.d/",
            );
        }
    }

    // BIRD has a route to export only while the node announces one.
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
    let protocols = birdc_show(&["protocols"], system)?;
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

    check_bfd(system, report);
    for vip in vips {
        check_export(*vip, &sessions, system, report);
    }
    Ok(())
}

fn check_bfd(system: &System, report: &mut Report) {
    let table = birdc_show(&["bfd", "sessions"], system).unwrap_or_default();
    let mut states = Vec::new();
    for row in rows(&table) {
        // Unlike a heading, a session's row starts with an address.
        if let [neighbor, _interface, state, ..] = row[..]
            && neighbor.parse::<IpAddr>().is_ok()
        {
            states.push(state);
        }
    }

    if !states.is_empty() && states.iter().all(|state| *state == "Up") {
        report.ok(AREA, "BFD is up");
    } else {
        report.warn(
            AREA,
            "BFD is not up, so a router keeps sending to a dead node for the whole hold time",
            "set `bfd on` for each session at both ends, and open UDP port 3784",
        );
    }
}

/// Checks that at least one of `sessions` exports this node's route to `vip`.
fn check_export(vip: IpAddr, sessions: &[&str], system: &System, report: &mut Report) {
    let prefix = format!("{vip}/{}", if vip.is_ipv4() { 32 } else { 128 });
    for session in sessions {
        let query = ["route", &prefix, "export", &format!("'{session}'")];
        let routes = birdc_show(&query, system).unwrap_or_default();
        // A static route would outlive the node.
        if routes.contains(&prefix) && routes.contains("dev holdfast") {
            report.ok(AREA, format!("BIRD exports {prefix} to {session}"));
            return;
        }
    }

    report.warn(
        AREA,
        format!("BIRD does not export this node's route to {prefix}"),
        "set `learn` in the kernel protocol, check the filters, and remove any other route to the \
         VIP from BIRD",
    );
}

fn birdc_show(arguments: &[&str], system: &System) -> Result<String, String> {
    // birdc waits forever for a daemon that has stalled.
    system.run("timeout", &[&["-vk1", "5", "birdc", "-r", "show"], arguments].concat())
}

fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split_whitespace().collect())
}
