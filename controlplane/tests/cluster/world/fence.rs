//! Simulates the fence commands of both nodes, which may be slow, fail, or race with each other.

use contract::Incarnation;
use controlplane::{FenceChannels, FenceRequest};

use super::peer_of;

/// The behavior of a node's next fence command.
#[derive(Debug, Clone, Copy)]
pub struct Behavior {
    /// How long the lower-ranked node waits before it starts the command.
    pub delay_us: u64,
    /// Time from the start of the command until the peer is powered off, or `None` if it never is.
    pub off_after_us: Option<u64>,
    /// Additional time until the command exits.
    pub exits_after_us: u64,
    /// Whether the command reports failure even if the peer is powered off.
    pub times_out: bool,
}

impl Behavior {
    pub const WORKING: Behavior = Behavior {
        delay_us: 40_000,
        off_after_us: Some(5_000),
        exits_after_us: 5_000,
        times_out: false,
    };
    pub const FAILING: Behavior = Behavior { off_after_us: None, ..Behavior::WORKING };
}

impl Default for Behavior {
    fn default() -> Behavior {
        Behavior::WORKING
    }
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    Waiting {
        request: FenceRequest,
        until_us: u64,
    },
    Running {
        until_us: u64,
        succeeds: bool,
    },
}

/// A power-off in progress. It takes effect even if the node that requested it has died.
pub struct PowerOff {
    pub target: usize,
    at_us: u64,
    /// The requesting incarnation, if it was primary or backup when the command started.
    pub holder: Option<Incarnation>,
}

#[derive(Default)]
pub struct FenceThreads {
    pub behavior: [Behavior; 2],
    stages: [Stage; 2],
    power_offs: Vec<PowerOff>,
}

impl FenceThreads {
    pub fn crash(&mut self, side: usize) {
        self.stages[side] = Stage::Idle;
    }

    /// Removes and returns a power-off that is due. Call this until it returns `None`, before [`Self::step`].
    pub fn next_power_off(&mut self, now_us: u64) -> Option<PowerOff> {
        let due = self.power_offs.iter().position(|off| off.at_us <= now_us)?;
        Some(self.power_offs.remove(due))
    }

    /// Simulates one step of a node's fence thread.
    pub fn step(
        &mut self,
        now_us: u64,
        side: usize,
        channels: &mut FenceChannels,
        holder: Option<Incarnation>,
    ) {
        let stage = &mut self.stages[side];
        let Behavior { delay_us, off_after_us, exits_after_us, times_out } = self.behavior[side];
        match stage {
            Stage::Idle => {
                let Ok(request) = channels.requests.try_recv() else { return };
                let until_us = now_us + if request.priority.first { 0 } else { delay_us };
                *stage = Stage::Waiting { request, until_us };
            }
            Stage::Waiting { request, until_us }
                if request.is_canceled() || *until_us <= now_us =>
            {
                if !request.begin() {
                    *stage = Stage::Idle;
                    return;
                }
                let off_at_us = off_after_us.map(|after_us| now_us + after_us);
                let off = |at_us| PowerOff { target: peer_of(side), at_us, holder };
                self.power_offs.extend(off_at_us.map(off));
                let until_us = off_at_us.unwrap_or(now_us) + exits_after_us;
                *stage = Stage::Running { until_us, succeeds: off_at_us.is_some() && !times_out };
            }
            Stage::Running { until_us, succeeds } if *until_us <= now_us => {
                channels.outcomes[0].try_send(*succeeds).unwrap();
                *stage = Stage::Idle;
            }
            Stage::Waiting { .. } | Stage::Running { .. } => {}
        }
    }
}
