//! What the workers share for one group. The lead publishes the directive, the others their reports. No worker ever
//! waits for another.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64};

use crossbeam::utils::CachePadded;
use engine::hash::Division;
use engine::shard::Shard;
use replication::{Directive, Epoch, MAX_PEERS, Mismatch};
use triple_buffer::{Input, Output, triple_buffer};

/// Beside the number of a shard's worker: flows are divided by [`Division::Range`].
const BY_RANGE: u16 = 1 << 15;

/// One worker's access to the board.
#[derive(Debug)]
pub(crate) struct Mailbox {
    worker: u16,
    shared: Arc<Shared>,
    /// This worker's last report.
    report: WorkerReport,
    /// At the lead: the cells to and from each other worker.
    others: Vec<(Input<Directive>, Output<WorkerReport>)>,
    /// At another worker: the other ends of these.
    main: Option<(Output<Directive>, Input<WorkerReport>)>,
}

#[derive(Debug, Default)]
struct Shared {
    /// When the lead last asked the control plane.
    published_us: CachePadded<AtomicOption>,
    /// The epoch in which the lead claimed the service address.
    serving_epoch: AtomicOption,
    workers: Box<[CachePadded<WorkerState>]>,
    /// The worker of each shard, and [`BY_RANGE`].
    owners: Box<[AtomicU16]>,
    /// A reload may have left connections on ports where no service listens.
    keeps_ports: AtomicBool,
}

/// Written by one worker, read by the lead.
#[derive(Debug, Default)]
struct WorkerState {
    alive_us: AtomicOption,
    /// The longest stall since the lead last took it.
    stalled_us: AtomicU64,
    /// When it last received clients that another node serves, and when that node's log last had some.
    clients_seen_us: AtomicOption,
    clients_logged_us: AtomicOption,
    /// It has applied all of the log for the takeover of this epoch.
    applied_epoch: AtomicOption,
}

/// An atomic time or epoch that may be absent.
#[derive(Debug, Default)]
struct AtomicOption(AtomicU64);

impl AtomicOption {
    #[inline]
    fn set(&self, value: Option<u64>) {
        self.0.store(value.map_or(0, |value| value.wrapping_add(1)), Release);
    }

    #[inline]
    fn get(&self) -> Option<u64> {
        self.0.load(Acquire).checked_sub(1)
    }
}

/// What a worker tells the lead in each loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WorkerReport {
    pub unconfirmed_since_us: [Option<u64>; MAX_PEERS],
    pub first_packet_us: Option<u64>,
    pub last_kick_us: Option<u64>,
    pub session_open: bool,
    pub refused_log: bool,
    pub log_applied: bool,
    pub mismatch: Option<Mismatch>,
    /// Shards that are held and have caught up with their log.
    pub shards_held: u16,
    pub transfer_complete: bool,
    pub settled: bool,
    pub transfer_failed: bool,
    /// The order to quiesce that is carried out; 0: none.
    pub quiesce_id: u32,
    /// The plan to leave backups out that can be carried out; 0: none.
    pub removal_ready: u32,
    pub exchanged: [Option<Epoch>; MAX_PEERS],
}

impl WorkerReport {
    /// Adds another worker's report. Success needs both, failure one.
    fn merge(&mut self, other: &WorkerReport) {
        self.session_open &= other.session_open;
        self.log_applied &= other.log_applied;
        self.transfer_complete &= other.transfer_complete;
        self.settled &= other.settled;
        self.refused_log |= other.refused_log;
        self.transfer_failed |= other.transfer_failed;
        self.mismatch = self.mismatch.or(other.mismatch);
        self.shards_held = self.shards_held.saturating_add(other.shards_held);
        self.first_packet_us = earliest(self.first_packet_us, other.first_packet_us);
        self.last_kick_us = self.last_kick_us.zip(other.last_kick_us).map(|(a, b)| a.max(b));
        keep_if_equal(&mut self.quiesce_id, &other.quiesce_id);
        keep_if_equal(&mut self.removal_ready, &other.removal_ready);
        for (peer, since_us) in self.unconfirmed_since_us.iter_mut().enumerate() {
            *since_us = earliest(*since_us, other.unconfirmed_since_us[peer]);
            keep_if_equal(&mut self.exchanged[peer], &other.exchanged[peer]);
        }
    }
}

fn keep_if_equal<T: Default + PartialEq>(own: &mut T, other: &T) {
    if own != other {
        *own = T::default();
    }
}

