//! Shares a worker's queue of TLS handshake steps among its groups.

use handshake::{Handshaker, StepQueue, StepRunner};

use super::Group;
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::primary::handshakes::{Tag, rotation};

/// A worker's handshake state, shared by its groups.
pub(crate) struct Handshakes {
    queue: StepQueue<Tag>,
    /// The group that is the first to be asked for a handshake.
    next_group: usize,
}

impl Handshakes {
    pub fn new(handshaker: Handshaker) -> (Handshakes, StepRunner) {
        let (queue, runner) = StepQueue::new(handshaker);
        (Handshakes { queue, next_group: 0 }, runner)
    }

    /// Logs the results that have arrived, and queues further steps. Returns whether any work was done.
    #[inline(never)]
    pub fn run<N: Nic>(&mut self, groups: &mut [Group<N>], now_us: u64, io: &mut Io<N>) -> bool {
        let mut busy = false;
        for group in groups.iter_mut() {
            busy |= group.replica.finish_handshakes(&mut self.queue, now_us, io);
        }
        while !self.queue.is_full()
            && let Some(group) = rotation(self.next_group, groups.len()).find(|&group| {
                let replica = &mut groups[group].replica;
                replica.may_log_handshakes()
                    && replica.tls.submit(&replica.stepper, &mut self.queue)
            })
        {
            (self.next_group, busy) = (group + 1, true);
        }
        self.queue.flush();
        busy
    }
}
