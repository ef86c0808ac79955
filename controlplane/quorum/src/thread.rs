//! Runs a voter on a dedicated thread, with its socket, clock and state file.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::task::Poll;
use std::time::Duration;

use controlplane::NodeName;
use controlplane::register::thread::{Handle, ThreadError, runtime};
use controlplane::register::{Change, QuorumChannels};
use thiserror::Error;
use tokio::net::UdpSocket;
use tokio::sync::{oneshot, watch};
use tokio::time::MissedTickBehavior;
use tracing::{error, info, warn};

use crate::datagram::{Channel, Key};
use crate::membership::PeerState;
use crate::recovery::Obstacle;
use crate::state_file::{StateError, StateFile};
use crate::voter::{RaftStatus, Role, Voter, VoterError};
use crate::voters::Voters;

const TICK: Duration = Duration::from_millis(10);
/// A problem with other voters is reported only after this time, so that a restart or a replacement
/// causes no warning.
const WARNING_TICKS: u64 = 1_000;
pub(crate) const MAX_DATAGRAM_BYTES: usize = 16 * 1024;

#[derive(Debug, Clone)]
pub struct Setup {
    pub cluster: String,
    pub key: Key,
    pub me: NodeName,
    /// The address that this voter listens on.
    pub address: SocketAddr,
    pub peers: Vec<(NodeName, SocketAddr)>,
    /// The voter that is not a node, if any.
    pub witness: Option<NodeName>,
    /// The directory that contains the state file.
    pub directory: PathBuf,
    /// Whether an operator has declared that the register is new. The state file must then not exist.
    pub init: bool,
    /// The incarnation of this process. Must be random and nonzero.
    pub incarnation: u64,
}

impl Setup {
    pub(crate) fn voters(&self) -> Voters {
        let peers = self.peers.iter().map(|(name, _)| *name).collect();
        Voters::new(&self.cluster, self.me, peers, self.witness)
    }
}

/// Changes the addresses of the other voters while the thread runs.
pub type Addresses = watch::Sender<Vec<(NodeName, SocketAddr)>>;

#[derive(Debug, Error)]
pub enum RegisterError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Voter(#[from] VoterError),
    #[error("cannot listen for register voters on {address}: {source}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error(transparent)]
    Thread(#[from] ThreadError),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub raft_status: RaftStatus,
    pub peers: Vec<(NodeName, PeerState)>,
    pub datagrams_refused: u64,
    pub obstacle: Option<Obstacle>,
}

pub type RegisterThread = Handle<Status, RegisterError>;

/// A voter that has loaded its state and bound its socket, but has not started yet.
#[derive(Debug)]
pub struct Prepared {
    setup: Setup,
    voter: Voter,
    file: StateFile,
    socket: std::net::UdpSocket,
    addresses: Addresses,
}

impl Prepared {
    /// Binds the socket, and opens the state file or creates a blank one.
    ///
    /// # Errors
    /// Fails if the file or the socket cannot be opened, or if the state belongs to another voter.
    pub fn new(setup: Setup) -> Result<Prepared, RegisterError> {
        let address = setup.address;
        let socket = std::net::UdpSocket::bind(address)
            .and_then(|socket| socket.set_nonblocking(true).map(|()| socket))
            .map_err(|source| RegisterError::Listen { address, source })?;
        let (mut voter, file) = match (!setup.init).then(|| StateFile::open(&setup.directory)) {
            None | Some(Err(StateError::Missing(_))) => {
                let voter = Voter::new(setup.voters(), None, setup.incarnation)?;
                let file = StateFile::create(&setup.directory, &voter.encode_state())?;
                (voter, file)
            }
            Some(opened) => {
                let (file, data) = opened?;
                (Voter::new(setup.voters(), Some(&data), setup.incarnation)?, file)
            }
        };
        if setup.init {
            voter.declare_new();
        }
        let addresses = Addresses::new(setup.peers.clone());
        Ok(Prepared { setup, voter, file, socket, addresses })
    }

    #[must_use]
    pub fn voter(&self) -> &Voter {
        &self.voter
    }

    #[must_use]
    pub fn addresses(&self) -> Addresses {
        self.addresses.clone()
    }

    /// Starts the thread. `channels` connects it to the local member of each group, and is empty for a witness.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(self, channels: Vec<QuorumChannels>) -> Result<RegisterThread, RegisterError> {
        let Prepared { setup, voter, file, socket, addresses } = self;
        let addresses = addresses.subscribe();
        let mut driver = Driver::new(&setup, voter, file, channels);
        let status = driver.status.subscribe();
        let run = move |stopped| {
            runtime()?.block_on(async {
                let socket = UdpSocket::from_std(socket).map_err(ThreadError::Start)?;
                driver.run(&socket, addresses, stopped).await
            })
        };
        Handle::spawn(status, run)
    }
}

