//! Derives the file of an appliance's peer, and keeps all text that does not identify the node.

use std::{net::IpAddr, ops::Range};

use anyhow::{Context, bail, ensure};
use config::{Cidr, NodeConfig};
use toml::{Value, de::DeTable};

use super::{appliance::list, devices::Device};
use crate::{cli::InitArgs, machine::system::System};

/// Returns the file of the peer with this index. `first` is the parsed form of `text`.
pub(super) fn derive(
    text: &str,
    first: &NodeConfig,
    index: usize,
    args: &InitArgs,
    system: &System,
) -> anyhow::Result<String> {
    let mut editor = Editor { document: DeTable::parse(text)?.into_inner(), edits: Vec::new() };
    swap_identities(&mut editor, first, index, &args.address)?;

    let profiles = [&first.profiles.lan, &first.profiles.links[0]];
    for ((area, value), profile) in [("lan", &args.lan), ("link", &args.link)].iter().zip(profiles)
    {
        let Some(value) = value else { continue };
        let device = Device::new(area, value, profile, system);
        match device.bridge {
            Some(bridge) => editor.set(&format!("node.{area}.0.bridge"), bridge)?,
            None => editor.set(&format!("node.{area}.0.device"), device.name)?,
        }
    }
    if !args.cores.is_empty() {
        editor.set("node.cores", Vec::from_iter(args.cores.iter().copied().map(u32::from)))?;
    }
    Ok(editor.apply(text))
}

fn swap_identities(
    editor: &mut Editor<'_>,
    first: &NodeConfig,
    index: usize,
    given: &[IpAddr],
) -> anyhow::Result<()> {
    let node = &first.node;
    let peer = &first.peers[index];
    editor.set("node.name", &*peer.name)?;
    editor.set(&format!("peer.{index}.name"), &*node.name)?;

    let mut unused = vec![peer.lan];
    unused.extend(given.iter().filter(|address| **address != peer.lan));
    editor.set("node.lan.address", take_addresses(&node.lan.addresses, &mut unused)?)?;
    for (number, network) in node.networks.iter().enumerate() {
        let addresses = take_addresses(&network.addresses, &mut unused)?;
        editor.set(&format!("node.network.{number}.address"), addresses)?;
    }
    if let Some(address) = unused.first() {
        bail!("invalid --address {address}: expected one in a subnet where this node has none yet");
    }

    let first_lan = node.lan.addresses.iter().find(|own| own.contains(peer.lan));
    let first_lan = first_lan.context("invalid peer.lan: expected an address on the LAN")?;
    editor.set(&format!("peer.{index}.lan"), first_lan.address.to_string())?;

    for (number, (link, &address)) in node.links.iter().zip(&peer.links).enumerate() {
        let own = Cidr { address, ..link.address };
        editor.set(&format!("node.link.{number}.address"), own.to_string())?;
        editor.set(&format!("peer.{index}.link.{number}"), link.address.address.to_string())?;
    }
    Ok(())
}

/// Takes an address from `unused` for the subnet of each of the first node's addresses.
fn take_addresses(first: &[Cidr], unused: &mut Vec<IpAddr>) -> anyhow::Result<Value> {
    let mut own = Vec::new();
    for subnet in first {
        let index = unused.iter().position(|address| subnet.contains(*address));
        let address = unused.remove(index.with_context(|| {
            format!("this node needs an address in the subnet of {subnet}; add it with --address")
        })?);
        ensure!(address != subnet.address, "invalid --address {address}: the other node has it");
        own.push(Cidr { address, ..*subnet });
    }
    Ok(list(&own))
}

/// Replaces values in a TOML document.
struct Editor<'a> {
    document: DeTable<'a>,
    edits: Vec<(Range<usize>, Value)>,
}

impl Editor<'_> {
    fn set(&mut self, path: &str, value: impl Into<Value>) -> anyhow::Result<()> {
        let span = self.span(path).with_context(|| {
            format!("cannot find {} in the file; add that key first", path.replace(".0", ""))
        })?;
        self.edits.push((span, value.into()));
        Ok(())
    }

    /// A number in the path is an index. As in `node.toml`, a single value counts as a list of one.
    fn span(&self, path: &str) -> Option<Range<usize>> {
        let mut parts = path.split('.');
        let mut value = self.document.get(parts.next()?)?;
        for part in parts {
            value = match part.parse::<usize>() {
                Ok(index) => value.get_ref().get(index).unwrap_or(value),
                Err(_) => value.get_ref().get(part)?,
            };
        }
        Some(value.span())
    }

    fn apply(mut self, text: &str) -> String {
        self.edits.sort_by_key(|(span, _)| span.start);
        let mut text = text.to_owned();
        for (span, value) in self.edits.into_iter().rev() {
            text.replace_range(span, &value.to_string());
        }
        text
    }
}
