//! Writes the file of an appliance's first node: `init --lan`.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, bail, ensure};
use config::{Cidr, NodeConfig};
use host::Topology;

use super::devices::{self, Device};
use super::{cluster_tables, is_reserved, register_table, shared_core_timeout_ms, source_for, vip};
use crate::cli::InitArgs;
use crate::machine::{self, cores, system::System};

/// Returns the `node.toml` of the first node.
pub(super) fn first_node(
    args: &InitArgs,
    topology: &Topology,
    system: &System,
) -> anyhow::Result<String> {
    let (Some(lan), Some(link), Some(peer)) = (&args.lan, &args.link, args.peer) else {
        bail!("an appliance needs --lan, --link and --peer");
    };
    ensure!(lan != link, "invalid --link {link}: expected another device than --lan");
    let vips = vips(args, topology)?;
    let addresses = own_addresses(args, &vips)?;
    check_unused(args, &vips, topology)?;
    let [own_link, peer_link] = link_addresses(&vips)?;

    let [lan_name, link_name] = match &args.profile {
        Some(name) => [name.as_str(); 2],
        None => devices::default_profiles([lan, link], system),
    };
    let lan_profile = hw_profiles::load(lan_name, None).context("invalid --profile")?;
    let link_profile = hw_profiles::load(link_name, None)?;
    let lan = Device::new("lan", lan, &lan_profile, system);
    let link = Device::new("link", link, &link_profile, system);

    let mut workers = args.cores.clone();
    if workers.is_empty() {
        workers.push(cores::for_worker(Some(&lan.name), system));
    }
    let isolated = cores::isolated(system);
    let timeout_ms = if workers.iter().all(|core| isolated.contains(core)) {
        lan_profile.timers.detection_timeout_ms.max(link_profile.timers.detection_timeout_ms)
    } else {
        shared_core_timeout_ms(args)
    };

    let cluster = cluster_tables(args, &vips, lan.mtu, timeout_ms)?;
    let register = register(args, topology)?;
    let mut link_keys = link.keys();
    if link_name != lan_name {
        link_keys += &format!("profile = \"{link_name}\"\n");
    }
    Ok(format!(
        r#"{cluster}
[node]
name = "a"
profile = "{lan_name}"
cores = {workers:?}

# Do not assign the node's addresses to a kernel interface.
[node.lan]
{lan_keys}address = {addresses}
gateway = {gateways}

[node.link]
{link_keys}address = "{own_link}/24"
mtu = {link_mtu}

[peer]
name = "b"
lan = "{peer}"
link = "{peer_link}"
{register}"#,
        lan_keys = lan.keys(),
        addresses = list(&addresses),
        gateways = list(&args.gateway),
        link_mtu = link.mtu,
    ))
}

/// Fails if this machine lacks the node's devices or cores, or if its kernel has one of the node's addresses.
pub(super) fn check_machine(
    config: &NodeConfig,
    topology: &Topology,
    system: &System,
) -> anyhow::Result<()> {
    for port in machine::ports(config) {
        let source = match port.area {
            area @ ("lan" | "link") => format!("--{area}"),
            area => format!("node.{area}"),
        };
        devices::check(&port, system)
            .with_context(|| format!("cannot use the device of {source}"))?;

        for Cidr { address, .. } in port.addresses {
            if let Some(owner) = topology.owner_of(address) {
                bail!(
                    "{address} is assigned to interface {}, so the kernel would reset the node's \
                     connections; remove it there, or choose an unused address",
                    owner.name
                );
            }
        }
    }

    let online = cores::online(system);
    match config.node.cores.iter().find(|core| !online.contains(core)) {
        Some(core) => bail!("this machine has no core {core}; choose another with --cores"),
        None => Ok(()),
    }
}

