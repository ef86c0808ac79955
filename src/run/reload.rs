//! A node reads its files again, and goes by them once all nodes in sync have read the same.

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use admin::{Declined, ReloadRefusal, ReloadReport};
use controlplane::{Differing, Offer, ReloadView, manifest::difference};
use engine::{config::PoolConfig, content::Content};
use tracing::{info, warn};
use worker::{Settings, checks::Findings};

use super::logging::Logging;
use crate::{
    config::{self, NodeConfig, content_manifest, reload::what_cannot_change},
    content_loader,
};

/// What all nodes have read holds after some heartbeats; what they differ in is there a little later.
const PATIENCE: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(10);
/// So many readings may be offered, and be what the nodes agree on.
const OFFERED: usize = 4;
/// How often to look whether connections still need old files.
const SWEEP: Duration = Duration::from_secs(1);

/// What a node has read at one time.
#[derive(Debug)]
pub struct Reading {
    /// 0: at its start.
    pub number: u64,
    pub config: NodeConfig,
    content: Arc<Content>,
}

/// All readings that the node goes by, or may go by.
#[derive(Debug)]
pub struct Readings {
    path: PathBuf,
    /// The newest is last.
    read: RwLock<Vec<Arc<Reading>>>,
    /// Number of the one that the node goes by.
    current: AtomicU64,
    /// One reload at a time.
    one: Mutex<()>,
    /// A thread frees old files.
    sweeps: AtomicBool,
    /// A reload sets its level. The process has to end it.
    log: Weak<Logging>,
}

/// A reload's access to the node.
pub trait Running {
    /// Workers and members get to know what was read, the workers first. Each group has its settings.
    ///
    /// # Errors
    /// A poll loop did not answer.
    fn offer(&self, settings: &[Arc<Settings>], offer: Offer) -> Result<(), Declined>;

    /// The reload's progress, and whether all shards here use the settings of this number.
    ///
    /// # Errors
    /// A poll loop did not answer.
    fn look(&self, number: u64) -> Result<(ReloadView, bool), Declined>;
}

impl Readings {
    /// Of a node that begins with this.
    pub fn new(
        path: PathBuf,
        config: NodeConfig,
        content: Arc<Content>,
        log: &Arc<Logging>,
    ) -> Arc<Self> {
        let first = Arc::new(Reading { number: 0, config, content });
        Arc::new(Self {
            path,
            read: RwLock::new(vec![first]),
            current: AtomicU64::new(0),
            one: Mutex::default(),
            sweeps: AtomicBool::new(false),
            log: Arc::downgrade(log),
        })
    }

    /// What the node goes by whose member or workers name this number.
    pub fn of(&self, number: u64) -> Arc<Reading> {
        let read = self.read.read().unwrap_or_else(PoisonError::into_inner);
        let found = read.iter().find(|reading| reading.number == number).or(read.first());
        Arc::clone(found.expect("the node goes by one of them"))
    }

    /// What the node goes by now.
    pub fn current(&self) -> Arc<Reading> {
        self.of(self.current.load(Ordering::Relaxed))
    }

    /// The node goes by the reading of this number from now on. Returns its pools.
    pub fn go_by(&self, number: u64) -> Vec<PoolConfig> {
        self.current.store(number, Ordering::Relaxed);
        self.of(number).config.cluster.pools.clone()
    }

    /// Reads the files again, checks them, and offers them to the other nodes. Appends the warnings
    /// about them to `warnings`, even if it returns an error.
    ///
    /// # Errors
    /// They are wrong, or change what cannot change; or a poll loop did not answer.
    pub fn reload(
        self: &Arc<Self>,
        node: &impl Running,
        warnings: &mut Vec<String>,
    ) -> Result<ReloadReport, Declined> {
        let _one = self.one.lock().unwrap_or_else(PoisonError::into_inner);
        let current = self.of(node.look(0)?.0.current);
        let new = self.read_again(&current, warnings).map_err(Declined::Conflict)?;
        let (config, content) = (&new.config, &new.content);
        let offer = Offer {
            config: config.manifest(),
            content: content_manifest(content),
            older: config.older(content),
        };
        let held = [current.config.manifest(), content_manifest(&current.content)];
        let changes = difference(held[0].text(), offer.config.text())
            + &difference(held[1].text(), offer.content.text());
        let holds = offer.digests() == held.map(|manifest| *manifest.digest());
        let number = offer.number();
        let checks = Findings::new(&config.cluster.checks, &config.cluster.pools);
        let checks = Arc::new(checks);
        let of_group = |group| Settings {
            number,
            config: Arc::new(config.cluster.engine(group)),
            pool_options: config.cluster.options_of_pools(),
            content: Arc::clone(content),
            checks: Arc::clone(&checks),
        };
        let settings: Vec<_> = (0..config.cluster.groups).map(of_group).map(Arc::new).collect();
        self.keep(Reading { number, ..new }, current.number);
        // Also what holds already: it takes back what was read before.
        node.offer(&settings, offer)?;
        if holds {
            return Ok(ReloadReport { holds, ..ReloadReport::default() });
        }
        let report = wait(node, number, changes)?;
        self.sweep_later();
        Ok(report)
    }

