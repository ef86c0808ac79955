//! Sets up the machines after the first one: `init --join` and `init --add`.

use std::{
    fs,
    io::{self, Write},
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::Path,
};

use anyhow::{Context, bail, ensure};
use config::{NodeConfig, Register};
use host::Topology;

use super::{Draft, appliance_peer, has_hardware_options, write_new};
use crate::{
    cli::InitArgs,
    exit::Failure,
    machine::system::System,
    output::{self, text::shell_word},
};

/// Adds a peer to the node's file at `path`, unless it has that address already.
pub(super) fn add(path: &Path, address: IpAddr) -> anyhow::Result<()> {
    let text =
        strict_toml::read_text(path).with_context(|| format!("cannot read {}", path.display()))?;
    let config = config::parse(&text, path, &mut Vec::new()).context("invalid configuration")?;
    let host =
        config.node.host.as_ref().context("--add needs host mode; add a [[peer]] table by hand")?;
    let (file, mut out) = (shell_word(&path.display().to_string()), output::stdout());
    if host.address == address || host.peers.contains(&address) {
        return Ok(writeln!(out, "{file} already has the node at {address}.")?);
    }
    ensure!(
        !matches!(config.register, Register::Pair(_)),
        "cannot add a node to a pair without a third vote; first add a witness, as in operations.md"
    );
    // Every node must choose the same name.
    let mut used = config.register.common().voters;
    used.extend(config.peers.iter().map(|peer| peer.name.clone()).chain([config.node.name]));
    let name = ('c'..='z')
        .map(String::from)
        .find(|name| !used.contains(name))
        .context("all names are in use")?;
    let as_list = |line: &str| match line.trim_start().strip_prefix("[peer]") {
        Some(rest) => format!("[[peer]]{rest}\n"),
        None => format!("{line}\n"),
    };
    let text = String::from_iter(text.lines().map(as_list))
        + &format!("\n[[peer]]\nname = \"{name}\"\naddress = \"{address}\"\n");
    config::parse(&text, path, &mut Vec::new())
        .context("the configuration would be invalid, so nothing was written")?;
    replace(path, &text).with_context(|| format!("cannot write {}", path.display()))?;
    writeln!(
        out,
        "Added node {name} at {address} to {file}. Apply it with: systemctl restart holdfast"
    )?;
    writeln!(out, "\nDo the same on each other node in turn, and then start the new one:")?;
    Ok(writeln!(out, "  ssh root@{address} holdfast init --join - --start <{file}")?)
}

/// Replaces a file's contents atomically, and keeps its owner, its mode and any symbolic link to it.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let (path, metadata) = (fs::canonicalize(path)?, fs::metadata(path)?);
    let new = path.with_extension(format!("new-{}", std::process::id()));
    write_new(&new, text)?;
    std::os::unix::fs::chown(&new, Some(metadata.uid()), Some(metadata.gid()))
        .and_then(|()| fs::set_permissions(&new, metadata.permissions()))
        .and_then(|()| fs::rename(&new, &path))
        .inspect_err(|_| drop(fs::remove_file(&new)))?;
    path.parent().map_or(Ok(()), |directory| fs::File::open(directory)?.sync_all())
}

/// Derives this machine's file from another node's. Its addresses determine whether it is a peer or the witness.
pub(super) fn derive(
    file: &Path,
    args: &InitArgs,
    topology: &Topology,
    system: &System,
) -> anyhow::Result<Draft> {
    let text = match file == "-" {
        true => strict_toml::read_stream(io::stdin()),
        false => strict_toml::read_text(file),
    };
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    let first = config::parse(&text, file, &mut Vec::new()).context("invalid configuration")?;

    let addresses = peer_addresses(&first);
    let is_own = |address: IpAddr| topology.owner_of(address).is_some();
    let mut peer = addresses.iter().position(|address| address.is_some_and(is_own));
    if first.node.host.is_none() {
        peer =
            peer.or_else(|| first.peers.iter().position(|peer| args.address.contains(&peer.lan)));
        // A pair without voters has only one machine that can join.
        if let Some(peer) = peer.or((addresses == [None]).then_some(0)) {
            let all: toml::Table = text.parse()?;
            ensure!(
                all.get("register").is_none_or(|register| register.get("fence").is_none()),
                "cannot copy register.fence, because this machine would fence itself; remove it \
                 from the input, and add this node's command afterward"
            );
            return appliance_peer::derive(&text, &first, peer, args, system).map(Draft::Node);
        }
    }
    if has_hardware_options(args) || !args.address.is_empty() {
        bail!(Failure::usage(
            "this machine is not an appliance node in that file; omit --lan, --link, --cores and \
             --address"
        ));
    }

    if let Some(peer) = peer {
        return Ok(Draft::Node(swap_identities(&text, peer).context(
            "cannot find the keys of [node] and [peer]; write this machine's file by hand",
        )?));
    }
    if let Register::Raft(raft) = &first.register
        && let Some((name, _)) =
            raft.others.iter().find(|(_, address)| topology.owner_of(address.ip()).is_some())
    {
        let all: toml::Table = text.parse()?;
        let (cluster, name) = (&all["cluster"], toml::Value::from(&**name));
        let register = toml::Table::from_iter([("register".into(), all["register"].clone())]);
        return Ok(Draft::Witness(format!(
            "[cluster]\nname = {}\nsecret = {}\n\n[witness]\nname = {name}\n\n{register}",
            cluster["name"], cluster["secret"]
        )));
    }

    ensure!(
        first.node.host.is_some(),
        "cannot determine which node this machine is; run this command on a machine in \
         register.voters, or pass a peer's LAN address with --address"
    );
    let peers = Vec::from_iter(addresses.iter().flatten().map(IpAddr::to_string)).join(", ");
    bail!(
        "this machine has neither a peer's address ({peers}) nor a witness's; run this command on one of those \
         machines, or first change an address in the file, or add this one with `holdfast init --add`"
    )
}

/// Returns an address of each peer's kernel. For an appliance, the file has one only if the peer is a voter.
fn peer_addresses(config: &NodeConfig) -> Vec<Option<IpAddr>> {
    if let Some(host) = &config.node.host {
        return host.peers.iter().copied().map(Some).collect();
    }

    let voter = |peer: &config::Peer| {
        let mut voters = config.register.raft()?.others.iter();
        voters.find(|(name, _)| *name == peer.name).map(|(_, address)| address.ip())
    };
    config.peers.iter().map(voter).collect()
}

/// Swaps the names and addresses of `[node]` and the peer with this index, and keeps all other text.
fn swap_identities(text: &str, peer: usize) -> Option<String> {
    let document = toml::de::DeTable::parse(text).ok()?.into_inner();
    let span = |table: &str, key: &str| {
        let value = document.get(table)?.get_ref();
        let table = value.get(peer).map_or(value, |element| element.get_ref());
        Some(table.get(key)?.span())
    };
    let mut edits = Vec::new();
    for key in ["name", "address"] {
        edits.extend([
            (span("node", key)?, span("peer", key)?),
            (span("peer", key)?, span("node", key)?),
        ]);
    }
    edits.sort_by_key(|(old, _)| old.start);
    let mut swapped = text.to_owned();
    edits.into_iter().rev().for_each(|(old, new)| swapped.replace_range(old, &text[new]));
    Some(swapped)
}
