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
pub(crate) struct Board {
    worker: u16,
    shared: Arc<Shared>,
    /// This worker's last report.
    report: WorkerReport,
    /// At the lead: the cells to and from each other worker.
    others: Vec<(Input<Directive>, Output<WorkerReport>)>,
    /// At another worker: the other ends of these.
    lead: Option<(Output<Directive>, Input<WorkerReport>)>,
}

#[derive(Debug, Default)]
struct Shared {
    /// When the lead last asked the control plane.
    given_us: CachePadded<Optional>,
    /// The epoch in which the lead claimed the service address.
    serving_epoch: Optional,
    workers: Box<[CachePadded<OfWorker>]>,
    /// The worker of each shard, and [`BY_RANGE`].
    owners: Box<[AtomicU16]>,
    /// A reload may have left connections on ports where no service listens.
    keeps_ports: AtomicBool,
}

/// Written by one worker, read by the lead.
#[derive(Debug, Default)]
struct OfWorker {
    alive_us: Optional,
    /// The longest stall since the lead last took it.
    stalled_us: AtomicU64,
    /// When it last received clients that another node serves, and when that node's log last had some.
    clients_heard_us: Optional,
    clients_logged_us: Optional,
    /// It has applied all of the log for the takeover of this epoch.
    applied_epoch: Optional,
}

/// An atomic time or epoch that may be absent.
#[derive(Debug, Default)]
struct Optional(AtomicU64);

impl Optional {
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
    pub held: u16,
    pub handed_over: bool,
    pub settled: bool,
    pub handover_failed: bool,
    /// The order to quiesce that is carried out; 0: none.
    pub quiet: u32,
    /// The plan to leave backups out that can be carried out; 0: none.
    pub removal_ready: u32,
    pub exchanged: [Option<Epoch>; MAX_PEERS],
}

