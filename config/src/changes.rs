//! Declares how each key of `node.toml` changes in a running cluster, and compares two configurations.
//!
//! `docs/configuration.md` takes its "change" column from [`KEYS`].

use std::{collections::HashSet, fmt, net::IpAddr};

use hw_profiles::Attach;

use super::{IngressSettings, NodeConfig, Raft, Rule, edits, error::printable};
use Effect::{Reload, Restart, Stop, Switchover};

/// What it takes to change a key, in ascending order of disruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// The log carries the change, or each node applies it [by itself](crate::local).
    Reload,
    /// The nodes restart by themselves and switch over with snapshots.
    Switchover,
    /// The key is local to a node, which must be restarted.
    Restart,
    /// Nodes that differ in the key cannot share their state.
    Stop,
}

impl Effect {
    pub fn name(self) -> &'static str {
        match self {
            Reload => "reload",
            Switchover => "switchover",
            Restart => "restart",
            Stop => "stop",
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Reload => "takes effect by a reload; connections survive",
            Switchover => "takes effect by an automatic switchover; connections survive",
            Restart => "needs a restart of this node; connections survive",
            Stop => "needs a restart of all nodes at once, which ends all connections",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The key's path in the file, in which tables of a list appear by name: `cluster.service[web].port`.
    pub key: String,
    pub effect: Effect,
    /// Why this change has a greater effect than the key's usual one.
    pub cause: Option<&'static str>,
}

impl fmt::Display for Change {
    /// Describes the effect.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.effect.description())?;
        self.cause.map_or(Ok(()), |cause| write!(f, " ({cause})"))
    }
}

type Differs = fn(&NodeConfig, &NodeConfig) -> bool;

/// Compares the validated values, so that writing out a default is not a change.
macro_rules! by {
    (|$config:ident| $value:expr) => {
        |old, new| {
            let [old, new] = [old, new].map(|$config: &NodeConfig| format!("{:?}", $value));
            old != new
        }
    };
    ($($path:ident).+) => { by!(|config| config.$($path).+) };
}

/// Every key or table. The entry with the longest matching path applies. A table's keys are reported individually.
pub const KEYS: &[(&str, Effect, Differs)] = &[
    ("cluster.name", Stop, by!(cluster.name)),
    ("cluster.secret", Stop, by!(|it| it.cluster.secret.derive("comparison"))),
    ("cluster.encryption", Stop, by!(cluster.encryption)),
    ("cluster.vip", Switchover, by!(cluster.vips)),
    ("cluster.vmac", Switchover, by!(cluster.vmac)),
    ("cluster.ingress", Switchover, by!(|config| std::mem::discriminant(&config.cluster.ingress))),
    ("cluster.flood_keep_ms", Switchover, |old, new| floods_differ(old, new, 0)),
    ("cluster.flood_keep_frames", Switchover, |old, new| floods_differ(old, new, 1)),
    ("cluster.groups", Stop, by!(cluster.groups)),
    ("cluster.group_by", Stop, by!(cluster.group_by)),
    ("cluster.copies", Switchover, by!(cluster.copies)),
    ("cluster.size", Reload, by!(cluster.size)),
    ("cluster.shards", Stop, by!(cluster.shards)),
    ("cluster.max_connections", Switchover, by!(cluster.max_connections)),
    ("cluster.buffer_mib", Switchover, by!(cluster.buffer_mib)),
    ("cluster.detection_timeout_ms", Switchover, by!(cluster.detection_timeout_ms)),
    ("cluster.heartbeat_ms", Switchover, by!(cluster.heartbeat_ms)),
    ("cluster.lan_watch", Switchover, by!(cluster.lan_watch)),
    ("cluster.control_port", Stop, by!(cluster.control_port)),
    ("cluster.mtu", Switchover, by!(cluster.mtu)),
    ("cluster.allow_split_brain", Reload, by!(cluster.allow_split_brain)),
    ("cluster.tcp", Switchover, by!(cluster.tcp)),
    ("cluster.commit", Switchover, by!(cluster.commit)),
    ("cluster.commit.rule", Reload, by!(cluster.commit.rule)),
    ("cluster.per_source", Reload, by!(cluster.sources)),
    ("cluster.service", Reload, |_, _| true),
    ("cluster.pool", Reload, |_, _| true),
    ("node", Restart, |old, new| {
        node_settings(old, new) != node_settings(new, old) || old.node.claim != new.node.claim
    }),
    ("node.name", Stop, by!(node.name)),
    ("node.profile_file", Restart, |old, new| {
        old.profiles.lan.name == new.profiles.lan.name
            && format!("{:?}", old.profiles.lan) != format!("{:?}", new.profiles.lan)
    }),
    ("node.link.mtu", Stop, |old, new| {
        old.node.links.iter().zip(&new.node.links).any(|(old, new)| old.mtu != new.mtu)
    }),
    ("peer.name", Stop, replaces_peers),
    ("peer.address", Reload, |old, new| host_addresses(old, new).any(is_moved)),
    ("peer.lan", Reload, |old, new| lan_addresses(old, new).any(is_moved)),
    ("peer.link", Reload, |old, new| link_addresses(old, new).any(is_moved)),
    ("register", Restart, |old, new| match voters(old, new) {
        Some((old, new)) => old.directory != new.directory,
        None => old.register != new.register && !old.register.gains_witness(&new.register),
    }),
    ("register.kind", Switchover, by!(|it| it.register.common().kind)),
    ("register.voters", Reload, |old, new| {
        voters(old, new).is_some_and(|(old, new)| old.others != new.others)
    }),
    ("register.prefix", Stop, by!(|it| it.register.common().key)),
    ("admin", Restart, by!(admin_socket)),
    ("metrics", Restart, by!(metrics)),
    ("log.level", Reload, by!(log.level)),
    ("log.format", Restart, by!(log.format)),
];

