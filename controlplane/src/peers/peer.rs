//! Per-peer state: the current incarnation, the state of each path, and the last heartbeat.

use arrayvec::ArrayVec;
use contract::{Incarnation, Link, MAX_LINKS, Path};

use crate::config::MemberConfig;
use crate::fields::{RestartStage, RoutingState};
use crate::fitness::{Faults, Test};
use crate::identity::{NodeId, NodeName};
use crate::message::{Body, Heartbeat, Message, MessageError};
use crate::status::LanState;

use super::detector::Detector;
use super::links::{Delays, LinkSelector, max_lag_us};

/// Number of previous incarnations to remember, because their datagrams may still be in flight.
const MAX_STALE_INCARNATIONS: usize = 16;
const RESTART_US: u64 = 20_000_000;

/// A peer, tracked across all of its incarnations.
#[derive(Debug)]
pub struct Peer {
    pub name: NodeName,
    current: Option<Verified>,
    /// The incarnation to which this node addresses its messages.
    introduced: Option<Introduced>,
    stale: ArrayVec<Incarnation, MAX_STALE_INCARNATIONS>,
    /// The last two incarnations that were logged as duplicates, in ascending order.
    pub(super) duplicates: Option<[u64; 2]>,
    /// When the last [outdated](MessageError::Outdated) heartbeat arrived, unless a valid one has followed.
    pub(super) outdated_us: Option<u64>,
    paths: [PathState; Path::ALL.len()],
    /// Number of links on this node.
    links: usize,
    /// A node numbers the messages to all of its peers in one sequence, so its heartbeats are this far apart.
    seq_stride: u64,
    lan_loss_us: Option<u64>,
    delays: Delays,
    max_lag_us: u64,
    selector: LinkSelector,
}

/// The most recently seen incarnation of the peer, which may not know this node's incarnation yet.
#[derive(Debug, Clone, Copy)]
struct Introduced {
    incarnation: Incarnation,
    /// The newest timestamp received from the peer, which this node echoes.
    sent_us: u64,
}

/// The peer's current incarnation, which has addressed this node's incarnation.
#[derive(Debug)]
struct Verified {
    incarnation: Incarnation,
    since_us: u64,
    heartbeat: Option<Heartbeat>,
    /// The sequence number of the newest heartbeat.
    seq: u64,
    /// The newest local timestamp that the peer has echoed.
    echo_sent_us: u64,
}

#[derive(Debug)]
struct PathState {
    detector: Detector,
    /// The highest sequence number received on this path from the current incarnation.
    seq: u64,
    /// Whether the last event for this path reported it as up.
    reported_up: bool,
    /// The path's last arrival time when that event was logged.
    seen_at_report_us: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SenderKind {
    /// The sender does not know this node's incarnation yet, so the datagram only shows that some peer is alive.
    Introduction,
    KnownIncarnation,
    /// The sender is a new incarnation. `replaces` is set if an earlier incarnation was known.
    NewIncarnation {
        replaces: bool,
    },
    /// The sender was replaced by a duplicate with this incarnation, which has disappeared again.
    Returned(Incarnation),
    /// The sender was replaced by a duplicate with this incarnation, and both are running.
    Duplicated(Incarnation),
}

impl Peer {
    pub fn new(name: NodeName, config: &MemberConfig, peer_count: usize) -> Peer {
        let path = |_| PathState {
            detector: Detector::new(
                config.heartbeat_us,
                config.detection_timeout_us,
                config.detection_ceiling_us,
            ),
            seq: 0,
            reported_up: false,
            seen_at_report_us: None,
        };
        Peer {
            name,
            current: None,
            introduced: None,
            stale: ArrayVec::new(),
            duplicates: None,
            outdated_us: None,
            paths: Path::ALL.map(path),
            links: config.links.into(),
            seq_stride: peer_count as u64,
            lan_loss_us: None,
            delays: Delays::default(),
            max_lag_us: max_lag_us(config.heartbeat_us, config.detection_timeout_us),
            selector: LinkSelector::default(),
        }
    }