    /// Reads the files; fails if the changes need a restart.
    fn read_again(&self, current: &Reading, warnings: &mut Vec<String>) -> Result<Reading, String> {
        let config = config::load(&self.path, warnings).map_err(|error| error.to_string())?;
        if let Some(log) = self.log.upgrade() {
            log.change_level(&config.log);
        }
        let fixed = what_cannot_change(&current.config, &config);
        if !fixed.is_empty() {
            return Err(format!(
                "only services, pools with their checks, and limits for each source can change while the node runs; undo \
                 the rest, or restart the nodes (- before, + in the file):\n{}",
                fixed.trim_end()
            ));
        }
        warnings
            .extend(config.doubts.iter().map(|doubt| format!("{}:{doubt}", self.path.display())));
        for group in 0..config.cluster.groups {
            let running = current.config.cluster.engine(group);
            running.may_become(&config.cluster.engine(group)).map_err(|error| error.to_string())?;
        }
        let content = content_loader::load(&config.content_roots, |left_out| warn!("{left_out}"));
        let content = content.map_err(|error| error.to_string())?;
        info!(
            files = content.len(),
            bytes = content.size(),
            "configuration and files are read again"
        );
        let content = match content.digest() == current.content.digest() {
            true => Arc::clone(&current.content),
            false => Arc::new(content),
        };
        Ok(Reading { number: 0, config, content })
    }

    fn keep(&self, new: Reading, current: u64) {
        let mut read = self.read.write().unwrap_or_else(PoisonError::into_inner);
        if new.number != current {
            read.retain(|reading| reading.number != new.number);
            read.push(Arc::new(new));
        }
        let (newest, mut used) = (read.len().saturating_sub(OFFERED), in_use(&read).into_iter());
        let mut place = 0;
        read.retain(|reading| {
            place += 1;
            used.next() == Some(true) || place > newest || reading.number == current
        });
    }

    /// Frees files that no connection needs any more. Not in a poll loop: that takes long.
    fn sweep_later(self: &Arc<Self>) {
        if self.sweeps.swap(true, Ordering::Relaxed) {
            return;
        }
        let readings = Arc::clone(self);
        let sweep = move || {
            while readings.sweep() {
                thread::sleep(SWEEP);
            }
            readings.sweeps.store(false, Ordering::Relaxed);
        };
        if let Err(error) = thread::Builder::new().name("old-files".into()).spawn(sweep) {
            warn!(%error, "old files stay in memory until the next reload");
        }
    }

    /// Whether files of several readings are left.
    fn sweep(&self) -> bool {
        let mut read = self.read.write().unwrap_or_else(PoisonError::into_inner);
        // Whoever goes by one of them, or may yet, has its files, too.
        let mut used = in_use(&read).into_iter();
        read.retain(|_| used.next() == Some(true));
        read.windows(2).any(|two| !Arc::ptr_eq(&two[0].content, &two[1].content))
    }
}

/// Of each reading, whether somebody else has its files.
fn in_use(read: &[Arc<Reading>]) -> Vec<bool> {
    let own = |reading: &Reading| {
        read.iter().filter(|other| Arc::ptr_eq(&other.content, &reading.content)).count()
    };
    read.iter().map(|reading| Arc::strong_count(&reading.content) > own(reading)).collect()
}

fn wait(node: &impl Running, number: u64, changes: String) -> Result<ReloadReport, Declined> {
    let until = Instant::now() + PATIENCE;
    loop {
        let (view, settled) = node.look(number)?;
        let holds = view.current == number && settled;
        let complete = view.differs.iter().all(|differing| differing.complete);
        let apart = !view.waits_for.is_empty() || !view.differs.is_empty();
        if holds || apart && complete || Instant::now() > until {
            return Ok(ReloadReport {
                holds,
                changes,
                waits_for: view.waits_for.iter().map(ToString::to_string).collect(),
                differs: view.differs.iter().map(refusal).collect(),
                ..ReloadReport::default()
            });
        }
        thread::sleep(LOOK);
    }
}

fn refusal(differing: &Differing) -> ReloadRefusal {
    let lines = differing.texts.iter().map(|(what, ours, theirs)| match theirs {
        Some(theirs) => difference(ours.text(), theirs),
        None => format!(
            "(the {what} cannot be compared line by line; compare `holdfast check --manifest`)\n"
        ),
    });
    ReloadRefusal { node: differing.node.to_string(), diff: lines.collect() }
}
