//! The order in which a shard's handshakes are served, and which of them gives way at `tls_max_handshakes`.
//!
//! Handshakes that have completed a step come first, so that a flood cannot starve them. The services take turns with
//! their first steps, so that a storm on one service does not delay the clients of another.
//!
//! The limit applies separately to each [`Stage`]:
//!
//! | stage | at the limit |
//! |---|---|
//! | `Idle` | The oldest is reset, so that idle clients cannot lock others out. |
//! | `Queued` | Further SYNs are dropped, as by a full listen queue. A queued handshake is reset only if the buffers run out. |
//! | `Stepped` | The oldest is reset only if its client has stopped responding, because its signature is paid for. |

use std::collections::BTreeSet;

use super::Handshake;
use crate::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The client has not sent a complete record.
    Idle,
    /// The first step is pending.
    Queued,
    /// At least one step has completed.
    Stepped,
}

impl Stage {
    pub fn of(handshake: &Handshake) -> Stage {
        match (handshake.steps, handshake.is_ready) {
            (0, false) => Stage::Idle,
            (0, true) => Stage::Queued,
            _ => Stage::Stepped,
        }
    }
}

/// The start times and slots of some handshakes, oldest first.
type Queue = BTreeSet<(Instant, u32)>;

#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// The handshakes that have begun, by service and stage.
    begun: Vec<[Queue; 3]>,
    /// The handshakes that need a step, and have already completed one.
    continuing: Queue,
    /// The number of handshakes that need their first step.
    queued: usize,
    /// The service whose first steps are served next. It affects only the primary's choice, and is not replicated.
    turn: usize,
}

impl Queues {
    pub fn insert(&mut self, id: u32, service: u16, handshake: &Handshake) {
        let Some(at) = handshake.began_at else { return };
        let len = self.begun.len().max(usize::from(service) + 1);
        self.begun.resize_with(len, Default::default);

        let stage = Stage::of(handshake);
        let is_new = self.begun[usize::from(service)][stage as usize].insert((at, id));
        self.queued += usize::from(is_new && stage == Stage::Queued);
        if stage == Stage::Stepped && handshake.is_ready {
            self.continuing.insert((at, id));
        }
    }

    pub fn remove(&mut self, id: u32, service: u16, handshake: &Handshake) {
        let Some(at) = handshake.began_at else { return };
        let Some(begun) = self.begun.get_mut(usize::from(service)) else { return };

        let stage = Stage::of(handshake);
        let was_listed = begun[stage as usize].remove(&(at, id));
        self.queued -= usize::from(was_listed && stage == Stage::Queued);
        self.continuing.remove(&(at, id));
    }

    /// Records that a first step of this service has been served.
    pub fn end_turn(&mut self, service: u16) {
        self.turn = usize::from(service) + 1;
    }

    #[inline]
    pub fn len(&self, service: u16, stage: Stage) -> usize {
        self.begun.get(usize::from(service)).map_or(0, |begun| begun[stage as usize].len())
    }

    /// Returns the oldest handshake of a stage that has more than `max`.
    pub fn excess(&self, service: u16, stage: Stage, max: u32) -> Option<u32> {
        let queue = &self.begun.get(usize::from(service))?[stage as usize];
        queue.first().filter(|_| queue.len() > max as usize).map(|&(_, id)| id)
    }

    #[inline]
    pub fn total_of(&self, service: u16) -> usize {
        self.begun.get(usize::from(service)).map_or(0, |begun| begun.iter().map(Queue::len).sum())
    }

    pub fn total(&self) -> usize {
        self.begun.iter().flatten().map(Queue::len).sum()
    }

    /// Returns the handshakes that need a step, most urgent first.
    pub fn ready(&self) -> impl Iterator<Item = u32> {
        let (served, waiting) = self.begun.split_at(self.turn.min(self.begun.len()));
        let queued = waiting.iter().chain(served).flat_map(|begun| &begun[Stage::Queued as usize]);
        self.continuing.iter().chain(queued).map(|&(_, id)| id)
    }

    #[inline]
    pub fn has_ready(&self) -> bool {
        self.queued > 0 || !self.continuing.is_empty()
    }
}
