//! The pair's register with a fence: switches a silent peer off before this node continues without
//! it.
//!
//! A fence command that has started cannot be canceled. Until its outcome is known, the node ignores
//! the peer's views in all groups. Otherwise it could acknowledge its own removal and drop its state,
//! and the command would then switch off the only node that has it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use contract::{Epoch, Incarnation};
use tokio::sync::mpsc;

use super::{Assurance, Observation, PairRegister, Proposal, Register, View};

/// How soon the peer is to be switched off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Urgency {
    /// This node outranks its peer. Both may fence at once, and one must survive.
    pub first: bool,
    /// The peer's last run that this node heard. Without one it may be about to start.
    pub run: Option<Incarnation>,
}

/// The order to switch the peer off.
#[derive(Debug)]
pub struct FenceOrder {
    pub group: u8,
    pub urgency: Urgency,
    /// It was begun, or called off: whichever came first.
    settled: Arc<AtomicBool>,
    running: Arc<AtomicU8>,
}

impl FenceOrder {
    /// Whether it was called off.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.settled.load(Ordering::Acquire)
    }

    /// Says whether it still holds. From then on it cannot be called off, and needs an outcome.
    #[must_use]
    pub fn begin(&self) -> bool {
        // Counted first, so that a register that fails to call it off sees it running.
        self.running.fetch_add(1, Ordering::AcqRel);
        let is_off = self.settled.swap(true, Ordering::AcqRel);
        self.running.fetch_sub(is_off.into(), Ordering::AcqRel);
        !is_off
    }
}

/// A [`PairRegister`] whose node can switch its peer off before it goes on without it.
#[derive(Debug)]
pub struct FencedRegister {
    group: u8,
    pair: PairRegister,
    orders: mpsc::Sender<FenceOrder>,
    outcomes: mpsc::Receiver<bool>,
    /// The order without an outcome.
    ordered: Option<Arc<AtomicBool>>,
    /// The number of orders, of all groups, that have begun and whose outcome has not been read.
    running: Arc<AtomicU8>,
}

/// The other end of a node's [`FencedRegister`]s, for whoever switches peers off.
#[derive(Debug)]
pub struct FenceChannels {
    /// An order for each time that the peer is to be switched off.
    pub orders: mpsc::Receiver<FenceOrder>,
    /// By group. Takes one outcome for each order that was begun: whether the peer is known to be off.
    pub outcomes: Vec<mpsc::Sender<bool>>,
}

impl FencedRegister {
    /// A register for each of a node's groups (at least one). They share the fence.
    #[must_use]
    pub fn for_groups(groups: u8) -> (Vec<FencedRegister>, FenceChannels) {
        let (orders, their_orders) = mpsc::channel(groups.into());
        let running = Arc::new(AtomicU8::new(0));
        let register = |group| {
            let (their_outcomes, outcomes) = mpsc::channel(1);
            let (pair, orders, running) =
                (PairRegister::default(), orders.clone(), running.clone());
            (
                FencedRegister { group, pair, orders, outcomes, ordered: None, running },
                their_outcomes,
            )
        };
        let (registers, outcomes) = (0..groups).map(register).unzip();
        (registers, FenceChannels { orders: their_orders, outcomes })
    }
}

impl Register for FencedRegister {
    fn view(&self) -> &View {
        self.pair.view()
    }

    fn refresh(&mut self) -> bool {
        !self.outcomes.is_empty()
    }

    fn assure(&mut self, urgency: Urgency) -> Assurance {
        if self.ordered.is_none() {
            let settled = Arc::new(AtomicBool::new(false));
            let (group, running) = (self.group, Arc::clone(&self.running));
            let order = FenceOrder { group, urgency, settled: Arc::clone(&settled), running };
            // Nobody takes orders when the node is about to end.
            self.ordered = self.orders.try_send(order).is_ok().then_some(settled);
            return Assurance::Pending;
        }
        match self.outcomes.try_recv() {
            Ok(is_off) => {
                self.ordered = None;
                self.running.fetch_sub(1, Ordering::AcqRel);
                if is_off { Assurance::Given } else { Assurance::Failed }
            }
            Err(_) => Assurance::Pending,
        }
    }

    fn call_off(&mut self) -> bool {
        let in_time = |settled: &Arc<AtomicBool>| !settled.swap(true, Ordering::AcqRel);
        let called_off = self.ordered.as_ref().is_none_or(in_time);
        if called_off {
            self.ordered = None;
        }
        called_off
    }

    fn compare_and_set(&mut self, expected: Epoch, next: &View) -> Proposal {
        self.pair.compare_and_set(expected, next)
    }

    fn observe(&mut self, peer: &View) -> Observation {
        self.call_off();
        if self.running.load(Ordering::Acquire) > 0 {
            return Observation::Ignored;
        }
        self.pair.observe(peer)
    }

    fn yield_to(&mut self, winner: &View) {
        self.pair.yield_to(winner);
    }

    fn begin_anew(&mut self) {
        self.pair.begin_anew();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Urgency = Urgency { first: true, run: None };

    #[test]
    fn order_that_was_called_off_is_not_begun() {
        let (mut registers, mut channels) = FencedRegister::for_groups(1);
        let mut register = registers.remove(0);
        assert_eq!(register.assure(SOON), Assurance::Pending);
        let order = channels.orders.try_recv().unwrap();
        assert!(!order.is_off() && register.call_off());
        assert!(order.is_off() && !order.begin());
        assert_eq!(register.assure(SOON), Assurance::Pending);
        assert!(channels.orders.try_recv().unwrap().begin(), "the next one counts");
    }

    #[test]
    fn no_group_adopts_a_view_while_the_command_runs() {
        let (mut registers, mut channels) = FencedRegister::for_groups(2);
        let newer = View { epoch: Epoch(1), ..View::default() };
        registers[0].assure(SOON);
        assert!(channels.orders.try_recv().unwrap().begin());
        for register in &mut registers {
            assert_eq!(register.observe(&newer), Observation::Ignored);
        }
        channels.outcomes[0].try_send(false).unwrap();
        assert_eq!(registers[0].assure(SOON), Assurance::Failed);
        registers[1].assure(SOON);
        assert_eq!(registers[1].observe(&newer), Observation::Adopted);
        assert!(!channels.orders.try_recv().unwrap().begin(), "adopting a view cancels the order");
        assert_eq!(registers[0].observe(&newer), Observation::Adopted);
    }

    #[test]
    fn each_order_has_one_outcome() {
        let (mut registers, mut channels) = FencedRegister::for_groups(1);
        let mut register = registers.remove(0);
        for outcome in [false, true] {
            assert_eq!(register.assure(SOON), Assurance::Pending);
            assert_eq!(register.assure(SOON), Assurance::Pending);
            assert!(channels.orders.try_recv().unwrap().begin());
            assert!(!register.call_off(), "it is too late");
            assert!(channels.orders.try_recv().is_err() && !register.refresh());
            channels.outcomes[0].try_send(outcome).unwrap();
            assert!(register.refresh());
            let expected = if outcome { Assurance::Given } else { Assurance::Failed };
            assert_eq!(register.assure(SOON), expected);
        }
    }
}
