//! The fence of a pair: a model of each node's fence thread (`daemon/src/run/fence.rs`), and the power switches.

use contract::Incarnation;
use controlplane::register::FencedRegister;
use controlplane::{AnyRegister, FenceChannels, FenceRequest};

use crate::plan::{FencePlan, NODES};
use crate::time::{MS, S};

/// How long a node waits after its start before it fences a peer that it has never seen.
const BOOT_NS: u64 = 2 * S;
/// How long the outcome of a command also applies to other groups.
const SHARED_NS: u64 = 250 * MS;

/// An action of the fence that affects the world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceEvent {
    /// A node has requested that its peer be powered off.
    Requested {
        by: usize,
    },
    PowerOff {
        node: usize,
    },
    PowerOn {
        node: usize,
    },
}

#[derive(Debug)]
enum Step {
    /// The fence command starts at this time, unless the request is canceled.
    Waiting(FenceRequest, u64),
    /// The fence command ends at this time, with this outcome.
    Running(FenceRequest, u64, bool),
}

/// The fence thread of one incarnation.
#[derive(Debug)]
struct Thread {
    channels: FenceChannels,
    started_ns: u64,
    frozen_until_ns: u64,
    step: Option<Step>,
    /// The number of requests that were waiting in the channel after the last poll.
    queued: usize,
    /// The incarnation that was last powered off, and when.
    fenced: Option<(Option<Incarnation>, u64)>,
}

/// The fence threads of both nodes, and their power switches.
#[derive(Debug)]
pub struct Fence {
    plan: FencePlan,
    groups: u8,
    threads: [Option<Thread>; NODES],
    /// Scheduled power switch events. A command takes effect even if its sender has crashed in the meantime.
    switches: Vec<(u64, FenceEvent)>,
    fails_until_ns: u64,
}

impl Fence {
    pub fn new(plan: FencePlan, groups: usize) -> Fence {
        let (threads, switches) = (Default::default(), Vec::new());
        Fence { plan, groups: groups as u8, threads, switches, fails_until_ns: 0 }
    }

    pub fn start(&mut self, now_ns: u64, node: usize) -> Vec<AnyRegister> {
        let (registers, channels) = FencedRegister::for_groups(self.groups);
        self.threads[node] = Some(Thread {
            channels,
            started_ns: now_ns,
            frozen_until_ns: 0,
            step: None,
            queued: 0,
            fenced: None,
        });
        registers.into_iter().map(AnyRegister::Fenced).collect()
    }

    pub fn stop(&mut self, node: usize) {
        self.threads[node] = None;
    }

    pub fn freeze(&mut self, node: usize, until_ns: u64) {
        self.threads[node].iter_mut().for_each(|thread| thread.frozen_until_ns = until_ns);
    }

    /// Makes all fence commands that start before `until_ns` fail.
    pub fn fail_until(&mut self, until_ns: u64) {
        self.fails_until_ns = until_ns;
    }

    pub fn next_ns(&self) -> Option<u64> {
        let threads = self.threads.iter().flatten().filter_map(|thread| {
            let (Step::Waiting(_, at_ns) | Step::Running(_, at_ns, _)) = thread.step.as_ref()?;
            Some(thread.frozen_until_ns.max(*at_ns))
        });
        threads.chain(self.switches.iter().map(|(at_ns, _)| *at_ns)).min()
    }

    pub fn poll(&mut self, now_ns: u64) -> Vec<FenceEvent> {
        let due = self.switches.extract_if(.., |(at_ns, _)| *at_ns <= now_ns);
        let mut events: Vec<_> = due.map(|(_, event)| event).collect();
        events.extend((0..NODES).filter_map(|node| self.run_thread(now_ns, node)));
        events
    }

    fn run_thread(&mut self, now_ns: u64, node: usize) -> Option<FenceEvent> {
        let thread = self.threads[node].as_mut().filter(|it| it.frozen_until_ns <= now_ns)?;
        // A request is reported when it is made, because it can wait behind another group's for longer than its cause lasts.
        let has_new_request = thread.channels.requests.len() > thread.queued;

        thread.step = match thread.step.take() {
            None => thread.receive_request(now_ns, self.plan),
            Some(Step::Waiting(request, at_ns)) if at_ns <= now_ns || request.is_canceled() => {
                request.begin().then(|| {
                    let (succeeds, end_ns) =
                        (now_ns >= self.fails_until_ns, now_ns + self.plan.command_ns);
                    if succeeds {
                        let node = NODES - 1 - node;
                        self.switches.push((end_ns, FenceEvent::PowerOff { node }));
                        let on_ns = self.plan.off_ns.map(|off_ns| end_ns + off_ns);
                        self.switches
                            .extend(on_ns.map(|at_ns| (at_ns, FenceEvent::PowerOn { node })));
                    }
                    Step::Running(request, end_ns, succeeds)
                })
            }
            Some(Step::Running(request, at_ns, is_off)) if at_ns <= now_ns => {
                thread.fenced = is_off.then_some((request.priority.incarnation, at_ns));
                thread.report(&request, is_off);
                None
            }
            step => step,
        };

        thread.queued = thread.channels.requests.len();
        has_new_request.then_some(FenceEvent::Requested { by: node })
    }
}

impl Thread {
    /// Receives the next fence request. Returns the first step if it requires running the fence command.
    fn receive_request(&mut self, now_ns: u64, plan: FencePlan) -> Option<Step> {
        let request = self.channels.requests.try_recv().ok()?;
        let is_shared = |(incarnation, at_ns)| {
            incarnation == request.priority.incarnation && now_ns < at_ns + SHARED_NS
        };
        if request.is_canceled() || self.fenced.is_some_and(is_shared) {
            if request.begin() {
                self.report(&request, true);
            }
            return None;
        }
        let delay_ns = if request.priority.first { 0 } else { plan.delay_ns };
        let boot_ns =
            if request.priority.incarnation.is_none() { self.started_ns + BOOT_NS } else { 0 };
        Some(Step::Waiting(request, boot_ns.max(now_ns + delay_ns)))
    }

    fn report(&self, request: &FenceRequest, is_off: bool) {
        let outcomes = &self.channels.outcomes[usize::from(request.group)];
        outcomes.try_send(is_off).expect("a group should have only one pending fence request");
    }
}
