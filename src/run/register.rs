//! Opens a node's register and starts its thread.

mod health;

use anyhow::Context;
use controlplane::{
    AnyRegister, FencedRegister, NodeName, PairRegister, QuorumChannels, QuorumRegister, View,
};
use quorum::{
    Key,
    thread::{Prepared, Setup},
};

use super::fence;
use config::{Etcd, Fence, NodeConfig, Raft, Register, Secret};
pub use health::Health;

#[derive(Debug)]
pub enum RegisterThread {
    Raft(quorum::thread::RegisterThread),
    /// One thread per group.
    Etcd(Vec<etcd::thread::RegisterThread>),
}

impl RegisterThread {
    /// Subscribes to the register's status.
    pub fn health(&self) -> Health {
        match self {
            Self::Raft(thread) => Health::Raft(thread.status()),
            Self::Etcd(threads) => {
                Health::Etcd(threads.iter().map(|thread| thread.status()).collect())
            }
        }
    }

    /// Stops the thread.
    ///
    /// # Errors
    /// Returns the thread's error if it had already failed.
    pub fn stop(self) -> anyhow::Result<()> {
        match self {
            Self::Raft(thread) => Ok(thread.end()?),
            Self::Etcd(threads) => threads.into_iter().try_for_each(|thread| Ok(thread.end()?)),
        }
    }
}

/// Opens a register for each group. The thread runs until it is dropped. If `init` is set, the state is created.
pub fn open(
    config: &NodeConfig,
    incarnation: u64,
    init: bool,
) -> anyhow::Result<(Vec<AnyRegister>, Option<RegisterThread>)> {
    let groups = config.cluster.groups;
    match &config.register {
        Register::Pair(fence) => {
            anyhow::ensure!(
                !init,
                "cannot use --init: it creates the state of a Raft or etcd register, but register.kind is \"pair\""
            );
            let peer = config.peers.first().map_or("", |peer| &peer.name);
            Ok((pair(fence.as_ref(), peer, groups)?, None))
        }
        Register::Raft(raft) => {
            let cluster = (config.cluster.name.as_str(), &config.cluster.secret);
            let voter = Prepared::new(setup(raft, cluster, incarnation, init)?)
                .context("cannot start the register's voter")?;
            let (registers, channels) =
                (0..groups).map(|group| binding(voter.view(group).clone())).unzip();
            Ok((registers, Some(RegisterThread::Raft(voter.start(channels)?))))
        }
        Register::Etcd(etcd) => {
            let (registers, threads) =
                open_etcd(etcd, groups, init).context("cannot open the etcd register")?;
            Ok((registers, Some(RegisterThread::Etcd(threads))))
        }
    }
}

fn binding(view: View) -> (AnyRegister, QuorumChannels) {
    let (register, channels) = QuorumRegister::new(view);
    (AnyRegister::Quorum(register), channels)
}

/// Opens the etcd registers without waiting for etcd. Until it responds, the node has no view and cannot change it.
fn open_etcd(
    config: &Etcd,
    groups: u8,
    init: bool,
) -> Result<(Vec<AnyRegister>, Vec<etcd::thread::RegisterThread>), etcd::thread::RegisterError> {
    let setup = config.setup();
    if init {
        etcd::thread::create_group_keys(&setup, groups)?;
    }
    let start = |group| {
        let (register, channels) = binding(View::default());
        Ok((register, setup.for_group(group).start(channels)?))
    };
    (0..groups).map(start).collect()
}

fn pair(fence: Option<&Fence>, peer: &str, groups: u8) -> anyhow::Result<Vec<AnyRegister>> {
    let Some(fence) = fence else {
        return Ok((0..groups).map(|_| AnyRegister::Pair(PairRegister::default())).collect());
    };
    let (registers, channels) = FencedRegister::for_groups(groups);
    fence::start(fence.clone(), peer.to_owned(), channels)
        .context("cannot start the fence thread")?;
    Ok(registers.into_iter().map(AnyRegister::Fenced).collect())
}

/// Builds the settings for a voter in this cluster.
///
/// # Errors
/// Fails if a voter's name is invalid.
pub fn setup(
    raft: &Raft,
    (cluster, secret): (&str, &Secret),
    incarnation: u64,
    init: bool,
) -> anyhow::Result<Setup> {
    let other = |(name, address): &(String, _)| Ok((NodeName::new(name)?, *address));
    let others: Result<Vec<_>, controlplane::NameError> = raft.others.iter().map(other).collect();
    Ok(Setup {
        cluster: cluster.to_owned(),
        key: Key::derive(cluster, &secret.derive("register datagrams")),
        me: NodeName::new(&raft.name)?,
        address: raft.address,
        peers: others?,
        witness: raft.witness.as_deref().map(NodeName::new).transpose()?,
        directory: raft.directory.clone(),
        init,
        incarnation,
    })
}