/// The connection state of another voter.
struct Peer {
    channel: Channel,
    address: SocketAddr,
    /// The last tick at which the voter counted as reachable.
    reachable_at: u64,
    reported_up: bool,
}

struct Driver {
    voter: Voter,
    file: StateFile,
    peers: Vec<Peer>,
    channels: Vec<QuorumChannels>,
    status: watch::Sender<Status>,
    ticks: u64,
    refused: u64,
    out: Vec<(NodeName, Vec<u8>)>,
}

impl Driver {
    fn new(setup: &Setup, voter: Voter, file: StateFile, channels: Vec<QuorumChannels>) -> Driver {
        let peer = |(name, address): &(NodeName, SocketAddr)| Peer {
            channel: Channel::new(setup.key.clone(), setup.me, *name, setup.incarnation),
            address: *address,
            reachable_at: 0,
            reported_up: false,
        };
        let peers: Vec<Peer> = setup.peers.iter().map(peer).collect();
        let status = Status {
            raft_status: voter.raft_status(),
            peers: setup.peers.iter().map(|(name, _)| (*name, PeerState::Unreachable)).collect(),
            datagrams_refused: 0,
            obstacle: None,
        };
        Driver {
            voter,
            file,
            peers,
            channels,
            status: watch::Sender::new(status),
            ticks: 0,
            refused: 0,
            out: Vec::new(),
        }
    }

    async fn run(
        &mut self,
        socket: &UdpSocket,
        mut addresses: watch::Receiver<Vec<(NodeName, SocketAddr)>>,
        mut stopped: oneshot::Receiver<()>,
    ) -> Result<(), RegisterError> {
        let mut clock = tokio::time::interval(TICK);
        clock.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        if !self.voter.raft_status().is_member {
            info!(
                "this voter is new; waiting for the other voters to admit it, or to create the register"
            );
        }
        loop {
            tokio::select! {
                biased;
                _ = &mut stopped => return Ok(()),
                (group, change) = next_change(&mut self.channels) => self.voter.propose(group, change),
                received = socket.recv_from(&mut buffer) => match received {
                    Ok((length, from)) => self.receive(from, &buffer[..length]),
                    // The error is an ICMP error caused by a voter that is down.
                    Err(_) => continue,
                },
                _ = clock.tick() => self.tick(),
                Ok(()) = addresses.changed() => self.change_addresses(&addresses.borrow()),
            }
            if let Err(problem) = self.process_ready(socket).await {
                error!(event = "register_voter_ended", "{problem}");
                return Err(problem.into());
            }
        }
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.voter.tick(&Vec::from_iter(self.channels.iter().map(QuorumChannels::usage)));
        for peer in &mut self.peers {
            let state = self.voter.peer_state(peer.channel.peer());
            let reachable = state != PeerState::Unreachable;
            if reachable {
                peer.reachable_at = self.ticks;
            } else if self.ticks < peer.reachable_at + WARNING_TICKS {
                continue;
            }
            if reachable == peer.reported_up {
                continue;
            }
            peer.reported_up = reachable;
            let voter = peer.channel.peer();
            if reachable {
                info!(event = "voter_heard", %voter, "register voter {voter} became reachable");
            } else {
                warn!(
                    event = "voter_silent",
                    %voter,
                    "register voter {voter} became unreachable; check that it is running and that the network path to \
                     it works"
                );
            }
        }
    }

