//! A group of shards that share a ledger, each with a backup that follows its decisions. One further shard plays all
//! clients and backends, which stay connected until the test ends them.

use std::net::Ipv4Addr;
use std::sync::Arc;

use engine::addr::{Addr, Endpoint};
use engine::guard::{Guard, MAX_REPLY_LEN, Verdict};
use engine::hash::{flow_hash, shard_of};
use engine::ledger::Ledger;
use engine::service::ByteStream;
use engine::settings::SettingsBuilder;
use engine::shard::{BackendChange, BackendUpdate, Client, ConnectionId, Input, Shard};
use engine::tcp::State;
use engine::time::Instant;

use crate::relay::net::{BACK, FRONT, backend_addr};
use crate::support::{
    CLIENT, Recorder, SERVER, Step, app_config, client_shard, content, parse, reload, restore,
    saved,
};

pub const SHARDS: u16 = 4;

pub struct Rig {
    pub config: SettingsBuilder,
    /// The shard whose log is not being confirmed.
    pub unconfirmed: Option<usize>,
    /// Whether new writers and stale marks remain unrecorded.
    pub withholds_record: bool,
    /// Whether new connections pass a guard. Without one, only the steps enforce the limits.
    pub is_guarded: bool,
    /// The number of addresses that the clients use in turn.
    pub addresses: u16,
    /// The backend that receives no packets.
    pub silent: Option<u8>,
    pub ledger: Arc<Ledger>,
    backups_ledger: Arc<Ledger>,
    /// The primary and the backup of each shard.
    shards: Vec<[Shard; 2]>,
    guards: Vec<Guard>,
    endpoints: Client,
    to_endpoints: Vec<Vec<u8>>,
    clients: u16,
    now: Instant,
}

impl Rig {
    pub fn new(group: SettingsBuilder) -> Rig {
        let group = group.with(|it| it.shards = SHARDS).build().unwrap();
        let new = |index| [(); 2].map(|()| Shard::new(index, Arc::clone(&group), content()));
        let mut rig = Rig {
            config: SettingsBuilder::clone(&group),
            unconfirmed: None,
            withholds_record: false,
            is_guarded: false,
            addresses: 1,
            silent: None,
            ledger: Arc::new(Ledger::new(&group)),
            backups_ledger: Arc::new(Ledger::new(&group)),
            shards: (0..SHARDS).map(new).collect(),
            guards: (0..SHARDS).map(|_| Guard::new(&group, 1)).collect(),
            endpoints: endpoints(),
            to_endpoints: Vec::new(),
            clients: 0,
            now: Instant::from_micros(1_000_000),
        };
        rig.fail_over();
        rig
    }

    /// Replaces all shards by snapshots of the backups, with a new ledger.
    pub fn fail_over(&mut self) {
        let config = self.config.clone().build().unwrap();
        self.ledger = Arc::new(Ledger::new(&config));
        self.backups_ledger = Arc::new(Ledger::new(&config));
        for pair in &mut self.shards {
            assert_eq!(pair[0].full_digest(), pair[1].full_digest());
            let bytes = saved(&pair[1]);
            for shard in &mut *pair {
                *shard = restore(&self.config, &bytes).expect("the snapshot must be valid");
                shard.share_limits();
            }
            // Joining again must not count the connections twice.
            (0..2).for_each(|_| pair[0].membership().join_ledger(&self.ledger));
            pair[1].membership().share_clients(&self.backups_ledger);
        }
        self.settle();
    }

    /// Swaps the roles of the primaries and the backups, which keep their state.
    pub fn switch_over(&mut self) {
        std::mem::swap(&mut self.ledger, &mut self.backups_ledger);
        for pair in &mut self.shards {
            pair[0].membership().leave_ledger();
            pair.swap(0, 1);
            pair[0].membership().join_ledger(&self.ledger);
        }
    }

