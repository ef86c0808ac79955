//! The thread that matches the detours to the connections, and reports the nodes' own addresses to the shards.
//!
//! It runs only in host mode. It scans the connections only while a detour is left over, and around changes of the
//! view, because a state transfer can bring connections to backends that this node has never known.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use admin::Unavailable;
use config::NodeConfig;
use controlplane::NodeState;
use engine::addr::Addr;
use host::Topology;
use tracing::warn;

use crate::run::{api::Sources, reload::ConfigStore};

const INTERVAL: Duration = Duration::from_secs(1);
/// A node may become the primary as soon as it has joined.
const JOINING_INTERVAL: Duration = Duration::from_millis(50);
/// Limits the share of the time that is spent on scans.
const PAUSE_FACTOR: u32 = 10;

pub struct SweeperThread {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl SweeperThread {
    pub fn start(
        node: &Arc<Sources>,
        configs: &Arc<ConfigStore>,
    ) -> std::io::Result<SweeperThread> {
        let mut sweeper = Sweeper {
            node: Arc::clone(node),
            configs: Arc::clone(configs),
            scanned_view: None,
            next_sweep: Instant::now(),
        };
        let (stop, stopped) = mpsc::channel();
        let work = move || {
            let mut has_failed = false;
            loop {
                let result = sweeper.run();
                let error = result.as_ref().err().filter(|error| !error.is::<Unavailable>());
                if let Some(error) = error.filter(|_| !has_failed) {
                    warn!("{error:#}; retrying");
                }
                has_failed = error.is_some();

                if stopped.recv_timeout(result.unwrap_or(INTERVAL))
                    != Err(RecvTimeoutError::Timeout)
                {
                    return;
                }
            }
        };
        Ok(SweeperThread {
            stop,
            thread: thread::Builder::new().name("detours".into()).spawn(work)?,
        })
    }

    pub fn stop(self) {
        drop(self.stop);
        let _panicked = self.thread.join();
    }
}

struct Sweeper {
    node: Arc<Sources>,
    configs: Arc<ConfigStore>,
    /// The node's state and epoch at the start of the last scan.
    scanned_view: Option<(NodeState, u64)>,
    next_sweep: Instant,
}

impl Sweeper {
    /// Returns the time until the next call.
    fn run(&mut self) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let member = self.node.members()?.swap_remove(0);
        let view = Some((member.state, member.epoch));
        let is_due = started >= self.next_sweep;
        let config = &self.configs.current().config;
        if is_due && let Some(addresses) = node_addresses(config) {
            self.node.set_node_addresses(addresses)?;
        }

        let is_joining = member.state == NodeState::Joining;
        let has_news = view != self.scanned_view || is_joining && is_due;
        if is_due || has_news {
            let detours = &self.configs.detours;
            self.configs.add_detours()?;
            let needs_scan = has_news || detours.has_leftovers();
            let connected = if needs_scan { self.node.detours_in_use()? } else { BTreeSet::new() };
            let interval = if is_joining { JOINING_INTERVAL } else { INTERVAL };
            let pause = interval.max(PAUSE_FACTOR * started.elapsed());
            detours.sweep(&connected)?;

            self.scanned_view = view;
            self.next_sweep = started + pause;
        }

        let has_joined = matches!(member.state, NodeState::Primary | NodeState::Backup);
        Ok(if has_joined { INTERVAL } else { JOINING_INTERVAL })
    }
}

/// Returns the addresses of the nodes' machines. The most important ones come first, because the shards keep only some.
fn node_addresses(config: &NodeConfig) -> Option<Arc<[Addr]>> {
    let host = config.node.host.as_ref()?;
    let topology = Topology::read().ok()?;
    let subnets = config
        .cluster
        .vips
        .iter()
        .filter_map(|vip| topology.facing(vip.address)?.subnet_of(vip.address));

    let mut all = host.peers.clone();
    all.push(host.address);
    all.extend(subnets.map(|(own, _)| own));
    all.extend(topology.addresses());
    let mut seen = BTreeSet::new();
    Some(all.into_iter().filter(|address| seen.insert(*address)).map(Addr::from).collect())
}
