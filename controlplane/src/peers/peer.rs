//! What a member knows of one peer: its run, the paths on which it is received, its last heartbeat.

use arrayvec::ArrayVec;
use contract::{Incarnation, Link, MAX_LINKS, Path};

use crate::config::MemberConfig;
use crate::identity::{NodeId, NodeName};
use crate::message::{Body, Heartbeat, Message, MessageError};

use super::detector::Detector;
use super::links::{Delays, LinkSelector, max_lag_us};

/// Runs of the peer that have ended and may still have datagrams on the way.
const MAX_STALE_INCARNATIONS: usize = 16;

/// The peer, over all its runs.
#[derive(Debug)]
pub struct Peer {
    pub name: NodeName,
    current: Option<Verified>,
    /// The run that our messages name as their receiver.
    introduced: Option<Introduced>,
    stale: ArrayVec<Incarnation, MAX_STALE_INCARNATIONS>,
    paths: [PathState; Path::ALL.len()],
    /// How many links this node has.
    links: usize,
    delays: Delays,
    max_lag_us: u64,
    selector: LinkSelector,
}

/// A run that was heard, even if it does not know this node's run.
#[derive(Debug, Clone, Copy)]
struct Introduced {
    incarnation: Incarnation,
    /// The newest clock reading heard; what we echo.
    sent_us: u64,
    /// Known after its first heartbeat.
    log_version: Option<u16>,
}

/// The run that is heard now and knows this run of ours.
#[derive(Debug)]
struct Verified {
    incarnation: Incarnation,
    /// When it became known.
    since_us: u64,
    heartbeat: Option<Heartbeat>,
    /// Of the newest heartbeat.
    seq: u64,
    /// The newest of our clock readings that the peer has proven to have heard.
    echo_sent_us: u64,
}

#[derive(Debug)]
struct PathState {
    detector: Detector,
    /// Highest sequence number of the present run here.
    seq: u64,
    /// The state in this path's last event.
    reported_up: bool,
    /// When the path had been heard last, when that event was made.
    seen_at_report_us: Option<u64>,
}

/// What a datagram was for the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SenderKind {
    /// The sender does not know this run of ours yet: proof of life of somebody, nothing more.
    Introduction,
    /// From the run that is known.
    KnownIncarnation,
    /// The first message of a run; `replaces` an earlier one that was known.
    NewIncarnation { replaces: bool },
}