    /// Accepts or rejects a message, and updates the state of its incarnation and path.
    pub fn accept(
        &mut self,
        now_us: u64,
        path: Path,
        message: &Message<'_>,
        me: Incarnation,
    ) -> Result<SenderKind, MessageError> {
        let sender = message.from.incarnation;
        let known = self.current.as_ref().map(|current| current.incarnation);
        if let Some(duplicate) = known
            && self.stale.contains(&sender)
        {
            return self.accept_replaced(now_us, message, me, duplicate);
        }

        // A delayed message from an earlier incarnation must not displace the current one.
        if known != Some(sender) && !self.is_newer_incarnation(message) {
            return Ok(SenderKind::Introduction);
        }

        // A message that is not addressed to this incarnation may be a replay attack, so it only
        // introduces its sender.
        self.introduce(sender, message);
        if message.to != Some(me) {
            return Ok(SenderKind::Introduction);
        }

        let kind = if known == Some(sender) {
            SenderKind::KnownIncarnation
        } else {
            self.change_incarnation(now_us, sender);
            SenderKind::NewIncarnation { replaces: known.is_some() }
        };

        // Only a heartbeat ends a silence. Otherwise the rules would act on the peer's outdated heartbeat.
        let shows_life = matches!(message.body, Body::Heartbeat(_)) || !self.is_silent(now_us);

        // The same datagram is sent on every path, so each path has its own replay check.
        let state = self.path_mut(path);
        if message.seq <= state.seq {
            return Err(MessageError::Replayed);
        }
        let skipped = message.seq - std::mem::replace(&mut state.seq, message.seq);
        if !shows_life {
            return Ok(kind);
        }

        let was_up = !state.detector.is_silent(now_us);
        state.detector.record_arrival(now_us);
        self.delays.record_arrival(now_us, path, message.seq);

        if path == Path::Lan && was_up && skipped > self.seq_stride {
            self.lan_loss_us = Some(now_us);
        }
        Ok(kind)
    }

    /// Handles a message from an incarnation that has been replaced. If it has received a recent message, it has not
    /// ended, and its replacement is a clone.
    fn accept_replaced(
        &mut self,
        now_us: u64,
        message: &Message<'_>,
        me: Incarnation,
        duplicate: Incarnation,
    ) -> Result<SenderKind, MessageError> {
        let Body::Heartbeat(beat) = &message.body else {
            return Err(MessageError::StaleIncarnation);
        };
        if message.to != Some(me) || !self.is_newer_incarnation(message) {
            return Err(MessageError::StaleIncarnation);
        }
        // The echo must be newer than any that could have been recorded while the clone was running.
        let gone_us = self.last_seen_us().unwrap_or(0) + self.link_timeout_us();
        if beat.echo_sent_us <= gone_us {
            return Ok(SenderKind::Duplicated(duplicate));
        }
        let sender = message.from.incarnation;
        self.stale.retain(|stale| *stale != sender);
        self.introduce(sender, message);
        self.change_incarnation(now_us, sender);
        self.paths.iter_mut().for_each(|path| path.seq = message.seq);
        Ok(SenderKind::Returned(duplicate))
    }

    /// Returns whether the sender started after the current incarnation and so may replace it. An earlier incarnation
    /// cannot echo a timestamp that was sent after its successor became known.
    fn is_newer_incarnation(&self, message: &Message<'_>) -> bool {
        let echo_us = match &message.body {
            Body::Heartbeat(heartbeat) => heartbeat.echo_sent_us,
            _ => 0,
        };
        self.current.as_ref().is_none_or(|current| echo_us > current.since_us)
    }

    fn introduce(&mut self, incarnation: Incarnation, message: &Message<'_>) {
        let same = self.introduced.filter(|introduced| introduced.incarnation == incarnation);
        let sent_us = same.map_or(0, |introduced| introduced.sent_us).max(message.sent_us);
        self.introduced = Some(Introduced { incarnation, sent_us });
    }

