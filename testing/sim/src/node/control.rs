//! Runs the control plane on the main worker, as in production.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use contract::decisions::{Observation, Orders};
use contract::{Directive, LinkSecrets, Path, PeerIndex, Report};
use controlplane::decisions::Write;
use controlplane::{Action, AnyRegister, Event, Node, View};
use crossbeam::channel::Receiver;
use host::LeaseClient;
use worker::ControlPlane;

use super::Process;
use super::agent::Agent;
use super::trigger::{Point, Trigger};

/// Work for the control plane from one of the daemon's other threads. It gets the node's time in microseconds.
type Request = Box<dyn FnOnce(&mut Node<AnyRegister>, u64)>;

/// The result of a request, once the node has executed it.
pub type Reply<T> = Rc<Cell<Option<T>>>;

/// The state of the control plane that is shared with the simulator.
#[derive(Default)]
pub struct Shared {
    pub groups: Vec<GroupView>,
    /// Each request waits until the workers have signaled its receipts.
    requests: RefCell<VecDeque<(Vec<Receiver<()>>, Request)>>,
    pub events: RefCell<Vec<Event>>,
    pub actions: RefCell<VecDeque<Action>>,
    pub writes: RefCell<VecDeque<Write>>,
    /// Whether probes of the gateway would fail.
    pub is_unplugged: Cell<bool>,
    /// Present in host mode.
    pub agent: Option<RefCell<Agent>>,
}

#[derive(Debug)]
pub struct GroupView {
    /// The most recent directive to the workers.
    pub directive: RefCell<Directive>,
    /// The node's copy of the register.
    pub register: RefCell<View>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.groups.fmt(f)
    }
}

impl Process {
    /// Queues a request for the next iteration, behind all earlier ones.
    pub fn request<T: 'static>(
        &self,
        request: impl FnOnce(&mut Node<AnyRegister>, u64) -> T + 'static,
    ) -> Reply<T> {
        self.request_after(Vec::new(), request)
    }

    pub(super) fn request_after<T: 'static>(
        &self,
        receipts: Vec<Receiver<()>>,
        request: impl FnOnce(&mut Node<AnyRegister>, u64) -> T + 'static,
    ) -> Reply<T> {
        let reply = Reply::default();
        let result = Rc::clone(&reply);
        let request = move |node: &mut _, now_us| result.set(Some(request(node, now_us)));
        self.control.requests.borrow_mut().push_back((receipts, Box::new(request)));
        reply
    }

    #[must_use]
    pub fn has_requests(&self) -> bool {
        !self.control.requests.borrow().is_empty()
    }

    #[must_use]
    pub fn has_actions(&self) -> bool {
        !self.control.actions.borrow().is_empty()
    }

    #[must_use]
    pub fn take_write(&self) -> Option<Write> {
        self.control.writes.borrow_mut().pop_front()
    }

    #[must_use]
    pub fn take_action(&self) -> Option<Action> {
        self.control.actions.borrow_mut().pop_front()
    }
}

/// A control plane that exposes its state to the simulator.
#[derive(Debug)]
pub struct Control {
    node: Node<AnyRegister>,
    lease: Option<LeaseClient>,
    shared: Rc<Shared>,
    trigger: Rc<Trigger>,
}

impl Control {
    /// Wraps `node`, and returns the simulator's view of it. In host mode, it needs an `agent`.
    #[must_use]
    pub fn new(
        node: Node<AnyRegister>,
        agent: Option<Agent>,
        trigger: Rc<Trigger>,
    ) -> (Control, Rc<Shared>) {
        let view = |group| GroupView {
            directive: node.directive(group).into(),
            register: RefCell::default(),
        };
        let lease =
            agent.as_ref().map(|agent| LeaseClient::new(Default::default(), agent.lease_us));
        let (groups, agent) = ((0..node.groups()).map(view).collect(), agent.map(RefCell::new));
        let shared = Rc::new(Shared { groups, agent, ..Shared::default() });
        (Control { node, lease, shared: Rc::clone(&shared), trigger }, shared)
    }
}

impl ControlPlane for Control {
    fn receive(&mut self, now_us: u64, group: usize, path: Path, datagram: &[u8]) {
        // The node counts rejected datagrams itself.
        let _refused = self.node.receive(now_us, group, path, datagram);
    }

    fn poll(
        &mut self,
        now_us: u64,
        group: usize,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        let Control { node, shared, trigger, .. } = self;
        trigger.count_call(Point::ControlPlane);
        let is_due = |(receipts, _): &mut (Vec<Receiver<()>>, _)| {
            group == 0 && !trigger.is_dead() && receipts.iter().all(Receiver::is_full)
        };
        while let Some((_, request)) = shared.requests.borrow_mut().pop_front_if(is_due) {
            request(node, now_us);
        }
        let directive = match self.lease.as_mut().zip(shared.agent.as_ref()) {
            None => node.poll(now_us, group, report, emit),
            Some((lease, agent)) => {
                let mut agent = agent.borrow_mut();
                while let Some(status) = agent.take_status(now_us, shared.is_unplugged.get()) {
                    lease.note_status(now_us, status, node);
                }
                let directive = lease.poll(now_us, node, report, emit);
                agent.observe(now_us, &node.directive(0), &directive);
                lease
                    .take_request(now_us)
                    .into_iter()
                    .for_each(|request| agent.send(now_us, request));
                directive
            }
        };
        if !trigger.is_dead() {
            shared
                .events
                .borrow_mut()
                .extend(std::iter::from_fn(|| Some(node.next_event(group)?.1)));
            shared.actions.borrow_mut().extend(std::iter::from_fn(|| node.take_action()));
            shared.writes.borrow_mut().extend(node.take_write(group));
            *shared.groups[group].directive.borrow_mut() = directive;
            shared.groups[group].register.borrow_mut().clone_from(node.view(group));
        }
        directive
    }

    fn observe(&mut self, group: usize, observation: Observation) {
        self.node.observe(group, observation);
    }

    fn take_orders(&mut self, group: usize) -> Option<Arc<Orders>> {
        self.node.take_orders(group)
    }

    fn forwards_until_us(&self) -> u64 {
        self.node.forwards_until_us()
    }

    fn link_secrets(&self, group: usize) -> &LinkSecrets {
        self.node.link_secrets(group)
    }

    fn next_deadline_us(&self) -> Option<u64> {
        let agent = self.shared.agent.as_ref().and_then(|agent| agent.borrow().next_us());
        Some(self.node.next_deadline_us().min(agent.unwrap_or(u64::MAX)))
    }
}