/// Particular changes that have a greater effect than [`KEYS`] declares, with the cause.
const EXCEPTIONS: &[(&str, Effect, &str, Differs)] = &[
    ("cluster.vip", Stop, "a remaining VIP would move to another group", |old, new| {
        let (old, new) = (&old.cluster, &new.cluster);
        let mut remaining =
            old.vips.iter().filter(|vip| new.vips.iter().any(|it| it.address == vip.address));
        remaining.any(|vip| old.announcer(vip.address.into()) != new.announcer(vip.address.into()))
    }),
    (
        "cluster.ingress",
        Stop,
        "the switch has learned cluster.vmac; change that too",
        |old, new| {
            flood(old).is_none() && flood(new).is_some() && old.cluster.vmac == new.cluster.vmac
        },
    ),
    (
        "cluster.mtu",
        Stop,
        "the port would drop the larger frames of open connections",
        |old, new| {
            let has_limit = old.cluster.mtu > 1500 || new.profiles.lan.device.attach == Attach::Pci;
            new.cluster.mtu < old.cluster.mtu && has_limit && new.node.host.is_none()
        },
    ),
    (
        "cluster.commit.rule",
        Stop,
        "\"none\" turns off the gate",
        by!(|it| it.cluster.commit.rule == Rule::None),
    ),
    (
        "cluster.service.commit",
        Switchover,
        "the first service with the majority rule is added, or the last one removed",
        by!(|it| it.cluster.waits_for_majority()),
    ),
    (
        "cluster.allow_split_brain",
        Switchover,
        "sessions of removed services may need it",
        |old, new| {
            old.cluster.allow_split_brain
                && !new.cluster.allow_split_brain
                && new.cluster.tls.is_empty()
        },
    ),
    ("node.address", Stop, "host mode is turned on or off", by!(|it| it.node.host.is_some())),
    ("node.link", Stop, "only the second link can be added or removed", |old, new| {
        old.node.links.len() != new.node.links.len()
            && !old.node.links[0].address.contains(new.node.links[0].address.address)
    }),
    (
        "node.link.mtu",
        Stop,
        "the second link carries smaller datagrams than the first",
        |old, new| {
            old.node.links.len() != new.node.links.len() && link_payload(old) != link_payload(new)
        },
    ),
    ("peer", Restart, "a node is added or removed", |old, new| {
        peer_names(old) != peer_names(new) && !replaces_peers(old, new)
    }),
    ("peer.link", Restart, "a link is added or removed", by!(|it| it.node.links.len())),
    ("peer.address", Stop, OTHER_VERSION, |old, new| host_addresses(old, new).any(versions_differ)),
    ("peer.lan", Stop, OTHER_VERSION, |old, new| lan_addresses(old, new).any(versions_differ)),
    ("peer.link", Stop, OTHER_VERSION, |old, new| link_addresses(old, new).any(versions_differ)),
    ("register.kind", Stop, "only \"pair\" can change, and only to \"raft\"", |old, new| {
        old.register.common().kind != new.register.common().kind
            && !old.register.gains_witness(&new.register)
    }),
    ("register.voters", Switchover, "the pair gains a witness", |old, new| {
        old.register.gains_witness(&new.register)
    }),
    ("register.voters", Restart, "this node's address changes", |old, new| {
        voters(old, new).is_some_and(|(old, new)| old.address != new.address)
    }),
    ("register.voters", Stop, "a voter is added, removed or renamed", |old, new| {
        let [old, new] = [old, new].map(|config| config.register.common());
        old.kind == new.kind && old.voters != new.voters
    }),
];