    fn change_incarnation(&mut self, now_us: u64, incarnation: Incarnation) {
        if let Some(ended) = self.current.take() {
            if self.stale.is_full() {
                self.stale.remove(0);
            }
            self.stale.push(ended.incarnation);
            for path in &mut self.paths {
                path.detector.reset();
                path.seq = 0;
            }
            self.delays = Delays::default();
        }
        self.current = Some(Verified {
            incarnation,
            since_us: now_us,
            heartbeat: None,
            seq: 0,
            echo_sent_us: 0,
        });
    }

    /// Returns whether no later heartbeat has arrived from the current incarnation.
    pub fn is_newest(&self, seq: u64) -> bool {
        self.current.as_ref().is_some_and(|current| seq > current.seq)
    }

    /// Stores a heartbeat from the current incarnation, unless a newer one has already arrived on another path.
    pub fn store_heartbeat(&mut self, seq: u64, heartbeat: Heartbeat) -> Option<&Heartbeat> {
        let current = self.current.as_mut()?;
        current.echo_sent_us = current.echo_sent_us.max(heartbeat.echo_sent_us);
        if seq <= current.seq {
            return None;
        }
        current.seq = seq;
        Some(current.heartbeat.insert(heartbeat))
    }

    /// Returns the last heartbeat of the current incarnation.
    pub fn heartbeat(&self) -> Option<&Heartbeat> {
        self.current.as_ref()?.heartbeat.as_ref()
    }

    /// Returns the default if the peer does not use routed mode.
    pub fn routing(&self) -> RoutingState {
        self.heartbeat().and_then(|beat| beat.fields.routing).unwrap_or_default()
    }

    /// Returns whether the peer reports that it receives this node on no path, although it has had the time.
    pub fn is_deaf(&self, now_us: u64) -> bool {
        let is_settled =
            self.known_since_us().is_some_and(|at_us| now_us > at_us + self.link_timeout_us());
        is_settled && self.heartbeat().is_some_and(|beat| !beat.link_up && !beat.lan_up)
    }

    pub fn is_blocked(&self) -> bool {
        self.heartbeat().is_some_and(Heartbeat::is_blocked)
    }

    pub fn lacks_register(&self) -> bool {
        self.heartbeat().is_some_and(|beat| beat.fields.fitness.lacks_register())
    }

    /// Returns the fitness tests that the peer failed when it was last seen. A lost carrier shows in the
    /// heartbeat's LAN state before it shows in the tests.
    pub fn faults(&self) -> Faults {
        let Some(beat) = self.heartbeat() else { return Faults::default() };
        let faults = beat.faults();
        faults.with(Test::Lan, faults.has(Test::Lan) || beat.lan == LanState::Silent)
    }

    /// Returns whether the current incarnation was last seen drained, so that its exit is expected.
    pub fn is_drained(&self) -> bool {
        self.heartbeat().is_some_and(|beat| beat.drained)
    }

    /// Returns the stage that the peer last reported, unless it has been unresponsive for longer than a restart takes.
    pub fn restart_stage(&self, now_us: u64) -> RestartStage {
        let is_recent = self.last_seen_us().is_some_and(|seen_us| now_us <= seen_us + RESTART_US);
        self.heartbeat()
            .filter(|_| is_recent)
            .map_or(RestartStage::None, |beat| beat.fields.restart)
    }

    /// Returns when the current incarnation was first seen.
    pub fn known_since_us(&self) -> Option<u64> {
        Some(self.current.as_ref()?.since_us)
    }

    pub fn id(&self) -> Option<NodeId> {
        let incarnation = self.current.as_ref()?.incarnation;
        Some(NodeId { name: self.name, incarnation })
    }

    /// Returns whether the incarnation `node` has ended, as shown by a different current incarnation.
    pub fn has_ended(&self, node: NodeId) -> bool {
        self.id().is_some_and(|present| present != node)
    }

    pub fn introduced(&self) -> Option<Incarnation> {
        self.introduced.map(|introduced| introduced.incarnation)
    }

    pub fn last_sent_us(&self) -> u64 {
        self.introduced.map_or(0, |introduced| introduced.sent_us)
    }

