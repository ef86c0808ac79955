//! A replay test scenario with one client, a relay with a backup, and scripted backends.

use engine::addr::{Addr, Endpoint};
use engine::service::ByteStream;
use engine::settings::{PoolMode, Replay, ReplaySettings, SettingsBuilder, StandbySettings};
use engine::shard::{Client, ConnectionId, Coverage, End, ReplayCause, Shard};
use engine::time::Instant;

use crate::relay::net::{BACK, FRONT, relay_config};
use crate::support::replicated::Replicated;
use crate::support::{CLIENT, Recorder, app_config, client, copy_of, parse_all, read_all, server};

/// The action that a scripted endpoint takes after it has sent its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Then {
    #[default]
    Stay,
    Fin,
    Reset,
    Vanish,
}

/// A scripted endpoint of a connection.
#[derive(Debug, Default)]
pub struct Script {
    pub unsent: Vec<u8>,
    pub then: Then,
    /// Number of bytes that the endpoint must receive before it sends anything.
    pub awaits: usize,
    /// Whether the endpoint leaves received data unread in its receive buffer.
    pub is_stalled: bool,
    pub received: Vec<u8>,
    pub fin_received: bool,
    pub end: Option<End>,
    pub addr: Option<Addr>,
    id: Option<ConnectionId>,
    peer: Option<Endpoint>,
    vanished: bool,
}

/// Returns the script of a backend that sends `bytes` once it receives a request.
pub fn serves(bytes: impl AsRef<[u8]>, then: Then) -> Script {
    Script { unsent: bytes.as_ref().to_vec(), then, awaits: 1, ..Script::default() }
}

impl Script {
    fn act(&mut self, shard: &mut Client, max_write: usize) {
        let Some(mut stream) = self.id.and_then(|id| shard.stream(id)) else { return };
        if !self.is_stalled {
            self.received.extend(read_all(&mut stream));
        }
        self.fin_received |= stream.peer_closed();
        if self.received.len() < self.awaits {
            return;
        }
        let written = stream.write(&self.unsent[..max_write.min(self.unsent.len())]);
        self.unsent.drain(..written);
        match self.then {
            _ if !self.unsent.is_empty() => {}
            Then::Fin => stream.close(),
            Then::Stay if self.fin_received => stream.close(),
            Then::Reset if stream.queued() == 0 => stream.abort(),
            Then::Vanish if stream.queued() == 0 => self.vanished = true,
            _ => {}
        }
    }
}

pub fn replay_config(replay: Replay) -> SettingsBuilder {
    let mut config = relay_config(2).with(|it| it.pool_blocks = 256);
    config.pools[0].mode = crate::support::replay_mode(replay);
    if let PoolMode::Replay(settings) = &mut config.pools[0].mode {
        settings.resumes_ranges = true;
    }
    config.services[0].clients.log = true;
    config
}

pub struct Scenario {
    pub client: Script,
    /// The backend scripts, in the order in which the relay connects to them.
    pub backends: Vec<Script>,
    pub net: Replicated,
    /// Maximum number of bytes per write.
    pub max_write: usize,
    pub drops_backend_packets: bool,
}

impl Scenario {
    pub fn new(
        config: SettingsBuilder,
        request: &str,
        backends: impl Into<Vec<Script>>,
    ) -> Scenario {
        let mut net = Replicated::new(config, app_config(BACK).with(|it| it.pool_blocks = 1024));
        let id = net.endpoints.open(Instant::ZERO, client(20_000), server(FRONT), 0).ok();
        Scenario {
            client: Script { id, unsent: request.into(), ..Script::default() },
            backends: backends.into(),
            net,
            max_write: usize::MAX,
            drops_backend_packets: false,
        }
    }

    /// Opens a second client connection that sends nothing but occupies a connection slot on a backend.
    pub fn connect_another_client(&mut self) {
        let now = self.net.now;
        self.net
            .endpoints
            .open(now, client(20_001), server(FRONT), 0)
            .expect("the port must be free");
    }

    /// Changes the pool's mode for open connections too, unlike a reload.
    pub fn set_mode(&mut self, mode: PoolMode) {
        self.net.config.pools[0].mode = mode;
        self.net.shards = [(); 2].map(|()| copy_of(self.relay(), &self.net.config));
    }

    pub fn set_replay(&mut self, change: impl FnOnce(&mut ReplaySettings)) {
        self.set_mode(PoolMode::Replay(self.net.config.pools[0].replay().unwrap().with(change)));
    }