fn voters<'a>(old: &'a NodeConfig, new: &'a NodeConfig) -> Option<(&'a Raft, &'a Raft)> {
    old.register.raft().zip(new.register.raft())
}

fn peer_names(config: &NodeConfig) -> Vec<&String> {
    config.peers.iter().map(|peer| &peer.name).collect()
}

/// Returns whether the peers differ, unless a cluster with one group only grows or shrinks.
fn replaces_peers(old: &NodeConfig, new: &NodeConfig) -> bool {
    let mut names = [old, new].map(peer_names);
    names.sort_by_key(Vec::len);
    let [fewer, more] = names;
    let resizes = fewer.len() < more.len() && fewer.iter().all(|name| more.contains(name));
    fewer != more && !(resizes && old.cluster.groups == 1)
}

const OTHER_VERSION: &str = "the IP version changes";

/// A peer's old and new address on one path.
type Addresses = (IpAddr, IpAddr);

fn host_addresses(old: &NodeConfig, new: &NodeConfig) -> impl Iterator<Item = Addresses> {
    let hosts = old.node.host.iter().zip(&new.node.host);
    hosts.flat_map(|(old, new)| old.peers.iter().copied().zip(new.peers.iter().copied()))
}

fn lan_addresses(old: &NodeConfig, new: &NodeConfig) -> impl Iterator<Item = Addresses> {
    old.peers.iter().zip(&new.peers).map(|(old, new)| (old.lan, new.lan))
}

fn link_addresses(old: &NodeConfig, new: &NodeConfig) -> impl Iterator<Item = Addresses> {
    let peers = old.peers.iter().zip(&new.peers);
    peers.flat_map(|(old, new)| old.links.iter().copied().zip(new.links.iter().copied()))
}

fn is_moved((old, new): Addresses) -> bool {
    old != new && !versions_differ((old, new))
}

fn versions_differ((old, new): Addresses) -> bool {
    old.is_ipv4() != new.is_ipv4()
}

/// Returns the largest IP payload that all links can carry. It sizes the log's frames, so the nodes must agree on it.
fn link_payload(config: &NodeConfig) -> Option<u16> {
    let links = config.node.links.iter();
    links.map(|link| link.mtu - if link.address.address.is_ipv4() { 20 } else { 40 }).min()
}

fn flood(config: &NodeConfig) -> Option<[u32; 2]> {
    match config.cluster.ingress {
        IngressSettings::Switch | IngressSettings::Routed => None,
        IngressSettings::Flood { keep_ms, keep_frames } => Some([keep_ms, keep_frames]),
    }
}

