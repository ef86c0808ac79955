//! What a worker does between two iterations: it wakes the workers that it has given work, and waits for its own.
//! An idle worker may block, so any other thread that gives it work must wake it too.
//!
//! With the `sleep` strategy, a worker blocks until a frame, a wake-up or a deadline. It also runs several times per
//! detection timeout, which proves to the other workers that it is alive, and drives the periodic work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use std::{hint, thread};

use super::{LoopOutcome, Worker};
use crate::clock::Clock;
use crate::control_plane::ControlPlane;
use crate::idle::spin::Spin;
use crate::idle::waker::Waker;
use crate::idle::{IdleAction, Idler, sharing};
use crate::io::MAIN_WORKER;
use crate::io::port::Port;
use crate::nic::Nic;
use crate::replica::Replica;

/// Even past a deadline, an idle loop sleeps rather than yields: on a busy core, Linux's fair scheduler delays a yielding
/// thread by tens of milliseconds, but runs a waking thread immediately.
const MIN_WAIT_US: u64 = 1;
const MAX_WAIT_US: u64 = 20_000;
/// The limit while frames are flooded to a backup, whose arrival times are uncertain by the length of a wait.
const MAX_BUFFERING_WAIT_US: u64 = 1_000;
/// The polling interval while the LAN port accepts no frames.
const STUCK_POLL_US: u64 = 1_000;
/// A wait counts toward a stall, so it is limited to this fraction of the detection timeout.
const WAITS_PER_TIMEOUT: u64 = 5;

/// How long a worker may block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    pub timeout_us: u64,
    /// Whether a frame from the LAN ends the wait. Frames from the links and wake-ups always do.
    pub watches_lan: bool,
}

impl<N: Nic, S: ControlPlane> Worker<N, S> {
    #[must_use]
    pub fn waker(&self) -> &Waker {
        &self.wakers[usize::from(self.io.index)]
    }

    /// Starts watching the use of `core` if this worker's batching depends on it. Call this on the worker's thread.
    pub(crate) fn watch_core(&self, core: usize) -> std::io::Result<()> {
        match self.blocks && self.io.node.idle.coalesce_us > 0 {
            true => sharing::watch(core, &self.moderation.is_core_shared),
            false => Ok(()),
        }
    }

    pub(crate) fn run<C: Clock>(&mut self, clock: &mut C, stop: &AtomicBool) {
        let mut idler = Idler::new(self.io.node.idle);
        let mut spin = Spin::default();
        while !stop.load(Ordering::Relaxed) {
            let outcome = self.run_once(clock);
            if outcome.busy {
                spin.on_work();
            }
            match idler.decide(outcome.load(), outcome.ended_us, outcome.deadline_us) {
                IdleAction::Spin => hint::spin_loop(),
                IdleAction::Yield => thread::yield_now(),
                IdleAction::Wait(time) => {
                    let start = Instant::now();
                    while start.elapsed() < time {
                        hint::spin_loop();
                    }
                }
                IdleAction::Sleep(time) => thread::sleep(time),
                IdleAction::Block => self.block(&outcome, &mut spin),
            }
        }
    }

    fn block(&mut self, outcome: &LoopOutcome, spin: &mut Spin) {
        if self.lan_pause_us(outcome.ended_us) == 0 && spin.continues(outcome.ended_us) {
            return;
        }
        let Wait { timeout_us, watches_lan } = self.plan_wait(outcome);
        let poll_us = match self.any(Replica::awaits_confirmation) {
            true => MIN_WAIT_US,
            false => self.io.node.idle.sleep_us.into(),
        };
        let ports = &mut self.io.ports;
        let ports = ports.links.iter_mut().chain(watches_lan.then_some(&mut ports.lan));
        let nics = ports.flat_map(Port::nics);
        self.wakers[usize::from(self.io.index)].wait(nics, timeout_us, poll_us);
    }

    /// Decides how to wait after an idle iteration. The next iteration does not mistake that time for a clock jump.
    pub fn plan_wait(&mut self, outcome: &LoopOutcome) -> Wait {
        let node = &self.io.node;
        let mut timeout_us = MAX_WAIT_US.min(node.detection_timeout_us / WAITS_PER_TIMEOUT);
        let marks = self.groups.iter().filter_map(|it| it.replica.staleness_deadline_us(&self.io));
        for deadline_us in marks.chain(outcome.deadline_us) {
            timeout_us = timeout_us.min(deadline_us.saturating_sub(outcome.ended_us));
        }
        if self.any(Replica::needs_polling) {
            let is_stuck = self.io.ports.lan.is_stuck();
            timeout_us =
                timeout_us.min(if is_stuck { STUCK_POLL_US } else { node.idle.sleep_us.into() });
        }
        if self.any(|replica| !replica.flood.buffer.is_empty()) {
            timeout_us = timeout_us.min(MAX_BUFFERING_WAIT_US);
        }
        let mut watches_lan = !self.any(|replica| !replica.can_accept_burst());
        let delay_us = match self.io.ports.lan.is_stuck() {
            true => STUCK_POLL_US,
            false => self.lan_pause_us(outcome.ended_us),
        };
        if delay_us > 0 {
            (timeout_us, watches_lan) = (timeout_us.min(delay_us), false);
        }
        self.planned_wait_us = timeout_us.max(MIN_WAIT_US);
        Wait { timeout_us: self.planned_wait_us, watches_lan }
    }

    /// Returns the remaining time for which the LAN port is not polled, so that a batch can form.
    pub(super) fn lan_pause_us(&self, now_us: u64) -> u64 {
        match self.moderation.pause_us(now_us) {
            1.. if self.any(|replica| replica.stepper.log.awaits_tap()) => 0,
            pause_us => pause_us,
        }
    }

    /// Wakes the workers for which this iteration has left a handoff, a directive, a report or a change in a ledger.
    pub(super) fn wake_others(&mut self) {
        self.io.rings.take_recipients(|worker| self.wakers[worker].wake());
        for group in &mut self.groups {
            let replica = &mut group.replica;
            let (has_directive, has_report) = replica.mailbox.take_news();
            if has_directive | replica.take_ledger_change() {
                let others = (0..self.io.workers).filter(|worker| *worker != self.io.index);
                others.for_each(|worker| self.wakers[usize::from(worker)].wake());
            }
            if has_report {
                self.wakers[usize::from(MAIN_WORKER)].wake();
            }
        }
    }
}