    fn change_addresses(&mut self, addresses: &[(NodeName, SocketAddr)]) {
        for peer in &mut self.peers {
            let voter = peer.channel.peer();
            if let Some((_, address)) =
                addresses.iter().find(|(name, address)| *name == voter && *address != peer.address)
            {
                info!("the address of register voter {voter} changed to {address}");
                peer.address = *address;
            }
        }
    }

    fn receive(&mut self, from: SocketAddr, datagram: &[u8]) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.address == from) else {
            self.refused += 1;
            return;
        };
        match peer.channel.open(datagram) {
            Ok(Some(message)) => self.voter.receive(peer.channel.peer(), message),
            Ok(None) => {}
            Err(_) => self.refused += 1,
        }
    }

    async fn process_ready(&mut self, socket: &UdpSocket) -> Result<(), VoterError> {
        let out = &mut self.out;
        let had_failed = self.voter.health().has_failed_disk;
        match self
            .voter
            .process_ready(&mut self.file, &mut |to, bytes| out.push((to, bytes.to_vec())))
        {
            Err(VoterError::Disk(_)) if had_failed => {}
            Err(problem @ VoterError::Disk(_)) => {
                error!(event = "register_voter_ended", "{problem}")
            }
            result => result?,
        }
        if had_failed && !self.voter.health().has_failed_disk {
            info!(
                event = "register_voter_resumed",
                "this voter saved its state again, and has resumed voting"
            );
        }
        for (to, bytes) in self.out.drain(..) {
            if let Some(peer) = self.peers.iter_mut().find(|peer| peer.channel.peer() == to) {
                let _lost = socket.send_to(&peer.channel.seal(&bytes), peer.address).await;
            }
        }
        self.voter.publish(&self.channels);
        self.publish_status();
        Ok(())
    }

    fn publish_status(&self) {
        let names = self.peers.iter().map(|peer| peer.channel.peer());
        let status = Status {
            raft_status: self.voter.raft_status(),
            peers: names.map(|name| (name, self.voter.peer_state(name))).collect(),
            datagrams_refused: self.refused,
            obstacle: self.voter.obstacle(),
        };
        self.status.send_if_modified(|published| {
            let was_leader = published.raft_status.role == Role::Leader;
            let is_leader = status.raft_status.role == Role::Leader;
            if is_leader && !was_leader {
                let term = status.raft_status.term;
                info!(event = "register_leader", term, "became the leader of the register voters");
            }
            if status.raft_status.id != published.raft_status.id {
                warn!("register.state did not match the other voters' state, so it was discarded; continuing as a new voter");
            }
            if let Some(obstacle) = status.obstacle.filter(|_| status.obstacle != published.obstacle) {
                error!(event = "register_lost", "{obstacle}");
            }
            if status.raft_status.is_member && !published.raft_status.is_member {
                info!("this voter joined the register");
            }
            let changed = *published != status;
            *published = status;
            changed
        });
    }
}

/// Waits for the next change that this node proposes and returns it with its group. Never completes on a witness.
async fn next_change(channels: &mut [QuorumChannels]) -> (u8, Change) {
    std::future::poll_fn(|context| {
        for (group, channels) in (0..).zip(&mut *channels) {
            if let Poll::Ready(Some(change)) = channels.changes.poll_recv(context) {
                return Poll::Ready((group, change));
            }
        }
        Poll::Pending
    })
    .await
}
