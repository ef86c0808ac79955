//! The faults of a seeded world, and their repair.

use contract::{Link, Path, Role};
use controlplane::RoleCommand;

use super::fence::PowerOff;
use super::{A, ALL, B, LAN, LINKS, NONE, World};

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Crash(usize),
    /// Pauses the node for the given number of microseconds.
    Pause(usize, u64),
    /// Pauses only the poll loop, while the node's voter keeps running.
    PauseLoop(usize, u64),
    /// Advances the node's clock by the given number of microseconds, as after a machine suspend.
    ClockJump(usize, u64),
    LinkDown {
        a_to_b: bool,
        b_to_a: bool,
    },
    LanDown {
        a_to_b: bool,
        b_to_a: bool,
    },
    /// Restores both paths.
    Heal,
    /// Makes the backup's state diverge from the primary's.
    Diverge(usize),
    /// Gives an operator's command to the node, which may reject it.
    Command(usize, RoleCommand),
}

impl World {
    pub fn inject(&mut self, fault: Fault) {
        self.note(format!("{fault:?}"));
        match fault {
            Fault::Crash(side) => self.crash(side),
            Fault::Pause(side, for_us) => {
                self.pause_loop(side, for_us);
                if let Some(store) = &mut self.store {
                    store.pause(side, self.now_us + for_us);
                }
            }
            Fault::PauseLoop(side, for_us) => self.pause_loop(side, for_us),
            Fault::ClockJump(side, by_us) => {
                if let Some(process) = &mut self.processes[side] {
                    process.clock.jump(by_us);
                }
            }
            Fault::LinkDown { a_to_b, b_to_a } => {
                for (side, is_down) in [(A, a_to_b), (B, b_to_a)] {
                    self.cut[side] = paths(is_down, self.cut[side].contains(&Path::Lan));
                }
            }
            Fault::LanDown { a_to_b, b_to_a } => {
                for (side, is_down) in [(A, a_to_b), (B, b_to_a)] {
                    self.cut[side] =
                        paths(self.cut[side].contains(&Path::Link(Link::First)), is_down);
                }
            }
            Fault::Heal => self.cut.fill(NONE),
            Fault::Diverge(side) => {
                if let Some(process) = &mut self.processes[side] {
                    process.workers.diverged = true;
                }
            }
            Fault::Command(side, command) => {
                let process = self.processes[side].as_ref();
                if process.is_some_and(|process| !process.is_paused(self.now_us)) {
                    let response = self.command(side, &command);
                    self.note(format!("node {side}: {response:?}"));
                }
            }
        }
    }

    /// Repairs all paths and the register, and restarts all stopped nodes.
    pub fn recover(&mut self) {
        self.inject(Fault::Heal);
        self.recover_register();
        for side in [A, B] {
            if !self.is_running(side) {
                self.boot(side);
            }
        }
    }

    /// Makes the external register available again.
    pub fn recover_register(&mut self) {
        if let Some(store) = &mut self.store {
            store.recover();
        }
    }

    /// Carries out the power-offs that are due, and runs the fence threads.
    pub(super) fn step_fences(&mut self) {
        while let Some(PowerOff { target, holder, .. }) =
            self.fence_threads.next_power_off(self.now_us)
        {
            self.note(format!("node {target} was powered off"));
            self.checker.tally.power_offs += 1;
            // A node that holds the state must keep it when it powers off its peer.
            if self.all_workers().iter().flatten().any(|node| Some(node.incarnation) == holder) {
                self.stop(target);
            } else {
                self.crash(target);
            }
        }

        for side in [A, B] {
            let holder = self.all_workers()[side].filter(|node| node.is_holder());
            let holder = holder.map(|node| node.incarnation);
            if let Some(channels) = &mut self.fences[side] {
                self.fence_threads.step(self.now_us, side, channels, holder);
            }
        }
    }

    /// Runs the voters or etcd. A node dies with its voter.
    pub(super) fn step_store(&mut self) {
        let Some(store) = &mut self.store else { return };
        store.step(self.now_us);

        let died = [A, B].map(|side| !store.is_running(side));
        for side in [A, B] {
            if self.is_running(side) && died[side] {
                self.note(format!("node {side} crashed during a write"));
                self.crash(side);
            }
        }
    }

    fn pause_loop(&mut self, side: usize, for_us: u64) {
        if let Some(process) = &mut self.processes[side] {
            process.paused_until_us = self.now_us + for_us;
        }
    }

    fn crash(&mut self, side: usize) {
        if self.is_running(side) && self.role(side) != Role::Spare {
            self.checker.state_must_survive = false;
        }
        self.stop(side);
    }

    fn stop(&mut self, side: usize) {
        self.members[side] = None;
        self.processes[side] = None;
        self.fences[side] = None;
        self.fence_threads.crash(side);
        if let Some(store) = &mut self.store {
            store.crash(side);
        }
    }
}

fn paths(has_links: bool, has_lan: bool) -> &'static [Path] {
    match (has_links, has_lan) {
        (false, false) => NONE,
        (true, false) => LINKS,
        (false, true) => LAN,
        (true, true) => ALL,
    }
}