impl WorkerReport {
    /// Adds another worker's report. Success needs both, failure one.
    fn merge(&mut self, other: &WorkerReport) {
        self.session_open &= other.session_open;
        self.log_applied &= other.log_applied;
        self.handed_over &= other.handed_over;
        self.settled &= other.settled;
        self.refused_log |= other.refused_log;
        self.handover_failed |= other.handover_failed;
        self.mismatch = self.mismatch.or(other.mismatch);
        self.held = self.held.saturating_add(other.held);
        self.first_packet_us = earliest(self.first_packet_us, other.first_packet_us);
        self.last_kick_us = self.last_kick_us.zip(other.last_kick_us).map(|(a, b)| a.max(b));
        keep_if_equal(&mut self.quiet, &other.quiet);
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

impl Board {
    /// One for each worker, the lead's first.
    pub fn all(workers: u16, shards: u16) -> Vec<Board> {
        let shared = Arc::new(Shared {
            workers: (0..workers).map(|_| CachePadded::default()).collect(),
            owners: (0..shards).map(|_| AtomicU16::new(0)).collect(),
            ..Shared::default()
        });
        let report = WorkerReport::default();
        let board = |worker, lead| Board {
            worker,
            shared: Arc::clone(&shared),
            report,
            others: Vec::new(),
            lead,
        };
        let mut all = vec![board(0, None)];
        for worker in 1..workers {
            let (directives, reports) = (triple_buffer(&Directive::SPARE), triple_buffer(&report));
            all[0].others.push((directives.0, reports.1));
            all.push(board(worker, Some((directives.1, reports.0))));
        }
        all
    }

    /// Lead: publishes the directive of `now_us`. `before` is the one that it published last.
    pub fn publish(&mut self, now_us: u64, directive: &Directive, before: &Directive) {
        if !self.others.is_empty() && directive != before {
            self.others.iter_mut().for_each(|(to, _)| to.write(*directive));
        }
        self.shared.given_us.set(Some(now_us));
    }

    /// Other workers: the latest directive, and a time at which no older one held.
    pub fn read(&mut self) -> Option<(u64, Directive)> {
        // The time comes first, since the lead writes it last.
        Some((self.shared.given_us.get()?, *self.lead.as_mut()?.0.read()))
    }

    /// Publishes this worker's report, at the end of a loop.
    pub fn report(&mut self, report: &WorkerReport) {
        if let Some((_, to)) = self.lead.as_mut().filter(|_| *report != self.report) {
            to.write(*report);
        }
        self.report = *report;
    }

    /// Lead: all reports in one, and the longest stall of a worker, be it over or not.
    pub fn survey(&mut self, now_us: u64) -> (WorkerReport, u64) {
        let mut all = self.report;
        self.others.iter_mut().for_each(|(_, from)| all.merge(from.read()));
        let stalls = self.shared.workers.iter().map(|worker| {
            let quiet_us = worker.alive_us.get().map_or(0, |at_us| now_us.saturating_sub(at_us));
            quiet_us.max(worker.stalled_us.swap(0, Relaxed))
        });
        (all, stalls.max().unwrap_or(0))
    }

    /// This worker begins a loop.
    pub fn tick(&self, now_us: u64) {
        self.mine().alive_us.set(Some(now_us));
    }

    /// This worker stood still for so long. Comes before the [`tick`](Self::tick) that ends the stall.
    pub fn stalled(&self, for_us: u64) {
        self.mine().stalled_us.fetch_max(for_us, Relaxed);
    }

    /// Lead: the service address is claimed in this epoch, or not at all.
    pub fn serve(&self, epoch: Option<Epoch>) {
        self.shared.serving_epoch.set(epoch.map(|epoch| epoch.0));
    }

    /// Whether the service address is claimed in `epoch`.
    pub fn serves(&self, epoch: Epoch) -> bool {
        self.shared.serving_epoch.get() == Some(epoch.0)
    }

    /// This worker has nothing left to apply for the takeover of `epoch`.
    pub fn applied(&self, epoch: Epoch) {
        self.mine().applied_epoch.set(Some(epoch.0));
    }

    /// Whether that holds for all workers.
    pub fn all_applied(&self, epoch: Epoch) -> bool {
        self.shared.workers.iter().all(|worker| worker.applied_epoch.get() == Some(epoch.0))
    }

    /// This worker holds a shard from now on.
    pub fn own(&self, shard: &Shard) {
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
    pub fn clients_heard(&self, now_us: u64) {
        self.mine().clients_heard_us.set(Some(now_us));
    }

    /// This worker applied segments of clients.
    pub fn clients_logged(&self, now_us: u64) {
        self.mine().clients_logged_us.set(Some(now_us));
    }

    /// Lead: when any worker last did either.
    pub fn clients_heard_and_logged(&self) -> (Option<u64>, Option<u64>) {
        self.shared.workers.iter().fold((None, None), |(heard, logged), worker| {
            (heard.max(worker.clients_heard_us.get()), logged.max(worker.clients_logged_us.get()))
        })
    }

    fn mine(&self) -> &OfWorker {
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
        let mut boards = Board::all(2, 1);
        boards.iter_mut().zip(&reports).for_each(|(board, report)| board.report(report));
        boards[0].survey(0).0
    }

    #[test]
    fn worker_reads_the_latest_directive() {
        let mut boards = Board::all(2, 1);
        assert_eq!(boards[1].read(), None);
        let of = |epoch| Directive { epoch: Epoch(epoch), ..Directive::SPARE };
        (1..10).for_each(|epoch| boards[0].publish(42, &of(epoch), &of(epoch - 1)));
        assert_eq!(boards[1].read(), Some((42, of(9))));
        boards[0].publish(43, &of(9), &of(9));
        assert_eq!(boards[1].read(), Some((43, of(9))));
    }

    #[test]
    fn worker_that_stands_still_counts_as_a_stall() {
        let mut boards = Board::all(2, 1);
        boards[1].tick(40);
        assert_eq!(boards[0].survey(100).1, 60);
        boards[1].stalled(77);
        boards[1].tick(100);
        assert_eq!(boards[0].survey(100).1, 77, "also after it woke up");
        assert_eq!(boards[0].survey(100).1, 0, "but once");
    }

    #[test]
    fn success_needs_all_workers_and_failure_one() {
        let done = |number: u32| WorkerReport {
            session_open: true,
            log_applied: true,
            quiet: number,
            removal_ready: number,
            exchanged: [None, Some(Epoch(number.into())), None],
            last_kick_us: Some(number.into()),
            ..WorkerReport::default()
        };
        assert_eq!(merged([done(3), done(3)]), done(3));
        let behind = WorkerReport { quiet: 0, removal_ready: 0, exchanged: [None; 3], ..done(3) };
        assert_eq!(merged([done(2), done(3)]), behind);
        let mismatch =
            Some(Mismatch { shard: 3, position: Default::default(), primary: 1, ours: 2 });
        let failed = WorkerReport { mismatch, refused_log: true, ..WorkerReport::default() };
        assert_eq!(merged([done(3), failed]), failed);
        let waits =
            |unconfirmed_since_us| WorkerReport { unconfirmed_since_us, ..Default::default() };
        assert_eq!(
            merged([[Some(9), None, Some(3)], [Some(5), None, None]].map(waits)),
            waits([Some(5), None, Some(3)])
        );
    }

    #[test]
    fn takeover_waits_for_every_worker() {
        let boards = Board::all(2, 1);
        boards[0].applied(Epoch(4));
        assert!(!boards[0].all_applied(Epoch(4)));
        boards[1].applied(Epoch(4));
        assert!(boards[0].all_applied(Epoch(4)) && !boards[0].all_applied(Epoch(5)));
        boards[0].serve(Some(Epoch(4)));
        assert!(boards[1].serves(Epoch(4)) && !boards[1].serves(Epoch(5)));
        boards[0].serve(None);
        assert!(!boards[1].serves(Epoch(4)));
    }
}
