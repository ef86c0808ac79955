//! The register that a node runs with, and its thread.

mod health;

use anyhow::Context;
use controlplane::{AnyRegister, FencedRegister, NodeName, PairRegister, QuorumRegister, View};
use quorum::{
    Key,
    thread::{Prepared, Setup},
};

use super::fence;
use crate::config::{Etcd, Fence, NodeConfig, Raft, Register, Secret};
pub use health::Health;

/// The thread of a Raft or etcd register.
#[derive(Debug)]
pub enum RegisterThread {
    Raft(quorum::thread::RegisterThread),
    Etcd(etcd::thread::RegisterThread),
}

impl RegisterThread {
    /// Subscribes to the register's status.
    pub fn health(&self) -> Health {
        match self {
            Self::Raft(thread) => Health::Raft(thread.status()),
            Self::Etcd(thread) => Health::Etcd(thread.status()),
        }
    }

    /// Ends the thread.
    ///
    /// # Errors
    /// It had ended by itself before, for this reason.
    pub fn end(self) -> anyhow::Result<()> {
        match self {
            Self::Raft(thread) => Ok(thread.end()?),
            Self::Etcd(thread) => Ok(thread.end()?),
        }
    }
}

/// Opens the register of a node. The thread runs until it is dropped. `init` creates its state.
///
/// # Errors
/// Its memory or its socket cannot be had.
pub fn open(
    config: &NodeConfig,
    run: u64,
    init: bool,
) -> anyhow::Result<(AnyRegister, Option<RegisterThread>)> {
    match &config.register {
        Register::Pair(fence) => {
            anyhow::ensure!(
                !init,
                "--init makes a register's memory, but register.kind is \"pair\""
            );
            let peer = config.peers.first().map_or("", |peer| &peer.name);
            Ok((pair(fence.as_ref(), peer)?, None))
        }
        Register::Raft(raft) => {
            let cluster = (config.cluster.name.as_str(), &config.cluster.secret);
            let voter = Prepared::new(setup(raft, cluster, run, init)?)
                .context("cannot take part in the register")?;
            let (register, channels) = QuorumRegister::new(voter.view().clone());
            let thread = voter.start(Some(channels))?;
            Ok((AnyRegister::Quorum(register), Some(RegisterThread::Raft(thread))))
        }
        Register::Etcd(etcd) => {
            let (register, thread) = in_etcd(etcd, init).context("cannot use the register")?;
            Ok((AnyRegister::Quorum(register), Some(RegisterThread::Etcd(thread))))
        }
    }
}

/// Does not wait for etcd. Until it answers, the node knows of no view, and can change none.
fn in_etcd(
    config: &Etcd,
    init: bool,
) -> Result<(QuorumRegister, etcd::thread::RegisterThread), etcd::thread::RegisterError> {
    let setup = config.setup();
    if init {
        etcd::thread::make(&setup)?;
    }
    let (register, channels) = QuorumRegister::new(View::default());
    Ok((register, setup.start(channels)?))
}

fn pair(fence: Option<&Fence>, peer: &str) -> anyhow::Result<AnyRegister> {
    let Some(fence) = fence else { return Ok(AnyRegister::Pair(PairRegister::default())) };
    let (register, channels) = FencedRegister::new();
    fence::start(fence.clone(), peer.to_owned(), channels)
        .context("cannot start the fence thread")?;
    Ok(AnyRegister::Fenced(register))
}

/// The settings of a voter of this cluster.
///
/// # Errors
/// A name that no voter can have.
pub fn setup(
    raft: &Raft,
    (cluster, secret): (&str, &Secret),
    run: u64,
    init: bool,
) -> anyhow::Result<Setup> {
    let other = |(name, address): &(String, _)| Ok((NodeName::new(name)?, *address));
    let others: Result<Vec<_>, controlplane::NameError> = raft.others.iter().map(other).collect();
    Ok(Setup {
        cluster: cluster.to_owned(),
        key: Key::derive(cluster, &secret.derive("register datagrams")),
        me: NodeName::new(&raft.name)?,
        address: raft.address,
        others: others?,
        witness: raft.witness.as_deref().map(NodeName::new).transpose()?,
        folder: raft.folder.clone(),
        init,
        run,
    })
}