impl Peer {
    pub fn new(name: NodeName, config: &MemberConfig) -> Peer {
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
            paths: Path::ALL.map(path),
            links: config.links.into(),
            delays: Delays::default(),
            max_lag_us: max_lag_us(config.heartbeat_us, config.detection_timeout_us),
            selector: LinkSelector::default(),
        }
    }

    /// Admits or refuses a message; accounts for the run and path that it came from.
    pub fn accept(
        &mut self,
        now_us: u64,
        path: Path,
        message: &Message<'_>,
        me: Incarnation,
    ) -> Result<SenderKind, MessageError> {
        let sender = message.from.incarnation;
        if self.stale.contains(&sender) {
            return Err(MessageError::StaleIncarnation);
        }
        let known = self.current.as_ref().map(|current| current.incarnation);
        if known != Some(sender) && !self.is_newer_incarnation(message) {
            return Ok(SenderKind::Introduction);
        }
        self.introduce(sender, message);
        // A message that does not name this run may be a replay, and must change nothing.
        if message.to != Some(me) {
            return Ok(SenderKind::Introduction);
        }
        let kind = if known == Some(sender) {
            SenderKind::KnownIncarnation
        } else {
            self.change_incarnation(now_us, sender);
            SenderKind::NewIncarnation { replaces: known.is_some() }
        };
        let state = self.path_mut(path);
        if message.seq <= state.seq {
            return Err(MessageError::Replayed);
        }
        state.seq = message.seq;
        state.detector.record_arrival(now_us);
        self.delays.record_arrival(now_us, path, message.seq);
        Ok(kind)
    }

    /// Whether the sender began after the known run, and so may replace it. An earlier run cannot echo anything that
    /// was sent since its successor became known.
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
        let log_version = match &message.body {
            Body::Heartbeat(heartbeat) => Some(heartbeat.log_version),
            _ => same.and_then(|i| i.log_version),
        };
        self.introduced = Some(Introduced { incarnation, sent_us, log_version });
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

    /// Keeps a heartbeat of the present run, unless a newer one came on the other path first.
    pub fn store_heartbeat(&mut self, seq: u64, heartbeat: Heartbeat) -> Option<&Heartbeat> {
        let current = self.current.as_mut()?;
        current.echo_sent_us = current.echo_sent_us.max(heartbeat.echo_sent_us);
        if seq <= current.seq {
            return None;
        }
        current.seq = seq;
        Some(current.heartbeat.insert(heartbeat))
    }

    /// The last heartbeat of the current run.
    pub fn heartbeat(&self) -> Option<&Heartbeat> {
        self.current.as_ref()?.heartbeat.as_ref()
    }

    pub fn id(&self) -> Option<NodeId> {
        let incarnation = self.current.as_ref()?.incarnation;
        Some(NodeId { name: self.name, incarnation })
    }

    /// Another run than `node` is known: that one has ended.
    pub fn has_ended(&self, node: NodeId) -> bool {
        self.id().is_some_and(|present| present != node)
    }

    pub fn introduced(&self) -> Option<Incarnation> {
        self.introduced.map(|introduced| introduced.incarnation)
    }

    /// The log version of the run that was heard last.
    pub fn log_version(&self) -> Option<u16> {
        self.introduced?.log_version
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

    /// At least one link has been heard within its timeout.
    pub fn is_link_up(&self, now_us: u64) -> bool {
        self.links().any(|link| self.is_up(Path::Link(link), now_us))
    }

    /// How long the peer's links may be silent before they count as lost.
    pub fn link_timeout_us(&self) -> u64 {
        let timeouts = self.links().map(|link| self.detector(Path::Link(link)).timeout_us());
        timeouts.max().unwrap_or(u64::MAX)
    }

    /// This node's links.
    pub fn links(&self) -> impl Iterator<Item = Link> + use<> {
        Link::ALL.into_iter().take(self.links)
    }

    /// The links on which the peer is heard later than elsewhere, or not at all, if there is a
    /// choice.
    pub fn lagging_links(&self, now_us: u64) -> [bool; MAX_LINKS] {
        match self.links {
            MAX_LINKS => self.delays.lagging(now_us, self.max_lag_us),
            _ => [false; MAX_LINKS],
        }
    }

    /// The link for datagrams to this peer.
    pub fn link(&self) -> Link {
        self.selector.active()
    }

    /// Chooses the link again. Returns whether it changed.
    pub fn choose_link(&mut self, now_us: u64, unconfirmed_since_us: Option<u64>) -> bool {
        let beat = self.current.as_ref().and_then(|current| current.heartbeat.as_ref());
        let Some(beat) = beat.filter(|_| self.links == MAX_LINKS) else { return false };
        let progressing = unconfirmed_since_us
            .is_some_and(|since_us| now_us.saturating_sub(since_us) <= self.max_lag_us);
        self.selector.update(beat.lagging_links, progressing)
    }

    /// No path has been heard within its timeout, or ever.
    pub fn is_silent(&self, now_us: u64) -> bool {
        self.paths.iter().all(|path| path.detector.is_silent(now_us))
    }

    pub fn last_seen_us(&self) -> Option<u64> {
        self.paths.iter().filter_map(|path| path.detector.last_seen_us()).max()
    }

    /// When the next path falls silent if nothing more is heard.
    pub fn deadline_us(&self, now_us: u64) -> Option<u64> {
        self.paths
            .iter()
            .filter_map(|path| path.detector.deadline_us())
            .filter(|deadline_us| *deadline_us >= now_us)
            .min()
    }

    /// This node stood still until now: silence counts from here.
    pub fn restart_windows(&mut self, now_us: u64) {
        self.paths.iter_mut().for_each(|path| path.detector.restart(now_us));
        self.delays.restart(now_us);
    }

    /// Whether a path came up or fell silent since the last call. Only a heartbeat ends a silence; the grace time after
    /// a local stall does not.
    pub fn path_change(&mut self, path: Path, now_us: u64) -> Option<bool> {
        let is_up = self.is_up(path, now_us);
        let state = self.path_mut(path);
        let seen_us = state.detector.last_seen_us();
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
