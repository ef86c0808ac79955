//! `holdfast keys`: shows the keys that a node shares with its peers, and reloads them at run time.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    iter,
    process::ExitCode,
};

use admin::AdminClient;
use controlplane::{MemberStatus, status::PeerStatus};
use serde::Serialize;

use crate::{
    cli::{KeysAction, KeysArgs},
    commands::{node_socket, status},
    output::{self, text::Table},
};

/// Prints the keys, after making the node reload them if requested.
pub fn keys(args: &KeysArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    if args.action == KeysAction::Reload {
        client.reload_keys(args.force).map_err(|error| status::failure(&error))?;
    }
    let member = client.status().map_err(|error| status::failure(&error))?.member;
    let text = if args.json {
        serde_json::to_string(&Keys::new(&member))? + "\n"
    } else {
        render(&member)
    };
    output::stdout().write_all(text.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// The `--json` output: each node's key names, starting with the key that it encrypts with.
#[derive(Serialize)]
struct Keys<'a> {
    node: &'a [String],
    /// The keys of each peer, by node name.
    peers: BTreeMap<&'a str, &'a [String]>,
}

impl<'a> Keys<'a> {
    fn new(member: &'a MemberStatus) -> Self {
        let peer = |peer: &'a PeerStatus| (peer.name.as_str(), peer.keys.as_slice());
        Self { node: &member.keys, peers: member.peers.iter().map(peer).collect() }
    }
}

fn render(member: &MemberStatus) -> String {
    let names = member.peers.iter().map(|peer| peer.name.as_str());
    let headings: Vec<&str> = ["KEY", &member.node].into_iter().chain(names).collect();
    let mut table = Table::with_headings(&headings);
    let all = || iter::once(&member.keys).chain(member.peers.iter().map(|peer| &peer.keys));
    let mut known = BTreeSet::new();
    for key in all().flatten().filter(|key| known.insert(*key)) {
        table.row(iter::once(key.clone()).chain(all().map(|keys| key_usage(keys, key))));
    }
    table.render(0)
}

fn key_usage(keys: &[String], key: &String) -> String {
    match keys.iter().position(|other| other == key) {
        Some(0) => "encrypt and decrypt".into(),
        Some(_) => "decrypt only".into(),
        None => "-".into(),
    }
}
