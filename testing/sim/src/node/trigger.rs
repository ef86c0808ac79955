//! Crashes or freezes a node at a chosen point in its poll loop.
//!
//! The poll loop interacts with the world only through its NICs and its clock. To kill a node between two such calls,
//! the trigger turns all later calls into no-ops. The rest of the iteration still runs, so the product needs no hook.

use std::cell::Cell;
use std::fmt;

/// An external call made by the poll loop. A node can crash or freeze between any two such calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// Reads the clock.
    Clock,
    /// Receives heartbeats, log and confirmations from the replication link.
    ReceiveLink,
    /// Receives from the service LAN.
    ReceiveLan,
    /// Polls the control plane, after receiving input and before acting on it.
    ControlPlane,
    /// Allocates a frame to send on the service LAN.
    AllocateLan,
    /// Allocates a frame to send on the replication link.
    AllocateLink,
    /// Sends log or confirmations.
    TransmitLink,
    /// Sends the packets that the gate has released.
    TransmitLan,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Point::Clock => "clock",
            Point::ReceiveLink => "receive, link",
            Point::ReceiveLan => "receive, LAN",
            Point::ControlPlane => "poll control plane",
            Point::AllocateLan => "allocate, LAN",
            Point::AllocateLink => "allocate, link",
            Point::TransmitLink => "transmit, link",
            Point::TransmitLan => "transmit, LAN",
        })
    }
}

impl Point {
    pub const ALL: [Point; 8] = [
        Point::Clock,
        Point::ReceiveLink,
        Point::ReceiveLan,
        Point::ControlPlane,
        Point::AllocateLan,
        Point::AllocateLink,
        Point::TransmitLink,
        Point::TransmitLan,
    ];
}

/// The way in which a node stops when its trigger fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// The process dies.
    Crash,
    /// The process stalls for this many nanoseconds.
    Freeze(u64),
}

#[derive(Clone, Copy, Debug)]
struct Armed {
    /// If set, only calls of this kind are counted.
    target: Option<Point>,
    calls: u64,
    halt: Halt,
    /// A random value that determines how much of the last burst the NIC sends.
    part: u64,
}

/// A node's fault trigger, shared by its NICs and its clock.
#[derive(Debug, Default)]
pub struct Trigger {
    armed: Cell<Option<Armed>>,
    is_paused: Cell<bool>,
    dead: Cell<bool>,
    stalled_ns: Cell<u64>,
    fired_at: Cell<Option<Point>>,
}

impl Trigger {
    /// Arms the trigger to cause `halt` after skipping `calls` calls. With a `target`, only calls of that kind count.
    pub fn arm(&self, target: Option<Point>, calls: u64, halt: Halt, part: u64) {
        self.armed.set(Some(Armed { target, calls, halt, part }));
    }

    /// Returns the halt that the trigger is armed with, if any.
    #[must_use]
    pub fn pending(&self) -> Option<Halt> {
        self.armed.get().map(|armed| armed.halt)
    }

    /// Pauses or resumes the countdown.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.set(is_paused);
    }

    /// Returns whether the node has crashed.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.dead.get()
    }

    /// Returns how long the node has been frozen during the current iteration.
    #[must_use]
    pub fn stalled_ns(&self) -> u64 {
        self.stalled_ns.get()
    }

    /// Resets the stall time at the start of an iteration.
    pub fn start_iteration(&self) {
        self.stalled_ns.set(0);
    }

    /// Returns the point at which the trigger fired, if it has fired since the last call.
    pub fn fired_at(&self) -> Option<Point> {
        self.fired_at.take()
    }

    /// Counts a call that cannot complete partially.
    pub fn count_call(&self, point: Point) {
        self.count_burst(point, 0);
    }

    /// Counts a call that handles `frames` frames. Returns the number of frames that are handled before a crash.
    pub fn count_burst(&self, point: Point, frames: usize) -> usize {
        if self.dead.get() {
            return 0;
        }
        let Some(armed) = self.armed.get() else { return frames };
        if self.is_paused.get() || armed.target.is_some_and(|target| target != point) {
            return frames;
        }
        if armed.calls > 0 {
            self.armed.set(Some(Armed { calls: armed.calls - 1, ..armed }));
            return frames;
        }
        self.armed.set(None);
        self.fired_at.set(Some(point));
        match armed.halt {
            Halt::Crash => {
                self.dead.set(true);
                (armed.part % (frames as u64 + 1)) as usize
            }
            Halt::Freeze(for_ns) => {
                self.stalled_ns.set(self.stalled_ns.get() + for_ns);
                frames
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fires_after_the_given_number_of_calls() {
        let trigger = Trigger::default();
        trigger.arm(None, 2, Halt::Crash, 3);
        assert_eq!(trigger.count_burst(Point::TransmitLan, 5), 5);
        trigger.count_call(Point::Clock);
        assert!(!trigger.is_dead());
        assert_eq!(trigger.count_burst(Point::TransmitLan, 5), 3);
        assert!(trigger.is_dead());
        assert_eq!(trigger.fired_at(), Some(Point::TransmitLan));
        assert_eq!(trigger.count_burst(Point::TransmitLan, 5), 0);
    }

    #[test]
    fn freeze_delays_later_calls() {
        let trigger = Trigger::default();
        trigger.arm(Some(Point::TransmitLink), 0, Halt::Freeze(70), 0);
        assert_eq!(trigger.count_burst(Point::TransmitLan, 4), 4);
        assert_eq!(trigger.stalled_ns(), 0);
        assert_eq!(trigger.count_burst(Point::TransmitLink, 4), 4);
        assert_eq!((trigger.stalled_ns(), trigger.is_dead()), (70, false));
        trigger.start_iteration();
        assert_eq!(trigger.stalled_ns(), 0);
    }
}