fn floods_differ(old: &NodeConfig, new: &NodeConfig, index: usize) -> bool {
    flood(old).zip(flood(new)).is_some_and(|(old, new)| old[index] != new[index])
}

fn node_settings(config: &NodeConfig, other: &NodeConfig) -> String {
    let further = Vec::from_iter(config.profiles.iter().skip(1));
    let mut node = config.node.clone();
    // These timers depend on keys that change by a switchover, and take effect with the same restart.
    let basis = |config: &NodeConfig| {
        (
            config.cluster.detection_timeout_ms,
            config.cluster.heartbeat_ms,
            config.register.common().kind,
        )
    };
    if basis(config) != basis(other) {
        (node.lone_start_ms, node.backup_timeout_ms) = (0, None);
    }
    node.host.iter_mut().for_each(|host| host.peers.clear());
    format!("{:?}", (node, &config.profiles.lan.name, further, &config.key_source.file))
}

/// Returns the entry of [`KEYS`] for a path without list indices.
pub fn declaration(key: &str) -> Option<&'static (&'static str, Effect, Differs)> {
    let covers =
        |path: &str| key.strip_prefix(path).is_some_and(|it| it.is_empty() || it.starts_with('.'));
    KEYS.iter().filter(|(path, ..)| covers(path)).max_by_key(|(path, ..)| path.len())
}

/// Returns the keys in which `new` differs from `old`.
pub fn between(old: &NodeConfig, new: &NodeConfig) -> Vec<Change> {
    let lines = [own_lines(old, new), own_lines(new, old)].concat();
    let mut edited = edits::reordered_lists(old, new);
    edited.extend(lines.into_iter().map(key_of));

    let mut changes = Vec::new();
    for (path, effect, _) in KEYS.iter().filter(|(.., differs)| differs(old, new)) {
        let is_own =
            |key: &&String| declaration(&without_indices(key)).is_some_and(|it| it.0 == *path);
        let mut keys: Vec<String> = edited.iter().filter(is_own).cloned().collect();
        // A key also changes if its default does, or the file that it names.
        if keys.is_empty() && !is_table(path) {
            keys.push((*path).into());
        }
        changes.extend(keys.into_iter().map(|key| Change { key, effect: *effect, cause: None }));
    }
    for (key, effect, cause, _) in EXCEPTIONS.iter().filter(|(.., applies)| applies(old, new)) {
        changes.retain(|change| change.key != *key);
        changes.push(Change { key: (*key).into(), effect: *effect, cause: Some(cause) });
    }
    changes
}

fn is_table(path: &str) -> bool {
    let tables = ["tcp", "commit", "per_source", "service", "pool"];
    !path.contains('.') || path.strip_prefix("cluster.").is_some_and(|it| tables.contains(&it))
}

/// Returns the lines that only the file of `config` has.
fn own_lines<'a>(config: &'a NodeConfig, other: &NodeConfig) -> Vec<&'a str> {
    let others: HashSet<_> = other.source.lines().collect();
    config.source.lines().filter(|line| !others.contains(line)).collect()
}

pub(crate) fn key_of(line: &str) -> String {
    let key = line.split(" = ").next().unwrap_or(line);
    // The elements of a list of values are one key.
    printable(
        key.strip_suffix(']').and_then(|key| key.rsplit_once('[')).map_or(key, |(list, _)| list),
    )
}

fn without_indices(key: &str) -> String {
    key.split('[').map(|part| part.split_once(']').map_or(part, |it| it.1)).collect()
}

/// Returns the reason, if any, why a node that was started with `started` cannot reload to the TLS services of `new`.
pub fn tls_obstacle(started: &NodeConfig, new: &NodeConfig) -> Option<&'static str> {
    (!new.cluster.tls.is_empty() && !started.has_forward_secrecy()).then_some(
        "cannot add TLS by a reload, because this node was started without forward secrecy on the link; restart the \
         nodes one at a time instead",
    )
}