    /// Advances the time, and does a worker's periodic work for sticky clients.
    pub fn elapse(&mut self, duration_us: u64) {
        self.now = self.now.plus_us(duration_us);
        self.apply(|shard, now, _| {
            let expired: Vec<_> = shard.pools().expired_clients(now).collect();
            shard.apply(now, Input::ExpireClients(&expired), &mut Recorder::default()).unwrap();
        });

        for index in 0..SHARDS.into() {
            if let Some(update) = self.shards[index][0].membership().next_overtaker() {
                self.input(index, |shard, now, out| {
                    shard.apply(now, Input::PoolUpdate(update), out).unwrap()
                });
                self.settle();
            }
        }
    }

    pub fn input(&mut self, index: usize, input: impl Fn(&mut Shard, Instant, &mut Recorder)) {
        let ([primary, backup], mut out) = (&mut self.shards[index], Recorder::default());
        input(primary, self.now, &mut out);
        primary.membership().take_decisions(|decisions| {
            backup.apply(self.now, Input::Decisions(decisions), &mut Recorder::default()).unwrap();
        });
        input(backup, self.now, &mut Recorder::default());
        assert_eq!((primary.digest(), primary.check()), (backup.digest(), Ok(())));
        self.to_endpoints.extend(out.packets);
    }

    /// Applies `config` to one shard at a time.
    pub fn reload(&mut self) {
        (0..SHARDS).for_each(|index| self.reload_shard(index));
    }

    pub fn reload_shard(&mut self, index: u16) {
        let config = self.config.clone();
        self.input(index.into(), |shard, now, out| reload(shard, now, &config, out));
        self.settle();
    }

    /// Applies a change to one shard at a time.
    pub fn change(&mut self, backend: u16, change: BackendChange) {
        let command = BackendUpdate { pool: 0, backend, change, ends: false };
        for index in (0..SHARDS.into()).rev() {
            self.input(index, |shard, now, out| {
                shard.apply(now, Input::Command(&command), out).unwrap()
            });
            self.settle();
        }
    }

    /// Applies an input to one shard at a time.
    pub fn apply(&mut self, input: impl Fn(&mut Shard, Instant, &mut Recorder)) {
        for index in 0..SHARDS.into() {
            self.input(index, &input);
            self.settle();
        }
    }

    pub fn primaries(&mut self) -> impl Iterator<Item = &mut Shard> {
        self.shards.iter_mut().map(|[primary, _]| primary)
    }

    /// Connects clients one after another. Each sends its number, counting from zero.
    pub fn connect(&mut self, count: u16) {
        for number in self.clients..self.clients + count {
            let (local, remote) = (self.client(number), Endpoint::new(SERVER, FRONT));
            self.endpoints.open(self.now, local, remote, 0).expect("a slot must be free");
            self.settle();
            if let Some(mut stream) = self.find(number).and_then(|id| self.endpoints.stream(id)) {
                stream.write(&[number as u8]);
            }
            self.settle();
        }
        self.clients += count;
    }

    fn find(&self, number: u16) -> Option<ConnectionId> {
        self.established(self.client(number)).next()
    }

    fn established(&self, local: Endpoint) -> impl Iterator<Item = ConnectionId> {
        let all = self.endpoints.connections().list(0);
        all.filter(move |it| it.flow.local == local && it.state == State::Established)
            .map(|it| ConnectionId(it.id))
    }

    pub fn abort(&mut self, number: u16) {
        self.find(number)
            .and_then(|id| self.endpoints.stream(id))
            .expect("the client must be open")
            .abort();
        self.settle();
    }

    pub fn open_clients(&self) -> usize {
        (0..self.clients).filter_map(|number| self.find(number)).count()
    }

