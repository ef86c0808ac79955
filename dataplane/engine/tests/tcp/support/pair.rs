//! Two shards connected by a simulated link. The clock jumps from one event to the next.

use engine::addr::{Addr, Endpoint};
use engine::egress::CountingEgress;
use engine::settings::SettingsBuilder;
use engine::shard::{Client, ConnectionInfo, Shard};
use engine::tcp::State;
use engine::time::Instant;

use super::link::{Link, Quality};
use super::{CLIENT, CLIENT_V6, Recorder, SERVER, SERVER_V6, Step, client_shard, parse_all, shard};

pub struct Pair {
    pub now_us: u64,
    pub client: Client,
    pub server: Shard,
    pub link: Link,
    /// The time and input packets of every server step, as a replica would receive them.
    pub log: Vec<(u64, Vec<Vec<u8>>)>,
    /// The packets that the server has sent, with their send times.
    pub sent: Vec<(u64, Vec<u8>)>,
    /// The largest number of packets that the server has emitted in one step.
    pub largest_step: usize,
    next_port: u16,
    /// The client and server addresses used for new connections.
    addresses: (Addr, Addr),
}

impl Pair {
    pub fn new(config: SettingsBuilder, quality: Quality, seed: u64) -> Pair {
        Pair::with_configs(config.clone(), config, quality, seed)
    }

    pub fn with_configs(
        client: SettingsBuilder,
        server: SettingsBuilder,
        quality: Quality,
        seed: u64,
    ) -> Pair {
        let client = client.with(|it| it.isn_key = *b"the client's key");
        Pair {
            now_us: 1_000_000,
            client: client_shard(client),
            server: shard(server),
            link: Link::new(quality, seed),
            log: Vec::new(),
            sent: Vec::new(),
            largest_step: 0,
            next_port: 40_000,
            addresses: (CLIENT.into(), SERVER.into()),
        }
    }

    /// Switches new connections to IPv6, and restarts the port sequence.
    pub fn over_ipv6(mut self) -> Pair {
        self.next_port = 40_000;
        self.addresses = (CLIENT_V6.into(), SERVER_V6.into());
        self
    }

    fn now(&self) -> Instant {
        Instant::from_micros(self.now_us)
    }

    /// Opens a connection from the client to `port`. The client's side is handled by service `index`.
    pub fn connect(&mut self, port: u16, index: u16) -> Endpoint {
        self.next_port += 1;
        let (client, server) = self.addresses;
        let (local, remote) = (Endpoint::new(client, self.next_port), Endpoint::new(server, port));
        let mut out = Recorder::default();
        let now = self.now();
        self.client
            .connect(now, local, remote, index, &mut out)
            .expect("a connection slot must be free");
        out.packets.into_iter().for_each(|packet| self.link.send(self.now_us, true, packet));
        local
    }

    pub fn step_server(&mut self, packets: Vec<Vec<u8>>) {
        let mut out = Recorder::default();
        self.server.step(Instant::from_micros(self.now_us), &parse_all(&packets), &mut out);
        self.log.push((self.now_us, packets));
        self.largest_step = self.largest_step.max(out.packets.len());
        for packet in out.packets {
            self.sent.push((self.now_us, packet.clone()));
            self.link.send(self.now_us, false, packet);
        }
    }

    pub fn step_client(&mut self, packets: Vec<Vec<u8>>) {
        let mut out = Recorder::default();
        self.client.step(Instant::from_micros(self.now_us), &parse_all(&packets), &mut out);
        out.packets.into_iter().for_each(|packet| self.link.send(self.now_us, true, packet));
    }

    /// Kicks the server's connections, as after a takeover.
    pub fn kick_server(&mut self) {
        let mut out = Recorder::default();
        super::kick(&mut self.server, Instant::from_micros(self.now_us), &mut out);
        for packet in out.packets {
            self.sent.push((self.now_us, packet.clone()));
            self.link.send(self.now_us, false, packet);
        }
    }

    /// Builds a replica of the server from the steps of its log before `until_us`.
    pub fn replica_at(&self, config: SettingsBuilder, until_us: u64) -> Shard {
        let (mut replica, mut egress) = (shard(config), CountingEgress::default());
        for (at_us, packets) in self.log.iter().filter(|(at_us, _)| *at_us < until_us) {
            replica.step(Instant::from_micros(*at_us), &parse_all(packets), &mut egress);
        }
        replica
    }

    /// Builds a replica from the whole log, and checks that it matches the server.
    pub fn replica(&self, config: SettingsBuilder) -> Shard {
        let replica = self.replica_at(config, u64::MAX);
        assert_eq!(replica.digest(), self.server.digest());
        assert_eq!(replica.full_digest(), self.server.full_digest());
        replica
    }

    /// Returns the time of the next event.
    pub fn next_event_us(&self) -> Option<u64> {
        let deadline = |shard: &Shard| shard.next_deadline().map(Instant::as_micros);
        [self.link.next_arrival_us(), deadline(&self.client), deadline(&self.server)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Runs until `done` returns true or `limit_us` of virtual time has passed. Returns whether `done` returned true.
    pub fn run_until(&mut self, limit_us: u64, mut done: impl FnMut(&Pair) -> bool) -> bool {
        let end = self.now_us + limit_us;
        loop {
            if done(self) {
                return true;
            }
            let Some(next) = self.next_event_us().filter(|&next| next <= end) else {
                self.now_us = end;
                return false;
            };
            self.now_us = self.now_us.max(next);
            let [to_client, to_server] = self.link.arrivals(self.now_us);
            let due = |shard: &Shard, now| shard.next_deadline().is_some_and(|at| at <= now);
            if !to_server.is_empty() || due(&self.server, self.now()) {
                self.step_server(to_server);
            }
            if !to_client.is_empty() || due(&self.client, self.now()) {
                self.step_client(to_client);
            }
        }
    }

    pub fn run(&mut self, us: u64) {
        self.run_until(us, |_| false);
    }

    pub fn client_info(&self, local: Endpoint) -> Option<ConnectionInfo> {
        self.client.connections().list(0).find(|info| info.flow.local == local)
    }

    pub fn server_info(&self, remote: Endpoint) -> Option<ConnectionInfo> {
        self.server.connections().list(0).find(|info| info.flow.remote == remote)
    }

    pub fn is_established(&self, local: Endpoint) -> bool {
        let established = |info: Option<ConnectionInfo>| {
            info.is_some_and(|info| info.state == State::Established)
        };
        established(self.client_info(local)) && established(self.server_info(local))
    }
}
