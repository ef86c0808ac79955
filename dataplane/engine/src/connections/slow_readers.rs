//! Low priority for clients that read slowly.
//!
//! A window update causes many more packets, from both the client and the backend. If thousands of slow readers sent
//! theirs at once, those packets would overflow the NIC's receive queue, and every client would suffer the loss.
//! A slow reader still has unread data, so it can wait. Its window grows meanwhile, which also saves packets.
//!
//! The waiting readers form a queue, and a step without other work resumes one. The caller sets the pace.

use super::Connections;
use crate::tcp::State;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::time::Instant;

/// A client that keeps its window closed for less than this is only limited by its buffer.
const MIN_PAUSE_US: u64 = 100_000;

/// Returns whether a client's window has admitted no full segment for a while.
#[inline]
pub(crate) fn is_paused(tcb: &Tcb, now: Instant) -> bool {
    tcb.snd_wnd < tcb.mss.into()
        && matches!(tcb.state, State::Established | State::CloseWait)
        && !tcb.has(TcbFlags::ACTIVE | TcbFlags::SLOW_READER)
        && now.since_us(tcb.sent_at) >= MIN_PAUSE_US
}

impl Connections<'_> {
    /// Queues a relay's client that was [paused](is_paused), if the last segment has reopened its window.
    #[cold]
    pub fn queue_slow_reader(&mut self, id: u32) {
        let Some((tcb, _)) = self.slots.leg(id) else { return };
        let can_resume = tcb.snd_wnd >= tcb.mss.into() && tcb.unsent() > 0 && tcb.pipe() == 0;
        if can_resume {
            // The client has read data, so the idle timeout starts anew.
            tcb.progress_at = self.now;
            self.scheduler.push_slow_reader(id, tcb);
        }
    }

    /// Moves the reader that has waited longest to the run queue.
    #[cold]
    pub fn resume_slow_reader(&mut self) {
        let Some(id) = self.scheduler.pop_slow_reader() else { return };
        let Some(tcb) = self.slots.tcb_mut(id) else { return };

        tcb.clear(TcbFlags::SLOW_READER);
        tcb.deadlines.retransmit = match tcb.sent.count {
            0 => NEVER,
            _ => self.now.plus_us(tcb.rtt.rto_us(&self.config.tcp)),
        };
        self.scheduler.push(id, tcb);
    }
}
