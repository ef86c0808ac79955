//! The bounded queue between a poll loop and the thread that performs its handshake steps.
//!
//! The poll loop never waits for that thread, which has a lower priority. Both rings are wait-free, and every request
//! and result returns to the thread that allocated it, because freeing it takes the lock of that thread's heap.

use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::Duration;

use engine::tls::{HandshakeRequest, HandshakeResult};
use rtrb::{Consumer, Producer, RingBuffer};

use crate::{Handshaker, RefusedCertificate};

/// The maximum number of steps in flight. Further steps wait in their shards, which order and shed them.
pub const MAX_STEPS_IN_FLIGHT: usize = 16;
/// The interval at which an idle runner checks whether its queue has been dropped.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum Message {
    Perform(HandshakeRequest),
    Free(HandshakeResult),
}

/// A step that has been performed.
#[derive(Debug)]
pub struct Completed {
    pub request: HandshakeRequest,
    pub result: HandshakeResult,
}

/// The poll loop's end of the queue. Each step has a tag, which identifies it to the caller.
#[derive(Debug)]
pub struct StepQueue<T> {
    /// The steps in flight, oldest first.
    steps: Vec<(T, Option<Completed>)>,
    messages: Producer<Message>,
    completed: Consumer<Completed>,
    thread: Arc<OnceLock<Thread>>,
    needs_wakeup: bool,
}

/// The end of the queue that performs the steps, in order.
#[derive(Debug)]
pub struct StepRunner {
    handshaker: Handshaker,
    messages: Consumer<Message>,
    completed: Producer<Completed>,
    thread: Arc<OnceLock<Thread>>,
}

impl<T: PartialEq> StepQueue<T> {
    #[must_use]
    pub fn new(handshaker: Handshaker) -> (StepQueue<T>, StepRunner) {
        // The ring holds the requests in flight, and the results of steps that were in flight before them.
        let (messages, inbox) = RingBuffer::new(2 * MAX_STEPS_IN_FLIGHT);
        let (outbox, completed) = RingBuffer::new(MAX_STEPS_IN_FLIGHT);
        let (steps, thread) = (Vec::with_capacity(MAX_STEPS_IN_FLIGHT), Arc::default());
        let runner = StepRunner {
            handshaker,
            messages: inbox,
            completed: outbox,
            thread: Arc::clone(&thread),
        };
        (StepQueue { steps, messages, completed, thread, needs_wakeup: false }, runner)
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.steps.len() == MAX_STEPS_IN_FLIGHT
    }

    #[must_use]
    pub fn contains(&self, tag: &T) -> bool {
        self.steps.iter().any(|(own, _)| own == tag)
    }

    /// Queues a step. Returns false if the queue is full.
    pub fn submit(&mut self, tag: T, request: HandshakeRequest) -> bool {
        let is_queued = !self.is_full() && self.messages.push(Message::Perform(request)).is_ok();
        if is_queued {
            self.steps.push((tag, None));
            self.needs_wakeup = true;
        }
        is_queued
    }

    /// Passes each completed step to `finish`. A step stays in flight, and is offered again, until that returns true.
    pub fn collect(&mut self, mut finish: impl FnMut(&T, &Completed) -> bool) {
        for (_, step) in self.steps.iter_mut().filter(|(_, step)| step.is_none()) {
            let Ok(completed) = self.completed.pop() else { break };
            *step = Some(completed);
        }
        self.steps.retain_mut(|(tag, step)| {
            let Some(finished) = step.take_if(|completed| finish(tag, completed)) else {
                return true;
            };
            self.needs_wakeup |= self.messages.push(Message::Free(finished.result)).is_ok();
            false
        });
    }

    /// Wakes the runner's thread if it has new messages.
    pub fn flush(&mut self) {
        if self.needs_wakeup
            && let Some(thread) = self.thread.get()
        {
            self.needs_wakeup = false;
            thread.unpark();
        }
    }
}

impl StepRunner {
    /// Returns whether a step is waiting.
    pub fn has_step(&mut self) -> bool {
        while let Ok(message) = self.messages.peek() {
            if matches!(message, Message::Perform(_)) {
                return true;
            }
            if let Ok(Message::Free(result)) = self.messages.pop() {
                drop(result);
            }
        }
        false
    }

    /// Performs the oldest step. Returns false if there is none.
    pub fn run_once(&mut self) -> bool {
        self.run_reporting(|_, _| {})
    }

    fn run_reporting(
        &mut self,
        mut report: impl FnMut(&HandshakeRequest, RefusedCertificate),
    ) -> bool {
        let message = self.has_step().then(|| self.messages.pop());
        let Some(Ok(Message::Perform(request))) = message else { return false };
        let result = self.handshaker.step(&request);
        self.handshaker.refused.take().into_iter().for_each(|refused| report(&request, refused));
        self.completed
            .push(Completed { request, result })
            .expect("the ring can hold all steps in flight");
        true
    }

    /// Performs steps on the calling thread until the queue is dropped. Calls `wake` after each step.
    pub fn run(
        mut self,
        wake: impl Fn(),
        mut report: impl FnMut(&HandshakeRequest, RefusedCertificate),
    ) {
        self.thread.get_or_init(thread::current);
        while !self.messages.is_abandoned() {
            if self.run_reporting(&mut report) {
                wake();
            } else {
                thread::park_timeout(EXIT_CHECK_INTERVAL);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(queue: &mut StepQueue<usize>, tag: usize) -> bool {
        queue.submit(tag, HandshakeRequest::detached(&tag.to_string()))
    }

    /// Finishes the completed steps for which `accepts` is true, and returns their tags.
    fn finish(queue: &mut StepQueue<usize>, accepts: impl Fn(usize) -> bool) -> Vec<usize> {
        let mut tags = Vec::new();
        queue.collect(|&tag, completed| {
            assert_eq!(completed.request.service, tag.to_string());
            tags.extend(accepts(tag).then_some(tag));
            accepts(tag)
        });
        tags
    }

    #[test]
    fn queue_is_bounded_and_never_performs_a_step_itself() {
        let (mut queue, mut runner) = StepQueue::new(Handshaker::new(Arc::default()));
        for _ in 0..3 {
            assert_eq!(
                (0..100).filter(|&tag| submit(&mut queue, tag)).count(),
                MAX_STEPS_IN_FLIGHT
            );
            assert!(finish(&mut queue, |_| true).is_empty());
            while runner.run_once() {}
            assert!(queue.is_full());
            assert_eq!(finish(&mut queue, |_| true).len(), MAX_STEPS_IN_FLIGHT);
        }
    }

    #[test]
    fn result_that_has_to_wait_does_not_block_later_ones() {
        let (mut queue, mut runner) = StepQueue::new(Handshaker::new(Arc::default()));
        assert!(
            (0..3).all(|tag| submit(&mut queue, tag)) && runner.run_once() && runner.run_once()
        );
        assert_eq!(finish(&mut queue, |tag| tag != 0), [1]);
        assert!(queue.contains(&0) && !queue.contains(&1) && runner.run_once());
        assert_eq!(finish(&mut queue, |_| true), [0, 2]);
    }
}
