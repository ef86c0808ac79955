//! Validates `[register]`, which selects how the primary is decided.

pub(crate) mod etcd;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use contract::Credential;
use serde::Serialize;

use self::etcd::Etcd;
use super::checker::Checker;
use super::schema::RegisterSection;

/// The default parent directory for a voter's persistent state.
const DIRECTORY: &str = "/var/lib/holdfast";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Register {
    /// Two nodes without a third vote, optionally with fencing.
    Pair(Option<Fence>),
    /// A majority vote among three or five voters, of which at most one is a witness.
    Raft(Raft),
    /// The same register on a node that is not among the voters, which have these names.
    Learner(Vec<String>),
    Etcd(Etcd),
}

/// The Raft configuration from one voter's point of view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Raft {
    pub name: String,
    pub address: SocketAddr,
    pub others: Vec<(String, SocketAddr)>,
    /// The name of the voter that is not a node, if any.
    pub witness: Option<String>,
    pub directory: PathBuf,
}

/// A command that powers off the peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    pub command: Credential<Vec<String>>,
    pub timeout: Duration,
    /// Delay before running the command. If `None`, it depends on the nodes' ranks.
    pub delay: Option<Duration>,
    /// How long after startup a node waits for a peer's first heartbeat before it may fence the peer.
    pub boot: Duration,
}

/// The register settings that must be identical on all nodes.
#[derive(Debug, Clone, Serialize)]
pub struct Common {
    pub(crate) kind: &'static str,
    pub voters: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
}

impl Register {
    /// Returns how long a starting node may take to fence a peer that it has never seen.
    #[must_use]
    pub fn fencing_time(&self) -> Duration {
        match self {
            Register::Pair(Some(fence)) => {
                fence.boot + fence.delay.unwrap_or_default() + fence.timeout
            }
            _ => Duration::ZERO,
        }
    }

    pub fn prevents_split_brain(&self) -> bool {
        !matches!(self, Self::Pair(None))
    }

    pub fn raft(&self) -> Option<&Raft> {
        if let Self::Raft(raft) = self { Some(raft) } else { None }
    }

    /// Returns whether this is a pair that gains a witness in `new`.
    pub fn gains_witness(&self, new: &Register) -> bool {
        matches!((self, new), (Self::Pair(_), Self::Raft(_)))
    }