/// Describes the choices that the user may not have made.
pub(super) fn describe(config: &NodeConfig) -> String {
    let node = &config.node;
    let mut text = format!("This machine is node {}, on cores {:?}.\n", node.name, node.cores);
    for port in config.ports() {
        let bridge = port.bridge.map(|bridge| format!(" in bridge {bridge}")).unwrap_or_default();
        let driver = &port.profile.device.driver;
        text += &format!("  {:5} {}{bridge}, with the driver {driver}\n", port.name, port.device);
    }
    text
}

pub(super) fn list(items: &[impl ToString]) -> toml::Value {
    Vec::from_iter(items.iter().map(ToString::to_string)).into()
}

fn vips(args: &InitArgs, topology: &Topology) -> anyhow::Result<Vec<Cidr>> {
    let parse = |text: &String| {
        vip(text, topology).ok().with_context(|| {
            format!(
                "invalid --vip {text:?}: expected an address with the LAN's prefix length, such as \
                 192.0.2.100/24"
            )
        })
    };
    args.vip.iter().map(parse).collect()
}

fn own_addresses(args: &InitArgs, vips: &[Cidr]) -> anyhow::Result<Vec<Cidr>> {
    for vip in vips {
        ensure!(
            args.address.iter().any(|address| address.is_ipv4() == vip.address.is_ipv4()),
            "an appliance needs an address of its own; add --address with an unused one in the \
             subnet of {vip}"
        );
    }

    let with_prefix = |&address: &IpAddr| {
        let vip = vips.iter().find(|vip| vip.contains(address)).with_context(|| {
            format!("invalid --address {address}: expected an address in the subnet of a VIP")
        })?;
        Ok(Cidr { address, prefix: vip.prefix })
    };
    args.address.iter().map(with_prefix).collect()
}

fn check_unused(args: &InitArgs, vips: &[Cidr], topology: &Topology) -> anyhow::Result<()> {
    let mut used = args.gateway.clone();
    used.extend(args.witness.into_iter().chain(args.peer_management));

    let own = args.address.iter().map(|address| ("--address", *address));
    let nodes = own.chain(args.peer.map(|peer| ("--peer", peer)));
    for (option, address) in nodes.chain(vips.iter().map(|vip| ("--vip", vip.address))) {
        let is_subnet = |vip: &Cidr| vip.contains(address) && is_reserved(Cidr { address, ..*vip });
        let is_taken = used.contains(&address) || topology.owner_of(address).is_some();
        ensure!(
            !is_taken && !vips.iter().any(is_subnet),
            "invalid {option} {address}: expected an unused address, not that of a kernel \
             interface, another machine or the subnet itself"
        );
        used.push(address);
    }
    Ok(())
}

/// Returns both ends of the link, in a private subnet that does not overlap the LAN.
fn link_addresses(vips: &[Cidr]) -> anyhow::Result<[IpAddr; 2]> {
    let candidates = [(10, 78), (172, 30)]
        .map(|(first, second)| [1, 2].map(|host| Ipv4Addr::new(first, second, 0, host).into()));
    let is_free = |&[address, _]: &[IpAddr; 2]| {
        let link = Cidr { address, prefix: 24 };
        !vips.iter().any(|vip| vip.contains(address) || link.contains(vip.address))
    };
    candidates.into_iter().find(is_free).context(
        "invalid --vip: the link needs 10.78.0.0/24 or 172.30.0.0/24; leave one of them free",
    )
}

/// The voters use the kernel's sockets, so they need the management addresses.
fn register(args: &InitArgs, topology: &Topology) -> anyhow::Result<String> {
    let Some(witness) = args.witness else { return Ok(String::new()) };
    let peer = args.peer_management.context(
        "an appliance votes on its management network; add --peer-management with the second \
         machine's address there",
    )?;
    let own = source_for(witness)
        .with_context(|| format!("invalid --witness {witness}: this machine cannot send to it"))?;
    ensure!(
        peer != witness && [peer, witness].iter().all(|other| topology.owner_of(*other).is_none()),
        "invalid --witness or --peer-management: expected two other machines"
    );
    Ok(register_table(args, super::most_stable(own), peer))
}

#[cfg(test)]
mod tests;
