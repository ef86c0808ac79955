//! A pair register with a fence, which powers off an unresponsive peer before this node continues without it.
//!
//! A fence command cannot be canceled once it has started. Until its outcome is known, the node ignores the peer's
//! views in all groups. Otherwise it could acknowledge its own removal and drop its state, and the command would then
//! power off the only node that has the state.
//!
//! A command may take any time, fail, or race with the peer's. One that outlives its node acts like a crash of the peer.
//! A node that starts alone begins again at epoch 1, so the peer's last heartbeats must arrive before the command exits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use contract::{Epoch, Incarnation};
use tokio::sync::mpsc;

use super::{FenceStatus, Observation, PairRegister, Proposal, Register, View};

/// Determines how soon the peer is fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FencePriority {
    /// Whether this node outranks its peer. Both nodes may fence at the same time, and one must survive.
    pub first: bool,
    /// The last incarnation of the peer that this node saw. If there is none, the peer may be about to start.
    pub incarnation: Option<Incarnation>,
}

#[derive(Debug)]
pub struct FenceRequest {
    pub group: u8,
    pub priority: FencePriority,
    /// Set when the request is started or canceled, whichever happens first.
    settled: Arc<AtomicBool>,
    running: Arc<AtomicU8>,
}

impl FenceRequest {
    #[must_use]
    pub fn is_canceled(&self) -> bool {
        self.settled.load(Ordering::Acquire)
    }

    /// Starts the request, or returns false if it was canceled. A started request cannot be canceled and needs an
    /// outcome.
    #[must_use]
    pub fn begin(&self) -> bool {
        // Increment first, so that a register whose cancellation fails always sees the request as running.
        self.running.fetch_add(1, Ordering::AcqRel);
        let is_canceled = self.settled.swap(true, Ordering::AcqRel);
        self.running.fetch_sub(is_canceled.into(), Ordering::AcqRel);
        !is_canceled
    }
}

/// A [`PairRegister`] whose node can power off its peer before continuing without it.
#[derive(Debug)]
pub struct FencedRegister {
    group: u8,
    pair: PairRegister,
    requests: mpsc::Sender<FenceRequest>,
    outcomes: mpsc::Receiver<bool>,
    /// The `settled` flag of the outstanding request, if any.
    outstanding: Option<Arc<AtomicBool>>,
    /// Number of started requests, across all groups, whose outcome has not been read yet.
    running: Arc<AtomicU8>,
}

/// The channels through which the fence thread serves a node's [`FencedRegister`]s.
#[derive(Debug)]
pub struct FenceChannels {
    /// Receives a request each time the peer must be powered off.
    pub requests: mpsc::Receiver<FenceRequest>,
    /// One sender per group. Each started request needs one outcome: whether the peer is known to be powered off.
    pub outcomes: Vec<mpsc::Sender<bool>>,
}

impl FencedRegister {
    /// Creates a register for each of a node's groups (at least one). The registers share one fence.
    #[must_use]
    pub fn for_groups(groups: u8) -> (Vec<FencedRegister>, FenceChannels) {
        let (requests, requests_rx) = mpsc::channel(groups.into());
        let running = Arc::new(AtomicU8::new(0));
        let register = |group| {
            let (outcomes_tx, outcomes) = mpsc::channel(1);
            let (pair, requests, running) =
                (PairRegister::default(), requests.clone(), running.clone());
            (
                FencedRegister { group, pair, requests, outcomes, outstanding: None, running },
                outcomes_tx,
            )
        };
        let (registers, outcomes) = (0..groups).map(register).unzip();
        (registers, FenceChannels { requests: requests_rx, outcomes })
    }
}

impl Register for FencedRegister {
    fn has_fence(&self) -> bool {
        true
    }

    fn view(&self) -> &View {
        self.pair.view()
    }

    fn refresh(&mut self) -> bool {
        !self.outcomes.is_empty()
    }

