//! Runs a voter on a dedicated thread, with its socket, clock and state file.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::task::Poll;
use std::time::Duration;

use controlplane::register::thread::{Handle, ThreadError, publish, runtime};
use controlplane::register::{Change, QuorumChannels};
use controlplane::{NodeName, View};
use thiserror::Error;
use tokio::net::UdpSocket;
use tokio::sync::{oneshot, watch};
use tokio::time::MissedTickBehavior;
use tracing::{error, info, warn};

use crate::datagram::{Channel, Key};
use crate::log::Voters;
use crate::state_file::{StateError, StateFile};
use crate::voter::{RaftStatus, Role, Voter, VoterError};

const TICK: Duration = Duration::from_millis(10);
/// Interval between hello datagrams, in ticks. Hellos establish the incarnations before any vote is needed.
const HELLO_TICKS: u64 = 25;
/// Number of ticks without a datagram after which a voter is reported as unreachable.
const UNREACHABLE_TICKS: u64 = 100;
const MAX_DATAGRAM_BYTES: usize = 16 * 1024;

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
    /// Whether to create the state file, because this voter has never voted.
    pub init: bool,
    /// The incarnation of this process. Must be random and nonzero.
    pub incarnation: u64,
}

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
    /// The other voters, and whether each is reachable.
    pub peers: Vec<(NodeName, bool)>,
    pub datagrams_refused: u64,
}

pub type RegisterThread = Handle<Status, RegisterError>;

/// A voter that has loaded its state and bound its socket, but has not started yet.
#[derive(Debug)]
pub struct Prepared {
    setup: Setup,
    voter: Voter,
    file: StateFile,
    socket: std::net::UdpSocket,
}

impl Prepared {
    /// Opens the state file and binds the socket.
    ///
    /// # Errors
    /// Fails if the file or the socket cannot be opened, or if the state belongs to another voter.
    pub fn new(setup: Setup) -> Result<Prepared, RegisterError> {
        let peers = setup.peers.iter().map(|(name, _)| *name).collect();
        let voters = Voters::new(&setup.cluster, setup.me, peers, setup.witness);
        let (voter, file) = if setup.init {
            let voter = Voter::new(voters, None)?;
            let file = StateFile::create(&setup.directory, &voter.encode_state())?;
            (voter, file)
        } else {
            let (file, data) = StateFile::open(&setup.directory)?;
            (Voter::new(voters, Some(&data))?, file)
        };
        let address = setup.address;
        let socket = std::net::UdpSocket::bind(address)
            .and_then(|socket| socket.set_nonblocking(true).map(|()| socket))
            .map_err(|source| RegisterError::Listen { address, source })?;
        Ok(Prepared { setup, voter, file, socket })
    }

    /// Returns the latest view of a group in the saved state.
    #[must_use]
    pub fn view(&self, group: u8) -> &View {
        self.voter.view(group)
    }

    /// Starts the thread. `channels` connects it to the local member of each group, and is empty for a witness.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(self, channels: Vec<QuorumChannels>) -> Result<RegisterThread, RegisterError> {
        let Prepared { setup, voter, file, socket } = self;
        let mut driver = Driver::new(&setup, voter, file, channels);
        let status = driver.status.subscribe();
        let run = move |stopped| {
            runtime()?.block_on(async {
                let socket = UdpSocket::from_std(socket).map_err(ThreadError::Start)?;
                driver.run(&socket, stopped).await
            })
        };
        Handle::spawn(status, run)
    }
}

/// The connection state of another voter.
struct Peer {
    channel: Channel,
    address: SocketAddr,
    last_seen: Option<u64>,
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
            last_seen: None,
            reported_up: false,
        };
        let peers: Vec<Peer> = setup.peers.iter().map(peer).collect();
        let status = Status {
            raft_status: voter.raft_status(),
            peers: setup.peers.iter().map(|(name, _)| (*name, false)).collect(),
            datagrams_refused: 0,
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
        mut stopped: oneshot::Receiver<()>,
    ) -> Result<(), RegisterError> {
        let mut clock = tokio::time::interval(TICK);
        clock.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        self.choose_version();
        self.send_hellos(socket).await;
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
                _ = clock.tick() => self.tick(socket).await,
            }
            if let Err(problem) = self.process_ready(socket).await {
                error!(event = "register_voter_ended", "{problem}");
                return Err(problem.into());
            }
        }
    }

    async fn tick(&mut self, socket: &UdpSocket) {
        self.ticks += 1;
        self.voter.tick();
        if self.ticks.is_multiple_of(HELLO_TICKS) {
            self.send_hellos(socket).await;
        }
        for peer in &mut self.peers {
            let reachable = peer.is_reachable(self.ticks);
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

    /// Sends a hello to every peer. Send errors are treated as packet loss, since the next hello follows soon.
    async fn send_hellos(&mut self, socket: &UdpSocket) {
        for peer in &mut self.peers {
            let _lost = socket.send_to(&peer.channel.seal(&[]), peer.address).await;
        }
    }

    fn receive(&mut self, from: SocketAddr, datagram: &[u8]) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.address == from) else {
            self.refused += 1;
            return;
        };
        match peer.channel.open(datagram) {
            Ok(message) => {
                peer.last_seen = Some(self.ticks);
                if !message.is_empty() {
                    self.voter.receive(peer.channel.peer(), message);
                }
            }
            Err(_) => self.refused += 1,
        }
    }

    async fn process_ready(&mut self, socket: &UdpSocket) -> Result<(), VoterError> {
        let out = &mut self.out;
        self.voter
            .process_ready(&mut self.file, &mut |to, bytes| out.push((to, bytes.to_vec())))?;
        self.choose_version();
        for (to, bytes) in self.out.drain(..) {
            if let Some(peer) = self.peers.iter_mut().find(|peer| peer.channel.peer() == to) {
                let _lost = socket.send_to(&peer.channel.seal(&bytes), peer.address).await;
            }
        }
        for (group, channels) in (0..).zip(&self.channels) {
            publish(&channels.views, self.voter.view(group));
        }
        self.publish_status();
        Ok(())
    }

    /// Excludes voters from releases without group support, which would accept group entries and then discard them.
    fn choose_version(&mut self) {
        if self.channels.len() > 1 || self.voter.has_groups() {
            self.peers.iter_mut().for_each(|peer| peer.channel.require_groups());
        }
    }

    fn publish_status(&self) {
        let reachable = |peer: &Peer| (peer.channel.peer(), peer.is_reachable(self.ticks));
        let status = Status {
            raft_status: self.voter.raft_status(),
            peers: self.peers.iter().map(reachable).collect(),
            datagrams_refused: self.refused,
        };
        self.status.send_if_modified(|published| {
            let was_leader = published.raft_status.role == Role::Leader;
            let is_leader = status.raft_status.role == Role::Leader;
            if is_leader && !was_leader {
                let term = status.raft_status.term;
                info!(event = "register_leader", term, "became the leader of the register voters");
            }
            let changed = *published != status;
            *published = status;
            changed
        });
    }
}

impl Peer {
    fn is_reachable(&self, now: u64) -> bool {
        self.channel.is_compatible()
            && self.last_seen.is_some_and(|seen| now - seen <= UNREACHABLE_TICKS)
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