    /// Reloads, and keeps the pool's standby if it has one.
    pub fn reload(&mut self, config: SettingsBuilder) {
        self.reload_with(config, self.net.config.pools.first().and_then(|pool| pool.standby()));
    }

    pub fn reload_with(&mut self, mut config: SettingsBuilder, standby: Option<StandbySettings>) {
        if let Some((pool, standby)) = config.pools.first_mut().zip(standby) {
            pool.mode = PoolMode::Standby(standby);
        }
        self.net.reload(config);
    }

    pub fn run_ms(&mut self, ms: u64) {
        let until = self.net.now.plus_us(ms * 1000);
        while self.net.now < until {
            self.step();
            self.net.advance(until);
        }
    }

    fn step(&mut self) {
        let packets = self.net.step();
        let mut to_endpoints = parse_all(&packets);
        to_endpoints
            .retain(|it| !self.drops_backend_packets || it.flow.local.addr == CLIENT.into());
        for gone in self.backends.iter().filter(|backend| backend.vanished) {
            to_endpoints.retain(|segment| {
                (Some(segment.flow.remote), Some(segment.flow.local.addr)) != (gone.peer, gone.addr)
            });
        }
        let (shard, mut out) = (&mut self.net.endpoints, Recorder::default());
        shard.take_in(self.net.now, &to_endpoints, &mut out);
        while let Some(ready) = shard.next_ready() {
            let flow = shard
                .connections()
                .info(ready.id)
                .expect("a connection with events must exist")
                .flow;
            if flow.local == client(20_001) {
                continue;
            }
            let mut all = self.backends.iter_mut();
            let is_match = |candidate: &&mut Script| {
                candidate.peer.is_none()
                    || (candidate.peer, candidate.addr)
                        == (Some(flow.remote), Some(flow.local.addr))
            };
            let script = if flow.local.addr == CLIENT.into() {
                &mut self.client
            } else {
                all.find(is_match)
                    .expect("the relay opened more backend connections than there are scripts")
            };
            (script.peer, script.addr) = (Some(flow.remote), Some(flow.local.addr));
            (script.id, script.end) = (Some(ready.id), ready.end);
        }
        for script in self.backends.iter_mut().chain([&mut self.client]) {
            let flow = script.id.and_then(|id| shard.connections().info(id)).map(|info| info.flow);
            if flow.map(|flow| (flow.remote, flow.local.addr)) == script.peer.zip(script.addr) {
                script.act(shard, self.max_write);
            }
        }
        shard.flush(&mut out);
        self.net.send(true, out);
    }

    pub fn relay(&self) -> &Shard {
        &self.net.shards[0]
    }

    pub fn received(&self) -> &str {
        str::from_utf8(&self.client.received).expect("the scripts must contain only UTF-8 text")
    }

    /// Returns the number of buffer blocks that the relay is using.
    pub fn used_blocks(&self) -> u32 {
        self.relay().memory().pool_used
    }

    pub fn coverage(&self) -> Option<Coverage> {
        self.relay().connections().coverage(ConnectionId(0))
    }

    /// Returns the reason why the client lost coverage or diverged.
    pub fn cause(&self) -> Option<ReplayCause> {
        self.relay().pools().replay_causes(0).next().map(|(cause, _)| cause)
    }

    /// Returns the number of bytes sent to and received from the backend at `addr`.
    pub fn bytes_of(&self, addr: Option<Addr>) -> (u64, u64) {
        let backend = self
            .relay()
            .pools()
            .backends_of(0)
            .find(|backend| backend.addr == addr)
            .expect("the backend must be in the pool");
        (backend.bytes_to, backend.bytes_from)
    }

    /// Returns the pool's replayed, uncovered and diverged counters.
    pub fn counts(&self) -> [u64; 3] {
        let counts = self.relay().pools().counts().next().expect("the pool must exist").replay;
        [counts.replayed, counts.uncovered, counts.diverged]
    }

    /// Closes the client, checks that no state remains, and returns the coverage from the connection log.
    pub fn finish(mut self) -> Option<Coverage> {
        self.client.then = Then::Fin;
        self.run_ms(100_000);
        let memory = self.relay().memory();
        assert_eq!((memory.connections, memory.pool_used), (0, 0));
        let mut coverage = None;
        self.net.shards[0].take_connection_log(|ended| coverage = ended.coverage);
        coverage
    }
}
