//! A model of a binding register such as etcd. It decides one change at a time, and its messages are delayed.

use std::collections::BTreeMap;

use controlplane::register::{Change, QuorumChannels, QuorumRegister};
use controlplane::{AnyRegister, View};

use random::Random;

/// A message in flight.
#[derive(Debug)]
enum Message {
    Change(Change),
    View { node: usize, view: View },
}

/// The register of one group.
#[derive(Debug)]
pub struct Model {
    delay_ns: u64,
    random: Random,
    decided: View,
    /// For each node, the view stored on its disk and the channels to its process.
    nodes: Vec<(View, Option<QuorumChannels>)>,
    /// The time until which each node is cut off from the register.
    cut_until_ns: Vec<u64>,
    /// Keyed by arrival time and a counter.
    in_flight: BTreeMap<(u64, u64), Message>,
    sent: u64,
}

impl Model {
    pub fn new(delay_ns: u64, nodes: usize, random: Random) -> Model {
        Model {
            delay_ns,
            random,
            decided: View::default(),
            nodes: (0..nodes).map(|_| (View::default(), None)).collect(),
            cut_until_ns: vec![0; nodes],
            in_flight: BTreeMap::new(),
            sent: 0,
        }
    }

    /// Returns the register for a process that is starting on `node`.
    pub fn start(&mut self, now_ns: u64, node: usize) -> AnyRegister {
        let (disk, channels) = &mut self.nodes[node];
        let (register, new_channels) = QuorumRegister::new(disk.clone());
        *channels = Some(new_channels);
        self.notify(now_ns, node);
        AnyRegister::Quorum(register)
    }

    /// Returns the newest decided view.
    pub fn decided(&self) -> &View {
        &self.decided
    }

    pub fn cut_off(&mut self, node: usize, until_ns: u64) {
        self.cut_until_ns[node] = self.cut_until_ns[node].max(until_ns);
    }

    pub fn is_cut_off(&self, node: usize, now_ns: u64) -> bool {
        self.cut_until_ns[node] > now_ns
    }

    pub fn reconnect(&mut self) {
        self.cut_until_ns.fill(0);
    }

    /// Sends pending changes, and delivers the messages that have arrived by `now_ns`.
    pub fn poll(&mut self, now_ns: u64) {
        for node in 0..self.nodes.len() {
            let is_connected = self.cut_until_ns[node] <= now_ns;
            self.nodes[node].1.iter().for_each(|channels| {
                channels.set_health(controlplane::register::Health::of_external(is_connected))
            });
            while let Some(change) = self.nodes[node].1.as_mut().and_then(next_change) {
                self.send(now_ns, node, Message::Change(change));
            }
        }
        while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= now_ns)
        {
            match entry.remove() {
                Message::Change(change) => self.decide(now_ns, change),
                Message::View { node, view } => {
                    let (disk, channels) = &mut self.nodes[node];
                    let open = channels.as_ref().filter(|channels| !channels.views.is_closed());
                    if let Some(channels) = open.filter(|_| disk.epoch < view.epoch) {
                        *disk = view;
                        channels.views.send_replace(disk.clone());
                    }
                }
            }
        }
    }

    /// Returns the arrival time of the next message.
    pub fn next_ns(&self) -> Option<u64> {
        self.in_flight.first_key_value().map(|((at_ns, _), _)| *at_ns)
    }

    fn decide(&mut self, now_ns: u64, change: Change) {
        if change.expected == self.decided.epoch {
            self.decided = change.next;
        }
        // Notify all nodes, so that a node whose change failed also learns the current view.
        (0..self.nodes.len()).for_each(|node| self.notify(now_ns, node));
    }

    fn notify(&mut self, now_ns: u64, node: usize) {
        let view = self.decided.clone();
        self.send(now_ns, node, Message::View { node, view });
    }

    /// Sends a message between the register and `node`. A blocked message is delayed, since a real sender would retry.
    fn send(&mut self, now_ns: u64, node: usize, message: Message) {
        let from_ns = now_ns.max(self.cut_until_ns[node]);
        let at_ns = from_ns + self.random.between(self.delay_ns / 2, self.delay_ns * 2);
        self.sent += 1;
        self.in_flight.insert((at_ns, self.sent), message);
    }
}

fn next_change(channels: &mut QuorumChannels) -> Option<Change> {
    channels.changes.try_recv().ok()
}