impl Mailbox {
    /// One for each worker, the lead's first.
    pub fn all(workers: u16, shards: u16) -> Vec<Mailbox> {
        let shared = Arc::new(Shared {
            workers: (0..workers).map(|_| CachePadded::default()).collect(),
            owners: (0..shards).map(|_| AtomicU16::new(0)).collect(),
            ..Shared::default()
        });
        let report = WorkerReport::default();
        let mailbox = |worker, main| Mailbox {
            worker,
            shared: Arc::clone(&shared),
            report,
            others: Vec::new(),
            main,
        };
        let mut all = vec![mailbox(0, None)];
        for worker in 1..workers {
            let (directives, reports) = (triple_buffer(&Directive::SPARE), triple_buffer(&report));
            all[0].others.push((directives.0, reports.1));
            all.push(mailbox(worker, Some((directives.1, reports.0))));
        }
        all
    }

    /// Lead: publishes the directive of `now_us`. `previous` is the one that it published last.
    pub fn publish(&mut self, now_us: u64, directive: &Directive, previous: &Directive) {
        if !self.others.is_empty() && directive != previous {
            self.others.iter_mut().for_each(|(to, _)| to.write(*directive));
        }
        self.shared.published_us.set(Some(now_us));
    }

    /// Other workers: the latest directive, and a time at which no older one held.
    pub fn read(&mut self) -> Option<(u64, Directive)> {
        // The time comes first, since the lead writes it last.
        Some((self.shared.published_us.get()?, *self.main.as_mut()?.0.read()))
    }

    /// Publishes this worker's report, at the end of a loop.
    pub fn report(&mut self, report: &WorkerReport) {
        if let Some((_, to)) = self.main.as_mut().filter(|_| *report != self.report) {
            to.write(*report);
        }
        self.report = *report;
    }

    /// Lead: all reports in one, and the longest stall of a worker, be it over or not.
    pub fn collect_reports(&mut self, now_us: u64) -> (WorkerReport, u64) {
        let mut all = self.report;
        self.others.iter_mut().for_each(|(_, from)| all.merge(from.read()));
        let stalls = self.shared.workers.iter().map(|worker| {
            let inactive_us = worker.alive_us.get().map_or(0, |at_us| now_us.saturating_sub(at_us));
            inactive_us.max(worker.stalled_us.swap(0, Relaxed))
        });
        (all, stalls.max().unwrap_or(0))
    }

    /// This worker begins a loop.
    pub fn tick(&self, now_us: u64) {
        self.own_state().alive_us.set(Some(now_us));
    }

    /// This worker stood still for so long. Comes before the [`tick`](Self::tick) that ends the stall.
    pub fn record_stall(&self, duration_us: u64) {
        self.own_state().stalled_us.fetch_max(duration_us, Relaxed);
    }

    /// Lead: the service address is claimed in this epoch, or not at all.
    pub fn set_serving_epoch(&self, epoch: Option<Epoch>) {
        self.shared.serving_epoch.set(epoch.map(|epoch| epoch.0));
    }

    /// Whether the service address is claimed in `epoch`.
    pub fn serves(&self, epoch: Epoch) -> bool {
        self.shared.serving_epoch.get() == Some(epoch.0)
    }

    /// This worker has nothing left to apply for the takeover of `epoch`.
    pub fn set_applied(&self, epoch: Epoch) {
        self.own_state().applied_epoch.set(Some(epoch.0));
    }

    /// Whether that holds for all workers.
    pub fn all_applied(&self, epoch: Epoch) -> bool {
        self.shared.workers.iter().all(|worker| worker.applied_epoch.get() == Some(epoch.0))
    }

    /// This worker holds a shard from now on.
    pub fn set_owner(&self, shard: &Shard) {
        let ranges = if shard.division() == Division::Range { BY_RANGE } else { 0 };
        self.shared.owners[usize::from(shard.index())].store(self.worker | ranges, Release);
    }

    /// The worker of each shard, and how flows are divided, once [all have
    /// applied](Self::all_applied) what they hold.
    pub fn owners(&self) -> impl Iterator<Item = (u16, Division)> {
        self.shared.owners.iter().map(|owner| {
            let owner = owner.load(Acquire);
            let ranges = owner & BY_RANGE != 0;
            (owner & !BY_RANGE, if ranges { Division::Range } else { Division::Remainder })
        })
    }

    /// From now on there may be connections on ports where no service listens.
    pub fn keep_ports(&self) {
        self.shared.keeps_ports.store(true, Relaxed);
    }

    /// Whether there may be such connections.
    pub fn keeps_ports(&self) -> bool {
        self.shared.keeps_ports.load(Relaxed)
    }