    fn fence(&mut self, priority: FencePriority) -> FenceStatus {
        if self.outstanding.is_none() {
            let settled = Arc::new(AtomicBool::new(false));
            let (group, running) = (self.group, Arc::clone(&self.running));
            let request = FenceRequest { group, priority, settled: Arc::clone(&settled), running };
            // The send fails if the node is shutting down, because the receiver is gone.
            self.outstanding = self.requests.try_send(request).is_ok().then_some(settled);
            return FenceStatus::Pending;
        }
        match self.outcomes.try_recv() {
            Ok(is_off) => {
                self.outstanding = None;
                self.running.fetch_sub(1, Ordering::AcqRel);
                if is_off { FenceStatus::Cleared } else { FenceStatus::Failed }
            }
            Err(_) => FenceStatus::Pending,
        }
    }

    fn cancel_fence(&mut self) -> bool {
        let in_time = |settled: &Arc<AtomicBool>| !settled.swap(true, Ordering::AcqRel);
        let canceled = self.outstanding.as_ref().is_none_or(in_time);
        if canceled {
            self.outstanding = None;
        }
        canceled
    }

    fn compare_and_set(&mut self, expected: Epoch, next: &View) -> Proposal {
        self.pair.compare_and_set(expected, next)
    }

    fn observe(&mut self, peer: &View) -> Observation {
        self.cancel_fence();
        if self.running.load(Ordering::Acquire) > 0 {
            return Observation::Ignored;
        }
        self.pair.observe(peer)
    }

    fn yield_to(&mut self, winner: &View) {
        self.pair.yield_to(winner);
    }

    fn reset(&mut self) {
        self.pair.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: FencePriority = FencePriority { first: true, incarnation: None };

    #[test]
    fn canceled_request_does_not_start() {
        let (mut registers, mut channels) = FencedRegister::for_groups(1);
        let mut register = registers.remove(0);
        assert_eq!(register.fence(SOON), FenceStatus::Pending);
        let request = channels.requests.try_recv().unwrap();
        assert!(!request.is_canceled() && register.cancel_fence());
        assert!(request.is_canceled() && !request.begin());
        assert_eq!(register.fence(SOON), FenceStatus::Pending);
        assert!(
            channels.requests.try_recv().unwrap().begin(),
            "the next request should start normally"
        );
    }

    #[test]
    fn no_group_adopts_a_view_while_fence_runs() {
        let (mut registers, mut channels) = FencedRegister::for_groups(2);
        let newer = View { epoch: Epoch(1), ..View::default() };
        registers[0].fence(SOON);
        assert!(channels.requests.try_recv().unwrap().begin());
        for register in &mut registers {
            assert_eq!(register.observe(&newer), Observation::Ignored);
        }
        channels.outcomes[0].try_send(false).unwrap();
        assert_eq!(registers[0].fence(SOON), FenceStatus::Failed);
        registers[1].fence(SOON);
        assert_eq!(registers[1].observe(&newer), Observation::Adopted);
        assert!(
            !channels.requests.try_recv().unwrap().begin(),
            "adopting a view should cancel the request"
        );
        assert_eq!(registers[0].observe(&newer), Observation::Adopted);
    }

    #[test]
    fn each_request_has_one_outcome() {
        let (mut registers, mut channels) = FencedRegister::for_groups(1);
        let mut register = registers.remove(0);
        for outcome in [false, true] {
            assert_eq!(register.fence(SOON), FenceStatus::Pending);
            assert_eq!(register.fence(SOON), FenceStatus::Pending);
            assert!(channels.requests.try_recv().unwrap().begin());
            assert!(!register.cancel_fence(), "a started request cannot be canceled");
            assert!(channels.requests.try_recv().is_err() && !register.refresh());
            channels.outcomes[0].try_send(outcome).unwrap();
            assert!(register.refresh());
            let expected = if outcome { FenceStatus::Cleared } else { FenceStatus::Failed };
            assert_eq!(register.fence(SOON), expected);
        }
    }
}
