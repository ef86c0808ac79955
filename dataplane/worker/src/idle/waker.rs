//! Blocks a worker until a frame arrives, another thread wakes it, or a timeout expires.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU8, Ordering::AcqRel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arrayvec::ArrayVec;
use contract::MAX_LINKS;
use crossbeam::channel::{SendTimeoutError, Sender, TrySendError};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use crate::networks::MAX_NETWORKS;
use crate::nic::Nic;

const RUNNING: u8 = 0;
const BLOCKED: u8 = 1;
const WOKEN: u8 = 2;
const MAX_PORTS: usize = MAX_LINKS + MAX_NETWORKS;

/// Wakes one worker. As with [`Thread::unpark`](std::thread::Thread::unpark), a wake-up of a running worker ends its next
/// wait, so none is lost. Only waking a blocked worker takes a system call.
#[derive(Clone, Debug, Default)]
pub struct Waker(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: AtomicU8,
    event: OnceLock<OwnedFd>,
}

impl Waker {
    /// Makes the worker run an iteration that sees everything the caller has written.
    pub fn wake(&self) {
        if self.0.state.swap(WOKEN, AcqRel) == BLOCKED
            && let Some(event) = self.0.event.get()
        {
            // This fails only if the counter is full, in which case the descriptor is already readable.
            let _full = rustix::io::write(event, &1_u64.to_ne_bytes());
        }
    }

    /// Consumes a pending wake-up, and returns whether there was one.
    pub fn take(&self) -> bool {
        self.0.state.swap(RUNNING, AcqRel) == WOKEN
    }

    /// Creates the descriptor. Without it, a wake-up cannot end a wait that has begun.
    pub(crate) fn open(&self) -> std::io::Result<()> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        self.0.event.get_or_init(|| event);
        Ok(())
    }

    /// Waits for a wake-up or a frame for up to `timeout_us`, or for up to `poll_us` if a NIC cannot signal frames.
    pub(crate) fn wait<'a, N: Nic + 'a>(
        &self,
        nics: impl Iterator<Item = &'a mut N>,
        mut timeout_us: u64,
        poll_us: u64,
    ) {
        if self.0.state.swap(BLOCKED, AcqRel) == WOKEN {
            self.take();
            return;
        }
        let mut nics: ArrayVec<_, MAX_PORTS> = nics.filter(|nic| nic.has_queues()).collect();
        let mut descriptors = ArrayVec::<PollFd<'_>, { MAX_PORTS + 1 }>::new();
        let mut owners = ArrayVec::<usize, MAX_PORTS>::new();
        for (index, nic) in nics.iter_mut().enumerate() {
            let Some(descriptor) = nic.arm() else {
                timeout_us = timeout_us.min(poll_us);
                continue;
            };
            descriptors.push(PollFd::from_borrowed_fd(descriptor, PollFlags::IN));
            owners.push(index);
        }
        descriptors.extend(self.0.event.get().map(|event| PollFd::new(event, PollFlags::IN)));
        let timeout = Timespec::try_from(Duration::from_micros(timeout_us)).unwrap_or_default();
        // A signal only ends the wait early.
        let _interrupted = poll(&mut descriptors, Some(&timeout));
        self.take();
        if let Some(event) = descriptors.get(owners.len()).filter(|it| !it.revents().is_empty()) {
            let _empty = rustix::io::read(event, &mut [0; 8]);
        }
        let mut failed = [false; MAX_PORTS];
        for (descriptor, index) in descriptors.into_iter().zip(owners) {
            failed[index] = !(descriptor.revents() - PollFlags::IN).is_empty();
        }
        nics.into_iter().zip(failed).for_each(|(nic, failed)| nic.disarm(failed));
    }
}

/// The sending end of a channel that a worker reads. Each message wakes the worker.
pub struct WakingSender<T> {
    sender: Sender<T>,
    waker: Waker,
}

impl<T> WakingSender<T> {
    #[must_use]
    pub fn new(sender: Sender<T>, waker: &Waker) -> WakingSender<T> {
        WakingSender { sender, waker: waker.clone() }
    }

    /// # Errors
    /// Fails if the channel is full or the worker has ended.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        self.sender.try_send(message).inspect(|()| self.waker.wake())
    }

    /// # Errors
    /// Fails if the channel stays full for `timeout`, or the worker has ended.
    pub fn send_timeout(&self, message: T, timeout: Duration) -> Result<(), SendTimeoutError<T>> {
        self.sender.send_timeout(message, timeout).inspect(|()| self.waker.wake())
    }
}

impl<T> std::fmt::Debug for WakingSender<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WakingSender").finish_non_exhaustive()
    }
}

impl<T> Clone for WakingSender<T> {
    fn clone(&self) -> WakingSender<T> {
        WakingSender::new(self.sender.clone(), &self.waker)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
    use std::time::Instant;

    use super::*;
    use crate::MemoryNic;

    const NEVER_US: u64 = 20_000_000;

    /// Returns how long the wait took, in microseconds.
    fn wait(waker: &Waker, nics: &mut [MemoryNic], timeout_us: u64) -> u64 {
        let start = Instant::now();
        waker.wait(nics.iter_mut(), timeout_us, 1);
        start.elapsed().as_micros() as u64
    }

    #[test]
    fn no_wake_up_between_two_threads_is_lost() {
        let (wakers, turn) = (&[Waker::default(), Waker::default()], &AtomicU32::new(0));
        wakers.iter().for_each(|waker| waker.open().unwrap());
        let play = |own: usize| {
            for next in (own as u32..20_000).step_by(2) {
                while turn.load(Relaxed) != next {
                    assert!(wait(&wakers[own], &mut [], NEVER_US) < NEVER_US, "turn {next}");
                }
                turn.store(next + 1, Relaxed);
                wakers[1 - own].wake();
            }
        };
        std::thread::scope(|scope| drop([0, 1].map(|own| scope.spawn(move || play(own)))));
        // A wake-up and its write to the descriptor can each end one wait early.
        assert!((0..3).any(|_| wait(&wakers[0], &mut [], 5_000) >= 5_000));
    }

    #[test]
    fn earlier_message_ends_the_wait() {
        let (waker, (sender, _receiver)) = (Waker::default(), crossbeam::channel::bounded(1));
        WakingSender::new(sender, &waker).try_send(()).unwrap();
        assert!(wait(&waker, &mut [], NEVER_US) < NEVER_US);
    }

    #[test]
    fn nic_without_a_descriptor_is_polled() {
        let (nic, _) = MemoryNic::new(Default::default(), 1500);
        assert!(wait(&Waker::default(), &mut [nic], NEVER_US) < NEVER_US);
    }
}
