//! A shard with a backup, connected by a link to one further shard that plays all clients and backends.

use engine::settings::SettingsBuilder;
use engine::shard::{Client, Shard};
use engine::time::Instant;

use super::link::{Link, Quality};
use super::{Recorder, Step, client_shard, copy_of, parse_all, reload, shard};

pub struct Replicated {
    pub config: SettingsBuilder,
    /// The primary, and a backup that is restored from a snapshot every few steps.
    pub shards: [Shard; 2],
    pub endpoints: Client,
    pub link: Link,
    pub now: Instant,
    /// The most work that the primary has done in one step.
    pub max_work: u64,
    steps: u64,
    shares_limits: bool,
}

impl Replicated {
    pub fn new(config: SettingsBuilder, endpoints: SettingsBuilder) -> Replicated {
        Replicated {
            shards: [shard(config.clone()), shard(config.clone())],
            config,
            endpoints: client_shard(endpoints),
            link: Link::new(Quality::perfect(1_000), 1),
            now: Instant::ZERO,
            max_work: 0,
            steps: 0,
            shares_limits: false,
        }
    }

    /// Applies an input to the primary and its backup, and checks that they agree.
    pub fn input(&mut self, input: impl Fn(&mut Shard, Instant, &mut Recorder)) {
        let [primary, backup] = &mut self.shards;
        let work = primary.work_done();
        let (mut sent, mut dropped) = (Recorder::default(), Recorder::default());
        input(primary, self.now, &mut sent);
        input(backup, self.now, &mut dropped);
        assert!(sent.packets == dropped.packets && primary.digest() == backup.digest());
        assert_eq!(primary.check(), Ok(()));
        self.max_work = self.max_work.max(primary.work_done() - work);
        self.steps += 1;
        if self.steps.is_multiple_of(3) {
            *backup = copy_of(backup, &self.config);
            if self.shares_limits {
                backup.share_limits();
            }
            assert_eq!(primary.full_digest(), backup.full_digest());
        }
        self.send(false, sent);
    }

    /// Makes the shards behave as in a node. No pool may need the ledger.
    pub fn share_limits(&mut self) {
        self.shares_limits = true;
        self.shards.iter_mut().for_each(Shard::share_limits);
    }

    pub fn reload(&mut self, config: SettingsBuilder) {
        self.config = config.clone();
        self.input(|shard, now, out| reload(shard, now, &config, out));
    }

    /// Steps the primary and its backup, and returns the packets that have arrived for the endpoints.
    pub fn step(&mut self) -> Vec<Vec<u8>> {
        let [to_endpoints, to_primary] = self.link.arrivals(self.now.as_micros());
        let segments = parse_all(&to_primary);
        self.input(|shard, now, out| shard.step(now, &segments, out));
        to_endpoints
    }

    pub fn send(&mut self, to_primary: bool, out: Recorder) {
        for packet in out.packets {
            self.link.send(self.now.as_micros(), to_primary, packet);
        }
    }

    /// Advances the time to the next event, but not beyond `until`.
    pub fn advance(&mut self, until: Instant) {
        let timers = [&*self.endpoints, &self.shards[0]].map(Shard::next_deadline);
        let arrival = self.link.next_arrival_us().map(Instant::from_micros);
        let next = timers.into_iter().flatten().chain(arrival).fold(until, Instant::min);
        self.now = next.max(self.now.plus_us(1));
    }
}