    /// This worker received clients that another node serves.
    pub fn record_clients_seen(&self, now_us: u64) {
        self.own_state().clients_seen_us.set(Some(now_us));
    }

    /// This worker applied segments of clients.
    pub fn record_clients_logged(&self, now_us: u64) {
        self.own_state().clients_logged_us.set(Some(now_us));
    }

    /// Lead: when any worker last did either.
    pub fn clients_seen_and_logged(&self) -> (Option<u64>, Option<u64>) {
        self.shared.workers.iter().fold((None, None), |(seen, logged), worker| {
            (seen.max(worker.clients_seen_us.get()), logged.max(worker.clients_logged_us.get()))
        })
    }

    fn own_state(&self) -> &WorkerState {
        &self.shared.workers[usize::from(self.worker)]
    }
}

/// The earlier of two times that may not exist.
pub(crate) fn earliest(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (one, other) => one.or(other),
    }
}

/// Which worker of `workers` receives what comes in for session channel `channel`, and applies
/// its records when this node is the backup.
pub(crate) fn worker_of_channel(channel: u16, workers: u16) -> u16 {
    channel % workers.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(reports: [WorkerReport; 2]) -> WorkerReport {
        let mut mailboxes = Mailbox::all(2, 1);
        mailboxes.iter_mut().zip(&reports).for_each(|(mailbox, report)| mailbox.report(report));
        mailboxes[0].collect_reports(0).0
    }

    #[test]
    fn worker_reads_the_latest_directive() {
        let mut mailboxes = Mailbox::all(2, 1);
        assert_eq!(mailboxes[1].read(), None);
        let directive = |epoch| Directive { epoch: Epoch(epoch), ..Directive::SPARE };
        (1..10)
            .for_each(|epoch| mailboxes[0].publish(42, &directive(epoch), &directive(epoch - 1)));
        assert_eq!(mailboxes[1].read(), Some((42, directive(9))));
        mailboxes[0].publish(43, &directive(9), &directive(9));
        assert_eq!(mailboxes[1].read(), Some((43, directive(9))));
    }

    #[test]
    fn unresponsive_worker_counts_as_stalled() {
        let mut mailboxes = Mailbox::all(2, 1);
        mailboxes[1].tick(40);
        assert_eq!(mailboxes[0].collect_reports(100).1, 60);
        mailboxes[1].record_stall(77);
        mailboxes[1].tick(100);
        assert_eq!(mailboxes[0].collect_reports(100).1, 77, "also after it woke up");
        assert_eq!(mailboxes[0].collect_reports(100).1, 0, "but once");
    }

    #[test]
    fn success_needs_all_workers_and_failure_one() {
        let done = |number: u32| WorkerReport {
            session_open: true,
            log_applied: true,
            quiesce_id: number,
            removal_ready: number,
            exchanged: [None, Some(Epoch(number.into())), None],
            last_kick_us: Some(number.into()),
            ..WorkerReport::default()
        };
        assert_eq!(merged([done(3), done(3)]), done(3));
        let lagging =
            WorkerReport { quiesce_id: 0, removal_ready: 0, exchanged: [None; 3], ..done(3) };
        assert_eq!(merged([done(2), done(3)]), lagging);
        let mismatch =
            Some(Mismatch { shard: 3, position: Default::default(), primary: 1, ours: 2 });
        let failed = WorkerReport { mismatch, refused_log: true, ..WorkerReport::default() };
        assert_eq!(merged([done(3), failed]), failed);
        let waiting =
            |unconfirmed_since_us| WorkerReport { unconfirmed_since_us, ..Default::default() };
        assert_eq!(
            merged([[Some(9), None, Some(3)], [Some(5), None, None]].map(waiting)),
            waiting([Some(5), None, Some(3)])
        );
    }

    #[test]
    fn takeover_waits_for_every_worker() {
        let mailboxes = Mailbox::all(2, 1);
        mailboxes[0].set_applied(Epoch(4));
        assert!(!mailboxes[0].all_applied(Epoch(4)));
        mailboxes[1].set_applied(Epoch(4));
        assert!(mailboxes[0].all_applied(Epoch(4)) && !mailboxes[0].all_applied(Epoch(5)));
        mailboxes[0].set_serving_epoch(Some(Epoch(4)));
        assert!(mailboxes[1].serves(Epoch(4)) && !mailboxes[1].serves(Epoch(5)));
        mailboxes[0].set_serving_epoch(None);
        assert!(!mailboxes[1].serves(Epoch(4)));
    }
}
