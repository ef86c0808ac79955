//! Finds the host's BGP sessions.
//!
//! The kernel's sockets show them for any routing daemon. They also expose a daemon that has stalled, because the router
//! closes the session when BFD or the hold timer expires.

use std::net::IpAddr;
use std::process::Command;

use anyhow::{Context, ensure};
use controlplane::fields::Sessions;

/// Returns the host's sessions with routers. The cluster's `peers` are not routers.
///
/// # Errors
/// Fails if the sockets cannot be listed.
pub fn sessions(vips: &[IpAddr], peers: &[IpAddr]) -> anyhow::Result<Sessions> {
    let arguments = ["-HOtni", "state", "established", "( sport = :179 or dport = :179 )"];
    let output = Command::new("ss").args(arguments).output().context("cannot run ss")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ss failed: {:?}", errors.trim());
    Ok(parse(&String::from_utf8_lossy(&output.stdout), vips, peers))
}

fn parse(listing: &str, vips: &[IpAddr], peers: &[IpAddr]) -> Sessions {
    let is_router = |address: &IpAddr| !address.is_loopback() && !peers.contains(address);
    let up = versions(listing.lines().filter_map(neighbor).filter(is_router));
    let needed = versions(vips.iter().copied());
    // A session can also carry the routes of the other IP version (RFC 4760).
    let relevant = if up & needed == needed { needed } else { Sessions::IPV4 | Sessions::IPV6 };
    Sessions { up: relevant & up, down: relevant & !up }
}

/// Returns a socket's remote address if both ends have sent data. A kernel accepts connections even for a stalled daemon.
fn neighbor(line: &str) -> Option<IpAddr> {
    let (host, _port) = line.split_whitespace().nth(3)?.rsplit_once(':')?;
    let address: IpAddr = host.split('%').next()?.trim_matches(['[', ']']).parse().ok()?;
    (line.contains(" data_segs_out:") && line.contains(" data_segs_in:"))
        .then(|| address.to_canonical())
}

fn versions(addresses: impl Iterator<Item = IpAddr>) -> u8 {
    addresses.fold(0, |all, address| match address {
        IpAddr::V4(_) => all | Sessions::IPV4,
        IpAddr::V6(_) => all | Sessions::IPV6,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_active_sessions_with_routers_count() {
        let (v4, v6) = (Sessions::IPV4, Sessions::IPV6);
        let vips = ["203.0.113.1", "2001:db8::1"].map(|vip| vip.parse().unwrap());
        let active = "data_segs_out:3 data_segs_in:2";
        for (remote, counters, vips, up, down) in [
            ("192.0.2.254", active, &vips[..], v4, v6),
            ("192.0.2.254", active, &vips[..1], v4, 0),
            ("[::ffff:192.0.2.254]", active, &vips, v4, v6),
            ("[fe80::1]%eth0", active, &vips[..1], v6, v4),
            ("192.0.2.12", active, &vips, 0, v4 | v6),
            ("127.0.0.1", active, &vips, 0, v4 | v6),
            ("192.0.2.254", "data_segs_in:1", &vips, 0, v4 | v6),
            ("192.0.2.254", "data_segs_out:1", &vips, 0, v4 | v6),
        ] {
            let line = format!("0 0 192.0.2.11:40000 {remote}:179 cubic {counters}\n");
            let found = parse(&line, vips, &[[192, 0, 2, 12].into()]);
            assert_eq!(found, Sessions { up, down }, "{line}");
        }
    }
}
