//! Runs a voter: a thread with its socket, its clock and its file.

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
/// Voters greet each other every so many ticks, so that a vote finds their runs known.
const HELLO_TICKS: u64 = 25;
/// A voter that was not heard for so many ticks is reported as silent.
const UNREACHABLE_TICKS: u64 = 100;
const MAX_DATAGRAM_BYTES: usize = 16 * 1024;

/// The settings of a voter.
#[derive(Debug, Clone)]
pub struct Setup {
    pub cluster: String,
    pub key: Key,
    pub me: NodeName,
    /// Where this voter listens.
    pub address: SocketAddr,
    pub peers: Vec<(NodeName, SocketAddr)>,
    /// The one of all that is no node, if there is one.
    pub witness: Option<NodeName>,
    /// Where its memory is kept.
    pub directory: PathBuf,
    /// The memory is to be made: this voter has never voted.
    pub init: bool,
    /// Random and never zero: of this process.
    pub incarnation: u64,
}

/// Why a voter cannot work.
#[derive(Debug, Error)]
pub enum RegisterError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Voter(#[from] VoterError),
    #[error("cannot listen for the register's voters on {address}: {source}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error(transparent)]
    Thread(#[from] ThreadError),
}

/// The register's status, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub raft_status: RaftStatus,
    /// The other voters, and whether each is heard.
    pub peers: Vec<(NodeName, bool)>,
    pub datagrams_refused: u64,
}

pub type RegisterThread = Handle<Status, RegisterError>;

/// A voter that is ready to work, and the view that it knows.
#[derive(Debug)]
pub struct Prepared {
    setup: Setup,
    voter: Voter,
    file: StateFile,
    socket: std::net::UdpSocket,
}

impl Prepared {
    /// Opens the memory and the socket.
    ///
    /// # Errors
    /// Either cannot be had, or the memory is not this voter's.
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

    /// A group's newest view in the memory.
    #[must_use]
    pub fn view(&self, group: u8) -> &View {
        self.voter.view(group)
    }

    /// Starts the thread. `channels` lead to the own node's members, one for each group; a witness has none.
    ///
    /// # Errors
    /// The system refuses a thread.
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

/// Another voter.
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
                    // An ICMP error of a voter that is down.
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
                info!(event = "voter_heard", %voter, "the register's voter {voter} is heard");
            } else {
                warn!(
                    event = "voter_silent",
                    %voter,
                    "the register's voter {voter} is silent; check that it runs, and the way to it"
                );
            }
        }
    }

    /// A failed send counts as packet loss: the next greeting follows soon.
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

    /// A voter of a release without groups would vote for their entries and then forget them. Keep it out.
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
                info!(event = "register_leader", term, "leads the register's voters");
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

/// The next change that this node asks for, and its group. At a witness it never comes.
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