    /// Returns the numbers of the clients whose data a backend has on its open connections.
    pub fn clients_of(&mut self, backend: u8) -> Vec<u8> {
        let ids: Vec<_> = self.established(Endpoint::new(backend_addr(backend), BACK)).collect();
        let number = |id| self.endpoints.stream(id)?.read_slice().first().copied();
        let mut numbers: Vec<u8> = ids.into_iter().filter_map(number).collect();
        numbers.sort_unstable();
        numbers
    }

    /// Returns the number of connections that each of three backends has, including half-open ones.
    pub fn spread(&self) -> [usize; 3] {
        let count = |addr| {
            self.endpoints.connections().list(0).filter(|it| it.flow.local.addr == addr).count()
        };
        [0, 1, 2].map(|backend| count(backend_addr(backend).into()))
    }

    /// Advances the time by a millisecond, and exchanges packets until there are none.
    pub fn settle(&mut self) {
        self.now = self.now.plus_us(1000);
        assert!((0..200).any(|_| !self.exchange()), "the shards must not wake each other forever");
    }

    fn exchange(&mut self) -> bool {
        let mut out = Recorder::default();
        for packet in std::mem::take(&mut self.to_endpoints) {
            if self.silent.is_some_and(|backend| {
                parse(&packet).flow.local.addr == backend_addr(backend).into()
            }) {
                continue;
            }
            self.endpoints.step(self.now, &[parse(&packet)], &mut out);
            let in_use = self.spread().into_iter().filter(|count| *count > 0).count();
            assert!(
                in_use <= 1 || !self.config.pools[0].has_single_writer(),
                "two backends have connections"
            );
        }
        self.endpoints.flush(&mut out);
        for packet in &out.packets {
            let mut segments = [parse(packet)];
            let index = usize::from(shard_of(flow_hash(&segments[0].flow), SHARDS));
            let (primary, guard) = (&self.shards[index][0], &mut self.guards[index]);
            guard.stepped();
            if !(self.is_guarded && primary.connections().look_up(&mut segments))
                || guard.screen(primary, self.now, &segments[0], &mut [0; MAX_REPLY_LEN])
                    == Verdict::Log
            {
                self.input(index, |shard, now, out| shard.step(now, &segments, out));
            }
        }
        let mut busy = !out.packets.is_empty();
        for index in 0..SHARDS.into() {
            while let Some(update) =
                self.shards[index][0].membership().next_pool_update(|_, _| true)
            {
                self.input(index, |shard, now, out| {
                    shard.apply(now, Input::PoolUpdate(update), out).unwrap()
                });
                busy = true;
            }
            for pool in Vec::from_iter(self.shards[index][0].pools().unrecorded()) {
                if !self.withholds_record {
                    self.input(index, |shard, now, out| {
                        shard.apply(now, Input::ConfirmRecord(pool), out).unwrap()
                    });
                    busy = true;
                }
            }
            busy |= self.shards[index][0]
                .membership()
                .confirm_writers(1, (self.unconfirmed != Some(index)).into());
        }
        busy
    }

    pub fn client(&self, number: u16) -> Endpoint {
        let addr =
            Ipv4Addr::from_bits(CLIENT.to_bits() + (u32::from(number % self.addresses) << 8));
        // Irregular ports spread the clients unevenly over the shards.
        let number = u32::from(number);
        Endpoint::new(addr, 20_000 + ((number * number * 3 + number) % 45_007) as u16)
    }

    /// Returns the source addresses of the backends' connections, in ascending order.
    pub fn sources(&self) -> Vec<Addr> {
        let flows = self.endpoints.connections().list(0).map(|connection| connection.flow);
        let mut sources: Vec<_> =
            flows.filter(|flow| flow.local.port == BACK).map(|flow| flow.remote.addr).collect();
        sources.sort_unstable();
        sources
    }

    /// Makes the clients and backends forget their connections, without any packet.
    pub fn restart_endpoints(&mut self) {
        self.endpoints = endpoints();
    }
}

fn endpoints() -> Client {
    client_shard(app_config(BACK).with(|config| config.max_connections = 1024))
}