    pub fn echo_sent_us(&self) -> u64 {
        self.current.as_ref().map_or(0, |current| current.echo_sent_us)
    }

    pub fn detector(&self, path: Path) -> &Detector {
        &self.paths[path.index()].detector
    }

    pub fn is_up(&self, path: Path, now_us: u64) -> bool {
        !self.detector(path).is_silent(now_us)
    }

    /// Returns whether at least one link has delivered a heartbeat within its timeout.
    pub fn is_link_up(&self, now_us: u64) -> bool {
        self.links().any(|link| self.is_up(Path::Link(link), now_us))
    }

    /// Returns how long the links to the peer may be silent before they are considered lost.
    pub fn link_timeout_us(&self) -> u64 {
        let timeouts = self.links().map(|link| self.detector(Path::Link(link)).timeout_us());
        timeouts.max().unwrap_or(u64::MAX)
    }

    pub fn links(&self) -> impl Iterator<Item = Link> + use<> {
        Link::ALL.into_iter().take(self.links)
    }

    /// Returns the links on which the peer's heartbeats arrive late or not at all. A node with one link reports none.
    pub fn lagging_links(&self, now_us: u64) -> [bool; MAX_LINKS] {
        match self.links {
            MAX_LINKS => self.delays.lagging(now_us, self.max_lag_us),
            _ => [false; MAX_LINKS],
        }
    }

    /// Returns the link used for datagrams to this peer.
    pub fn link(&self) -> Link {
        self.selector.active()
    }

    /// Reevaluates the link selection, and returns whether the link changed.
    pub fn choose_link(&mut self, now_us: u64, unconfirmed_since_us: Option<u64>) -> bool {
        let beat = self.current.as_ref().and_then(|current| current.heartbeat.as_ref());
        let Some(beat) = beat.filter(|_| self.links == MAX_LINKS) else { return false };
        let progressing = unconfirmed_since_us
            .is_some_and(|since_us| now_us.saturating_sub(since_us) <= self.max_lag_us);
        self.selector.update(beat.lagging_links, progressing)
    }

    /// Returns whether every path has timed out or has never delivered a heartbeat.
    pub fn is_silent(&self, now_us: u64) -> bool {
        self.paths.iter().all(|path| path.detector.is_silent(now_us))
    }

    pub fn last_seen_us(&self) -> Option<u64> {
        self.paths.iter().filter_map(|path| path.detector.last_seen_us()).max()
    }

    /// Returns when a message on the LAN last showed that earlier ones were lost, although the path was up.
    pub fn lan_loss_us(&self) -> Option<u64> {
        self.lan_loss_us
    }

    /// Returns when the next path times out if no further heartbeat arrives.
    pub fn deadline_us(&self, now_us: u64) -> Option<u64> {
        self.paths
            .iter()
            .filter_map(|path| path.detector.deadline_us())
            .filter(|deadline_us| *deadline_us >= now_us)
            .min()
    }

    /// Restarts all timeout windows after a local stall.
    pub fn restart_windows(&mut self, now_us: u64) {
        self.paths.iter_mut().for_each(|path| path.detector.restart(now_us));
        self.delays.restart(now_us);
    }

    /// Returns `Some(is_up)` if the path has come up or gone down since the last call. Only a heartbeat brings a path
    /// up; the grace period after a local stall does not.
    pub fn path_change(&mut self, path: Path, now_us: u64) -> Option<bool> {
        let is_up = self.is_up(path, now_us);
        let known_for_us = now_us.saturating_sub(self.known_since_us()?);
        let state = self.path_mut(path);
        let seen_us = state.detector.last_seen_us();
        // A restarted peer appears on one path after another.
        if seen_us.is_none() && known_for_us <= state.detector.timeout_us() {
            return None;
        }
        if state.reported_up == is_up || is_up && seen_us == state.seen_at_report_us {
            return None;
        }
        (state.reported_up, state.seen_at_report_us) = (is_up, seen_us);
        Some(is_up)
    }

    fn path_mut(&mut self, path: Path) -> &mut PathState {
        &mut self.paths[path.index()]
    }
}
