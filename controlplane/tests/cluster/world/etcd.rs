//! A simulated etcd and each node's connection to it. Requests and responses can be delayed or lost, and etcd can stall
//! or go down, but it never loses a committed write.

use std::collections::BTreeMap;

use contract::Epoch;
use controlplane::register::Health;
use controlplane::{QuorumChannels, QuorumRegister, View};
use etcd::{Operation, Proposer, Reply};
use random::Random;

/// Interval at which a node polls etcd. A watch would be faster, and would exercise fewer interleavings.
const POLL_US: u64 = 50_000;
/// How long a node waits for a response.
const TIMEOUT_US: u64 = 40_000;
/// Delay before retrying a request that timed out.
const RETRY_DELAY_US: u64 = 10_000;

struct Client {
    incarnation: u64,
    proposer: Proposer,
    channels: QuorumChannels,
    /// The number and deadline of the outstanding request.
    outstanding: Option<(u64, u64)>,
    next_poll_us: u64,
    next_request_us: u64,
    paused_until_us: u64,
}

/// A request or its response in flight.
struct InFlight {
    number: u64,
    client: usize,
    incarnation: u64,
    request: Operation,
    response: Option<Reply>,
}

pub struct Etcd {
    random: Random,
    pub loss_percent: u64,
    /// Maximum delay of the occasional slow request or response.
    pub max_delay_us: u64,
    /// Whether etcd has been killed.
    pub is_down: bool,
    /// Whether each node's connection to etcd is cut.
    pub cut: [bool; 2],
    stalled_until_us: u64,
    value: Vec<u8>,
    decided: BTreeMap<Epoch, View>,
    clients: [Option<Client>; 2],
    wire: BTreeMap<(u64, u64), InFlight>,
    sent: u64,
    incarnations: u64,
}

impl Etcd {
    pub fn new(seed: u64) -> Etcd {
        let view = View::default();
        Etcd {
            random: Random(seed ^ 0x00e7_cd00),
            loss_percent: 0,
            max_delay_us: 60_000,
            is_down: false,
            cut: [false; 2],
            stalled_until_us: 0,
            value: view.to_json().into_bytes(),
            decided: [(view.epoch, view)].into(),
            clients: [None, None],
            wire: BTreeMap::new(),
            sent: 0,
            incarnations: 0,
        }
    }

    pub fn start_node(&mut self, index: usize) -> QuorumRegister {
        let (register, channels) = QuorumRegister::new(View::default());
        self.incarnations += 1;
        self.clients[index] = Some(Client {
            incarnation: self.incarnations,
            proposer: Proposer::new(Default::default()),
            channels,
            outstanding: None,
            next_poll_us: 0,
            next_request_us: 0,
            paused_until_us: 0,
        });
        register
    }

    /// Stops the node's client. Its requests remain in flight.
    pub fn crash(&mut self, index: usize) {
        self.clients[index] = None;
    }

    pub fn pause(&mut self, index: usize, until_us: u64) {
        if let Some(client) = &mut self.clients[index] {
            client.paused_until_us = until_us;
        }
    }

    /// Stalls etcd until `until_us`. Requests that arrive in the meantime are queued.
    pub fn stall(&mut self, until_us: u64) {
        self.stalled_until_us = until_us;
    }

    pub fn recover(&mut self) {
        (self.is_down, self.cut) = (false, [false; 2]);
    }

    pub fn is_running(&self, index: usize) -> bool {
        self.clients[index].is_some()
    }

    pub fn view(&self, epoch: Epoch) -> Option<&View> {
        self.decided.get(&epoch)
    }

    pub fn step(&mut self, now_us: u64) {
        while let Some(first) = self.wire.first_entry() {
            if first.key().0 > now_us {
                break;
            }
            let message = first.remove();
            self.arrive(now_us, message);
        }
        (0..2).for_each(|index| self.poll_once(now_us, index));
    }

    fn arrive(&mut self, now_us: u64, mut message: InFlight) {
        let Some(response) = message.response.take() else {
            if now_us < self.stalled_until_us {
                self.enqueue(self.stalled_until_us, message);
            } else if !self.is_down {
                message.response = Some(self.serve(&message.request));
                self.transmit(now_us, message);
            }
            return;
        };
        let expected = (message.number, message.incarnation);
        let client = self.clients[message.client].as_mut();
        let Some(client) = client.filter(|client| {
            client.outstanding.map(|(number, _)| (number, client.incarnation)) == Some(expected)
        }) else {
            return;
        };
        if client.paused_until_us > now_us {
            let resume_us = client.paused_until_us;
            message.response = Some(response);
            self.enqueue(resume_us, message);
            return;
        }
        client.outstanding = None;
        client.proposer.handle_reply(&message.request, response);
        assert!(client.proposer.error().is_none(), "{:?}", client.proposer.error());
        let view = client.proposer.view();
        client.channels.views.send_if_modified(|published| {
            let is_newer = view.epoch > published.epoch;
            published.clone_from(view);
            is_newer
        });
    }

    fn serve(&mut self, request: &Operation) -> Reply {
        match request {
            Operation::Swap { expected: held, next } if *held == self.value => {
                let view = View::from_json(next).unwrap();
                let before = self.decided.insert(view.epoch, view.clone());
                assert!(before.is_none(), "two views were decided for epoch {}", view.epoch);
                self.value.clone_from(next);
                Reply::Written
            }
            _ => Reply::Value(Some(self.value.clone())),
        }
    }

    fn poll_once(&mut self, now_us: u64, index: usize) {
        let Some(client) = &mut self.clients[index] else { return };
        if client.paused_until_us > now_us {
            return;
        }
        client.channels.set_health(Health::of_external(!self.is_down && !self.cut[index]));
        while let Ok(change) = client.channels.changes.try_recv() {
            client.proposer.propose(change);
        }
        if client.outstanding.take_if(|(_, until_us)| *until_us <= now_us).is_some() {
            client.next_request_us = now_us + RETRY_DELAY_US;
        }
        if client.next_poll_us <= now_us {
            client.next_poll_us = now_us + POLL_US;
            client.proposer.schedule_read();
        }
        if client.outstanding.is_some() || client.next_request_us > now_us {
            return;
        }
        let (incarnation, next) = (client.incarnation, client.proposer.next());
        let Some(request) = next else { return };
        self.sent += 1;
        let number = self.sent;
        client.outstanding = Some((number, now_us + TIMEOUT_US));
        self.transmit(
            now_us,
            InFlight { number, client: index, incarnation, request, response: None },
        );
    }

    fn transmit(&mut self, now_us: u64, message: InFlight) {
        if self.cut[message.client] || self.random.between(0, 99) < self.loss_percent {
            return;
        }
        let late = self.random.between(0, 19) == 0;
        let delay_us = if late {
            self.random.between(2_000, self.max_delay_us)
        } else {
            self.random.between(100, 1_500)
        };
        self.enqueue(now_us + delay_us, message);
    }

    fn enqueue(&mut self, arrives_us: u64, message: InFlight) {
        self.sent += 1;
        self.wire.insert((arrives_us, self.sent), message);
    }
}
