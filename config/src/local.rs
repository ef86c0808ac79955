//! The settings that a reload applies on one node immediately, without the agreement of the other nodes.

use std::{net::IpAddr, path::Path};

use toml::Table;

use super::{
    ConfigError, NodeConfig, Register,
    changes::{Change, Effect},
    source::Source,
};

/// Copies the validated values of a setting from the second configuration to the first.
type CopyValues = fn(&mut NodeConfig, &NodeConfig);

/// The path of each table or key in the file.
const SETTINGS: &[(&str, CopyValues)] = &[
    ("peer", |to, from| {
        to.peers.clone_from(&from.peers);
        to.node.host.clone_from(&from.node.host);
    }),
    ("register.voters", |to, from| {
        if let (Register::Raft(to), Register::Raft(from)) = (&mut to.register, &from.register) {
            to.others.clone_from(&from.others);
        }
    }),
];

/// Returns whether a [changed key](Change::key) belongs to these settings.
pub fn contains(key: &str) -> bool {
    let mut suffixes = SETTINGS.iter().filter_map(|(path, _)| key.strip_prefix(path));
    suffixes.any(|suffix| suffix.is_empty() || suffix.starts_with(['.', '[']))
}

impl Change {
    pub fn is_local(&self) -> bool {
        self.effect == Effect::Reload && contains(&self.key)
    }
}

impl NodeConfig {
    /// Returns this configuration with the local settings of `file`, which was read from `path`. A reload must be able
    /// to apply `file`.
    #[must_use]
    pub fn with_local_settings(&self, file: &NodeConfig, path: &Path) -> NodeConfig {
        let (mut config, mut table, from) =
            (self.clone(), self.source.table(), file.source.table());
        for (key, copy_values) in SETTINGS {
            copy_values(&mut config, file);
            copy_key(&mut table, &from, key);
        }
        NodeConfig { source: Source::new(path, &table.to_string()), ..config }
    }

    /// Returns why the local settings of `file` are invalid while this `[cluster]` table remains in effect, if they are.
    pub fn local_conflict(&self, file: &NodeConfig, path: &Path) -> Option<String> {
        let text = self.with_local_settings(file, path).to_toml();
        let cause = match super::parse(&text, path, &mut Vec::new()).err()? {
            // Line numbers would refer to the combined text, which the operator cannot see.
            ConfigError::Invalid { problems, .. } => {
                Vec::from_iter(problems.iter().map(|it| format!("{}: {}", it.key, it.message)))
                    .join("; ")
            }
            error => error.to_string(),
        };
        Some(format!(
            "cannot use the new addresses with the running configuration: {}; apply the changes to [cluster] first",
            super::printable(&cause)
        ))
    }

    /// Returns the configured addresses of the peer at `index`: on the LAN, and then on each link. In host mode, both
    /// paths use the host's address.
    pub fn peer_addresses(&self, index: usize) -> Vec<IpAddr> {
        match (&self.node.host, &self.peers[index]) {
            (Some(host), _) => vec![host.peers[index]; 2],
            (None, peer) => [&[peer.lan], &peer.links[..]].concat(),
        }
    }
}

fn copy_key(to: &mut Table, from: &Table, path: &str) -> Option<()> {
    match path.split_once('.') {
        Some((name, rest)) => {
            copy_key(to.get_mut(name)?.as_table_mut()?, from.get(name)?.as_table()?, rest)
        }
        None => to.get_mut(path).zip(from.get(path)).map(|(to, from)| to.clone_from(from)),
    }
}
