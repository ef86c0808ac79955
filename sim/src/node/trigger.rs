//! Stops a node at a chosen place within its loop.
//!
//! A loop reaches the world only through its cards and its clock. To kill a node between two such calls, the fuse makes
//! the later ones do nothing. The rest of the loop still runs, so the product needs no hook.

use std::cell::Cell;
use std::fmt;

/// A call of the loop to the world outside: between any two of them a node can die or fall asleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// Looks at the clock.
    Clock,
    /// Receives from the link: heartbeats, log, confirmations.
    ReceiveLink,
    /// Receives from the service LAN.
    ReceiveLan,
    /// Asks its control plane, between what it has heard and what it does.
    ControlPlane,
    /// Asks for a frame: a step or the log has something to send.
    AllocateLan,
    /// The same for the link.
    AllocateLink,
    /// Ships the log, or confirms it.
    TransmitLink,
    /// Sends what was released.
    TransmitLan,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Point::Clock => "clock",
            Point::ReceiveLink => "receive, link",
            Point::ReceiveLan => "receive, LAN",
            Point::ControlPlane => "consult",
            Point::AllocateLan => "allocate, LAN",
            Point::AllocateLink => "allocate, link",
            Point::TransmitLink => "transmit, link",
            Point::TransmitLan => "transmit, LAN",
        })
    }
}

impl Point {
    /// All kinds.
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

/// What happens when the fuse has burnt down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// The node is dead.
    Crash,
    /// It stands still for so long.
    Freeze(u64),
}

#[derive(Clone, Copy, Debug)]
struct Armed {
    /// Only these calls count, if one kind is named.
    target: Option<Point>,
    calls: u64,
    halt: Halt,
    /// Chooses how much of a burst a card has taken.
    part: u64,
}

/// A node's fuse, which its cards and its clock share.
#[derive(Debug, Default)]
pub struct Trigger {
    armed: Cell<Option<Armed>>,
    is_paused: Cell<bool>,
    dead: Cell<bool>,
    stalled_ns: Cell<u64>,
    fired_at: Cell<Option<Point>>,
}

impl Trigger {
    /// Lights the fuse: the call after `calls` others is the last one before `halt`. With an `target`
    /// only calls of that kind count.
    pub fn arm(&self, target: Option<Point>, calls: u64, halt: Halt, part: u64) {
        self.armed.set(Some(Armed { target, calls, halt, part }));
    }

    /// What is about to happen, if anything.
    #[must_use]
    pub fn pending(&self) -> Option<Halt> {
        self.armed.get().map(|armed| armed.halt)
    }

    /// Pauses or resumes the count of calls.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.set(is_paused);
    }

    /// Whether the node is dead.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.dead.get()
    }

    /// How long the node has stood still within this loop.
    #[must_use]
    pub fn stalled_ns(&self) -> u64 {
        self.stalled_ns.get()
    }

    /// A new loop begins; the last one was so late.
    pub fn start_iteration(&self) {
        self.stalled_ns.set(0);
    }

    /// Where the fuse burnt down since this was last asked.
    pub fn fired_at(&self) -> Option<Point> {
        self.fired_at.take()
    }

    /// A call of the loop, of which nothing can be done in part.
    pub fn count_call(&self, point: Point) {
        self.count_burst(point, 0);
    }

    /// A call of the loop for `frames` frames. Tells how many of these still count.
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