    pub fn common(&self) -> Common {
        match self {
            Self::Pair(_) => Common { kind: "pair", voters: Vec::new(), key: None },
            Self::Raft(raft) => {
                let others = raft.others.iter().map(|(name, _)| name.clone());
                let mut voters: Vec<String> = others.chain([raft.name.clone()]).collect();
                voters.sort();
                Common { kind: "raft", voters, key: None }
            }
            Self::Learner(voters) => Common { kind: "raft", voters: voters.clone(), key: None },
            // Endpoints are not compared, because nodes may reach the same etcd cluster at different addresses.
            Self::Etcd(etcd) => {
                Common { kind: "etcd", voters: Vec::new(), key: Some(etcd.key.clone()) }
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Kind {
    Pair,
    Raft,
    Etcd,
}

pub struct Nodes<'a> {
    pub cluster: &'a str,
    pub me: &'a str,
    pub others: &'a [&'a str],
}

/// Validates the register from the point of view of the node `nodes.me`.
pub fn for_node(
    section: &RegisterSection,
    nodes: &Nodes<'_>,
    base: &Path,
    check: &mut Checker,
) -> Option<Register> {
    let kinds = [("pair", Kind::Pair), ("raft", Kind::Raft), ("etcd", Kind::Etcd)];
    let kind = check.choice("register.kind", &section.kind, &kinds)?;
    if !matches!(kind, Kind::Etcd) {
        etcd::reject_keys(section, check);
    }

    match kind {
        Kind::Etcd => etcd::etcd(section, nodes.cluster, base, check).map(Register::Etcd),
        Kind::Pair => Some(pair(section, nodes, check)),
        Kind::Raft => voter_or_learner(section, nodes, base, check),
    }
}

fn pair(section: &RegisterSection, nodes: &Nodes<'_>, check: &mut Checker) -> Register {
    let message = "is set, but register.kind is \"pair\"";
    let hint = "remove it, or set register.kind = \"raft\"";
    check.require(section.voters.is_empty(), "register.voters", message, hint);

    let count = nodes.others.len() + 1;
    let message = format!("is \"pair\", but the cluster has {count} nodes");
    let hint = "expected \"raft\" or \"etcd\", which are required for more than two nodes";
    check.require(count <= 2, "register.kind", message, hint);

    Register::Pair(fence(section, check))
}

/// Validates a Raft register. A node that is not among its voters is a learner.
fn voter_or_learner(
    section: &RegisterSection,
    nodes: &Nodes<'_>,
    base: &Path,
    check: &mut Checker,
) -> Option<Register> {
    let Nodes { me, others, .. } = *nodes;
    let node_names = || others.iter().copied().chain([me]);
    let is_voter = |name: &str| section.voters.contains_key(name);

    // A pair that is gaining a witness needs its fence until the change has taken effect.
    let has_fence = fence(section, check).is_some();
    let hint = "remove it; Raft does not need fencing";
    check.require(!has_fence || others.len() == 1, "register.fence", "is set", hint);

    // Only the nodes beyond a pair can be learners.
    let has_voting_pair = node_names().filter(|name| is_voter(name)).count() >= 2;
    if !has_voting_pair {
        for name in node_names() {
            let role = if name == me { "this node" } else { "its peer" };
            let message = format!("does not include {role}, \"{name}\"");
            let hint = "list every node with its address";
            check.require(is_voter(name), "register.voters", message, hint);
        }
    }

    let mut witnesses =
        section.voters.keys().filter(|name| node_names().all(|node| node != name.as_str()));
    let witness = witnesses.next().cloned();
    let message = "lists more than one voter that is not a node";
    let hint = "expected at most one witness";
    check.require(witnesses.next().is_none(), "register.voters", message, hint);

    if has_voting_pair && !is_voter(me) {
        let names = voters(section, check)?.into_iter().map(|(name, _)| name).collect();
        return Some(Register::Learner(names));
    }
    raft(section, me, witness, base, check).map(Register::Raft)
}

fn fence(section: &RegisterSection, check: &mut Checker) -> Option<Fence> {
    let key = "register.fence_timeout_ms";
    let timeout_ms = check.range(key, section.fence_timeout_ms, 100, 600_000);
    let delay_ms =
        section.fence_delay_ms.map(|ms| check.range("register.fence_delay_ms", ms, 0, 600_000));
    let boot_ms = check.range("register.fence_boot_ms", section.fence_boot_ms, 0, 3_600_000);
    let program = section.fence.first()?;
    let hint =
        "expected an absolute program path and its arguments, e.g. [\"/usr/local/sbin/off\"]";
    let message = format!("\"{program}\" is not an absolute path");
    check.require(program.starts_with('/'), "register.fence", message, hint);
    let time = |ms: u32| Duration::from_millis(ms.into());
    let (timeout, delay, boot) = (time(timeout_ms), delay_ms.map(time), time(boot_ms));
    Some(Fence { command: Credential::new(section.fence.clone()), timeout, delay, boot })
}

/// Validates the Raft voters from the point of view of voter `me`.
pub fn raft(
    section: &RegisterSection,
    me: &str,
    witness: Option<String>,
    base: &Path,
    check: &mut Checker,
) -> Option<Raft> {
    let (own, others): (Vec<_>, _) =
        voters(section, check)?.into_iter().partition(|(name, _)| name == me);
    let address = own.first().map(|(_, address)| *address);
    if address.is_none() {
        let message = format!("does not include this voter, \"{me}\"");
        check.fail("register.voters", message, "add its name and address");
    }
    let directory =
        section.folder.as_deref().map_or_else(|| Path::new(DIRECTORY).join(me), Into::into);
    let (name, directory) = (me.to_owned(), base.join(directory));
    Some(Raft { name, address: address?, others, witness, directory })
}

/// Returns the voters, sorted by name.
fn voters(section: &RegisterSection, check: &mut Checker) -> Option<Vec<(String, SocketAddr)>> {
    let message = format!("has {} voters", section.voters.len());
    let hint = "expected three or five: all nodes, plus a witness if there are two or four nodes, e.g. \
                voters = { a = \"192.0.2.1:7500\", b = \"192.0.2.2:7500\", \
                witness = \"192.0.2.3:7500\" }";
    check.require(matches!(section.voters.len(), 3 | 5), "register.voters", message, hint);
    let expected = "an address and a port, e.g. \"192.0.2.1:7500\"";
    let voters = section.voters.iter().map(|(name, text)| {
        Some((check.name("register.voters", name), check.parse("register.voters", text, expected)?))
    });
    voters.collect()
}

#[cfg(test)]
mod tests {
    use super::super::testing::{GOOD, read};
    use super::*;

    fn with_register(text: &str) -> Result<Register, String> {
        let file = format!("{GOOD}\n[register]\n{text}\n");
        read(&file).map(|config| config.register).map_err(|error| error.to_string())
    }

    #[test]
    fn register_defaults_to_pair() {
        assert_eq!(read(GOOD).unwrap().register, Register::Pair(None));
    }

    #[test]
    fn fence_has_a_command_and_a_timeout() {
        let text = "fence = [\"/sbin/off\", \"b\"]\nfence_timeout_ms = 500";
        let Register::Pair(Some(fence)) = with_register(text).unwrap() else { panic!("fence") };
        assert_eq!(*fence.command.expose(), ["/sbin/off", "b"]);
        assert_eq!(fence.timeout, Duration::from_millis(500));
        assert_eq!((fence.delay, fence.boot), (None, Duration::ZERO));
        let message = with_register("fence = [\"off\"]").unwrap_err();
        assert!(message.contains("absolute program path"), "{message}");
    }

    #[test]
    fn raft_accepts_three_voters() {
        let text = r#"kind = "raft"
            voters = { a = "10.79.0.1:7500", b = "10.79.0.2:7500", w = "10.79.0.3:7500" }
            folder = "state""#;
        let Register::Raft(raft) = with_register(text).unwrap() else { panic!("raft") };
        assert_eq!(raft.address, "10.79.0.1:7500".parse().unwrap());
        assert_eq!(raft.others.len(), 2);
        assert_eq!(raft.directory, Path::new("/etc/holdfast/state"));
    }

    #[test]
    fn invalid_voters_are_reported() {
        for (text, expected) in [
            (r#"kind = "paxos""#, "\"pair\", \"raft\", \"etcd\""),
            (r#"kind = "raft""#, "expected three"),
            (r#"voters = { a = "10.79.0.1:7500" }"#, "register.kind is \"pair\""),
            (
                r#"kind = "raft"
                voters = { a = "10.79.0.1:1", c = "10.79.0.2:1", w = "10.79.0.3:1" }"#,
                "its peer, \"b\"",
            ),
            (
                r#"kind = "raft"
                voters = { a = "10.79.0.1", b = "10.79.0.2:1", w = "10.79.0.3:1" }"#,
                "an address and a port",
            ),
        ] {
            let message = with_register(text).unwrap_err();
            assert!(message.contains(expected), "{text}: {message}");
        }
    }
}
