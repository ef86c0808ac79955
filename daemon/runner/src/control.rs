//! Runs the control plane on the main worker's thread.

use std::sync::Arc;

use contract::decisions::{Observation, Orders};
use contract::{Directive, LinkSecrets, MAX_GROUPS, Path, PeerIndex, Report};
use controlplane::decisions::Write;
use controlplane::{Action, AnyRegister, CommandId, Event, Node};
use crossbeam::channel::{Receiver, Sender, bounded};
use engine::{addr::Addr, wire::ethernet::Mac};
use handshake::Acceptor;
use worker::ControlPlane;

use crate::HostPlane;

/// Capacity of the event queue to the logging thread. When it is full, the node buffers events itself.
const EVENTS: usize = 256;
const REQUESTS: usize = 64;

/// An event with its group and the node's time in microseconds.
pub type Stamped = (u8, u64, Event);

/// A [`Node`] and its channels to other threads. The poll loop calls it to determine the node's role, so none of its
/// methods block.
#[derive(Debug)]
pub struct Control {
    pub node: Node<AnyRegister>,
    host: Option<HostPlane>,
    events: Sender<Stamped>,
    requests: Receiver<Request>,
    commands: Sender<PeerCommand>,
    actions: Sender<Action>,
    /// For each group, the reply channel of this node's pending command.
    outcomes: [Option<Sender<bool>>; MAX_GROUPS],
    writes: Sender<Write>,
    client_trust: Sender<Vec<u8>>,
    acceptor: Arc<Acceptor>,
    /// A copy of the acceptor's flag. The handshake threads read that, so it is written only if it changes.
    refuses_clients: bool,
}

/// An operator command that was forwarded by another node.
#[derive(Debug)]
pub struct PeerCommand {
    pub group: usize,
    pub id: CommandId,
    pub text: Vec<u8>,
}

/// Work for the control plane from another thread. It gets the current time in microseconds, and must not block.
pub type Request = Box<dyn FnOnce(&mut Control, u64) + Send>;

/// The channel endpoints through which other threads communicate with the [`Control`].
#[derive(Debug)]
pub struct Channels {
    pub events: Receiver<Stamped>,
    pub requests: Sender<Request>,
    pub commands: Receiver<PeerCommand>,
    pub actions: Receiver<Action>,
    pub writes: Receiver<Write>,
    /// The peers' client CAs and revocation lists.
    pub client_trust: Receiver<Vec<u8>>,
}

impl Control {
    pub fn new(
        node: Node<AnyRegister>,
        host: Option<HostPlane>,
        acceptor: Arc<Acceptor>,
    ) -> (Self, Channels) {
        let (events, their_events) = bounded(EVENTS * node.groups());
        let (their_requests, requests) = bounded(REQUESTS);
        let (commands, their_commands) = bounded(REQUESTS);
        let (actions, their_actions) = bounded(1);
        let (writes, their_writes) = bounded(node.groups());
        let (client_trust, their_client_trust) = bounded(1);

        let outcomes = Default::default();
        let control = Control {
            node,
            host,
            events,
            requests,
            commands,
            actions,
            outcomes,
            writes,
            client_trust,
            acceptor,
            refuses_clients: false,
        };
        let channels = Channels {
            events: their_events,
            requests: their_requests,
            commands: their_commands,
            actions: their_actions,
            writes: their_writes,
            client_trust: their_client_trust,
        };
        (control, channels)
    }

    pub fn note_host_status(&mut self, now_us: u64, status: host::Status) {
        self.host
            .iter_mut()
            .for_each(|host| host.lease.note_status(now_us, status, &mut self.node));
    }

    pub fn set_host_peers(&mut self, peers: host::Peers) {
        self.host.iter_mut().for_each(|host| host.lease.set_peers(peers));
    }

    /// Forwards a command to a group's primary, one at a time. `reply` receives whether it was executed.
    pub fn send_command(&mut self, now_us: u64, group: usize, text: Vec<u8>, reply: Sender<bool>) {
        match self.node.send_command(now_us, group, text) {
            true => self.outcomes[group] = Some(reply),
            false => drop(reply.try_send(false)),
        }
    }

    /// Passes the node's output to the other threads. They outlive the poll loop, except for a caller that has given up.
    fn deliver(&mut self, group: usize) {
        if let Some(waiting) = &self.outcomes[group]
            && let Some(done) = self.node.take_command_outcome(group)
        {
            let _gone = waiting.try_send(done);
            self.outcomes[group] = None;
        }
        if let Some((id, text)) = self.node.take_command(group)
            && self.commands.try_send(PeerCommand { group, id, text }).is_err()
        {
            self.node.finish_command(group, id, false);
        }
        if self.node.has_action()
            && !self.actions.is_full()
            && let Some(action) = self.node.take_action()
        {
            let _ended = self.actions.try_send(action);
        }
        if self.refuses_clients != self.node.refuses_clients() {
            self.refuses_clients = !self.refuses_clients;
            self.acceptor.refuse_clients(self.refuses_clients);
        }
        if !self.writes.is_full()
            && let Some(write) = self.node.take_write(group)
        {
            let _ended = self.writes.try_send(write);
        }
        if !self.client_trust.is_full()
            && let Some(document) = self.node.take_client_trust()
        {
            let _ended = self.client_trust.try_send(document);
        }
        while !self.events.is_full()
            && let Some((at_us, event)) = self.node.next_event(group)
        {
            let _ended = self.events.try_send((group as u8, at_us, event));
        }
    }
}

impl ControlPlane for Control {
    fn receive(&mut self, now_us: u64, group: usize, path: Path, datagram: &[u8]) {
        // The node counts rejected datagrams, so no further handling is needed.
        let _refused = self.node.receive(now_us, group, path, datagram);
    }

    fn poll(
        &mut self,
        now_us: u64,
        group: usize,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        if group == 0 {
            while let Ok(request) = self.requests.try_recv() {
                request(self, now_us);
            }
        }
        let directive = match &mut self.host {
            Some(host) => host.poll(now_us, &mut self.node, report, emit),
            None => self.node.poll(now_us, group, report, emit),
        };
        self.deliver(group);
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

    fn take_conflict(&mut self) -> Option<(Addr, Mac)> {
        self.host.as_mut()?.lease.take_conflict().map(|(vip, mac)| (vip.into(), Mac(mac)))
    }

    fn next_deadline_us(&self) -> Option<u64> {
        Some(self.node.next_deadline_us())
    }
}
