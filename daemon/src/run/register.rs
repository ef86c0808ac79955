//! Opens a node's register and starts its thread.

mod handle;

use std::net::SocketAddr;

use anyhow::Context;
use controlplane::{AnyRegister, FencedRegister, NodeName, PairRegister, QuorumRegister, View};
use quorum::{
    Key,
    thread::{Addresses, Prepared, Setup},
};

use super::fence;
use config::{Fence, NodeConfig, Raft, Register, Secret};
pub use handle::Handle;

#[derive(Debug)]
pub enum RegisterThread {
    Raft(quorum::thread::RegisterThread, Addresses),
    /// One thread per group.
    Etcd(Vec<etcd::thread::RegisterThread>),
}

impl RegisterThread {
    pub fn handle(&self) -> Handle {
        match self {
            Self::Raft(thread, addresses) => Handle::Raft(thread.status(), addresses.clone()),
            Self::Etcd(threads) => {
                Handle::Etcd(threads.iter().map(|thread| thread.status()).collect())
            }
        }
    }

    /// Stops the thread.
    ///
    /// # Errors
    /// Returns the thread's error if it had already failed.
    pub fn stop(self) -> anyhow::Result<()> {
        match self {
            Self::Raft(thread, _) => Ok(thread.end()?),
            Self::Etcd(threads) => threads.into_iter().try_for_each(|thread| Ok(thread.end()?)),
        }
    }
}

/// Opens a register for each group. The thread runs until it is dropped. `init` declares that the register is new.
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
            let (registers, channels): (Vec<_>, _) =
                (0..groups).map(|group| voter.voter().register(group)).unzip();
            let addresses = voter.addresses();
            let thread = RegisterThread::Raft(voter.start(channels)?, addresses);
            Ok((registers.into_iter().map(AnyRegister::Quorum).collect(), Some(thread)))
        }
        Register::Learner(_) => Ok((vec![AnyRegister::Quorum(QuorumRegister::learner())], None)),
        Register::Etcd(etcd) => {
            let (registers, threads) = open_etcd(&etcd.setup(config), groups, init)
                .context("cannot open the etcd register")?;
            Ok((registers, Some(RegisterThread::Etcd(threads))))
        }
    }
}

/// Returns why a node that runs `running` cannot gain the witness of `new`, if it cannot. Blocks for up to 2 s.
pub fn witness_obstacle(running: &NodeConfig, new: &NodeConfig) -> Option<String> {
    let (Register::Pair(_), Register::Raft(raft)) = (&running.register, &new.register) else {
        return None;
    };
    let probe = || {
        let cluster = (new.cluster.name.as_str(), &new.cluster.secret);
        anyhow::Ok(quorum::probe_witness(&setup(raft, cluster, super::incarnation()?.0, false)?)?)
    };
    probe().err().map(|error| format!("cannot add the witness: {error}"))
}

/// Opens the etcd registers without waiting for etcd. Until it responds, the node has no view and cannot change it.
fn open_etcd(
    setup: &etcd::thread::Setup,
    groups: u8,
    init: bool,
) -> Result<(Vec<AnyRegister>, Vec<etcd::thread::RegisterThread>), etcd::thread::RegisterError> {
    if init {
        etcd::thread::create_group_keys(setup, groups)?;
    }
    let start = |group| {
        let (register, channels) = QuorumRegister::new(View::default());
        Ok((AnyRegister::Quorum(register), setup.for_group(group).start(channels)?))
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
    Ok(Setup {
        cluster: cluster.to_owned(),
        key: Key::derive(cluster, &secret.derive("register datagrams")),
        me: NodeName::new(&raft.name)?,
        address: raft.address,
        peers: other_voters(raft),
        witness: raft.witness.as_deref().map(NodeName::new).transpose()?,
        directory: raft.directory.clone(),
        init,
        incarnation,
    })
}

pub fn other_voters(raft: &Raft) -> Vec<(NodeName, SocketAddr)> {
    let valid = |name| NodeName::new(name).expect("the names have been validated");
    raft.others.iter().map(|(name, address)| (valid(name), *address)).collect()
}
