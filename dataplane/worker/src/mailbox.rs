//! Wait-free state shared by the workers of one group. The main worker publishes the directive, and the other workers
//! publish their reports.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64};

use contract::decisions::Orders;
use contract::{Directive, Epoch, LinkSecrets, MAX_PEERS, Mismatch};
use crossbeam::utils::CachePadded;
use engine::shard::Shard;
use triple_buffer::{Input, Output, triple_buffer};

use crate::remembered::RememberedShards;

/// Minimum interval at which the main worker reads the other workers' state. Each read moves cache lines between cores,
/// which would slow down every worker if it happened in each iteration.
const COLLECT_INTERVAL_US: u64 = 50;

/// One worker's handle to the shared state.
#[derive(Debug)]
pub(crate) struct Mailbox {
    worker: u16,
    shared: Arc<Shared>,
    report: WorkerReport,
    has_new_directive: bool,
    has_new_report: bool,
    /// On the main worker, the triple buffers to and from each of the other workers.
    others: Vec<(Input<Directive>, Output<WorkerReport>)>,
    /// On the main worker, the state of the other workers when it was last read.
    collected: Option<Collected>,
    /// On any other worker, the triple buffers from and to the main worker.
    main: Option<(Output<Directive>, Input<WorkerReport>)>,
    /// The triple buffers that carry the link secrets from the main worker to each of the other workers.
    secrets_out: Vec<Input<LinkSecrets>>,
    secrets_in: Option<Output<LinkSecrets>>,
    /// Likewise for the record of decisions.
    orders_out: Vec<Input<Option<Arc<Orders>>>>,
    orders_in: Option<Output<Option<Arc<Orders>>>>,
}

#[derive(Debug)]
struct Collected {
    at_us: u64,
    /// The merged report of the other workers.
    report: WorkerReport,
    /// When the least recently active worker started an iteration.
    alive_us: Option<u64>,
    /// When any worker last received client frames, and last applied some from the log.
    clients_us: (Option<u64>, Option<u64>),
    /// Whether the main worker has used this state again since it was read.
    reused: bool,
}

#[derive(Debug, Default)]
struct Shared {
    /// Time at which the main worker last polled the control plane with the current state of all workers.
    published_us: CachePadded<AtomicOption>,
    /// The epoch in which the main worker claimed the VIP.
    serving_epoch: AtomicOption,
    workers: Box<[CachePadded<WorkerState>]>,
    /// For each shard, the index of the worker that owns it, combined with the [`BY_RANGE`] flag.
    owners: Box<[AtomicU16]>,
    /// Whether a reload may have left connections on ports where no service listens.
    keeps_ports: AtomicBool,
    /// The latest version of the ledger for which the workers have been woken.
    ledger_version: AtomicU64,
    /// The only part with a lock, which is taken when the role changes.
    remembered: RememberedShards,
}

impl Shared {
    fn clients_seen_and_logged(&self) -> (Option<u64>, Option<u64>) {
        self.workers.iter().fold((None, None), |(seen, logged), worker| {
            (seen.max(worker.clients_seen_us.get()), logged.max(worker.clients_logged_us.get()))
        })
    }
}

/// State that is written by one worker and read by the main worker.
#[derive(Debug, Default)]
struct WorkerState {
    alive_us: AtomicOption,
    /// Duration of the longest stall since the main worker last read and reset this value.
    stalled_us: AtomicU64,
    /// When the worker last received client frames destined for another node, and last applied any from the log.
    clients_seen_us: AtomicOption,
    clients_logged_us: AtomicOption,
    /// The epoch of the takeover for which the worker has applied the entire log.
    applied_epoch: AtomicOption,
}

impl WorkerState {
    fn take_stall_us(&self) -> u64 {
        // Load first, because a swap takes the cache line away from its worker even if nothing changes.
        if self.stalled_us.load(Relaxed) == 0 { 0 } else { self.stalled_us.swap(0, Relaxed) }
    }
}

/// An atomic `Option<u64>` that holds a timestamp or an epoch.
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

/// The status that a worker reports to the main worker in each iteration of the poll loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WorkerReport {
    pub unconfirmed_since_us: [Option<u64>; MAX_PEERS],
    pub first_packet_us: Option<u64>,
    pub last_kick_us: Option<u64>,
    pub session_open: bool,
    pub refused_log: bool,
    pub log_applied: bool,
    pub mismatch: Option<Mismatch>,
    /// Number of shards that the worker holds and that have caught up with their log.
    pub shards_held: u16,
    /// Whether the worker is not a spare.
    pub has_role: bool,
    pub transfer_complete: bool,
    pub settled: bool,
    pub transfer_failed: bool,
    pub transferred_bytes: u64,
    /// ID of the quiesce command that the worker has completed, or 0 if there is none.
    pub quiesce_id: u32,
    /// ID of the backup removal plan that is safe to execute, or 0 if there is none.
    pub removal_ready: u32,
    pub exchanged: [Option<Epoch>; MAX_PEERS],
}

impl WorkerReport {
    /// Merges another worker's report into this one. Success requires both workers; a failure of either counts.
    fn merge(&mut self, other: &WorkerReport) {
        self.session_open &= other.session_open;
        self.log_applied &= other.log_applied;
        self.transfer_complete &= other.transfer_complete;
        self.settled &= other.settled;
        self.has_role |= other.has_role;
        self.refused_log |= other.refused_log;
        self.transfer_failed |= other.transfer_failed;
        self.transferred_bytes += other.transferred_bytes;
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
    /// Creates one mailbox per worker. The first belongs to the main worker.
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
            has_new_directive: false,
            has_new_report: false,
            others: Vec::new(),
            collected: None,
            main,
            secrets_out: Vec::new(),
            secrets_in: None,
            orders_out: Vec::new(),
            orders_in: None,
        };
        let mut all = vec![mailbox(0, None)];
        for worker in 1..workers {
            let (directives, reports) = (triple_buffer(&Directive::SPARE), triple_buffer(&report));
            all[0].others.push((directives.0, reports.1));
            let secrets = triple_buffer(&LinkSecrets::default());
            all[0].secrets_out.push(secrets.0);
            let orders = triple_buffer(&None);
            all[0].orders_out.push(orders.0);
            let other = mailbox(worker, Some((directives.1, reports.0)));
            all.push(Mailbox { secrets_in: Some(secrets.1), orders_in: Some(orders.1), ..other });
        }
        all
    }

    /// Publishes the directive computed at `now_us`; `previous` is the last one published. Main worker only.
    pub fn publish(&mut self, now_us: u64, directive: &Directive, previous: &Directive) {
        if !self.others.is_empty() && directive != previous {
            self.others.iter_mut().for_each(|(to, _)| to.write(*directive));
            self.has_new_directive = true;
        }
        // A worker that has stalled must not trust a directive that was computed without knowing about the stall.
        if self.collected.as_ref().is_none_or(|collected| !collected.reused) {
            self.shared.published_us.set(Some(now_us));
        }
    }

    /// Returns the latest directive and a time at which no older directive was still in effect. The main worker must
    /// not call this.
    pub fn read(&mut self) -> Option<(u64, Directive)> {
        // Read the timestamp first, because the main worker writes it last.
        Some((self.shared.published_us.get()?, *self.main.as_mut()?.0.read()))
    }

    /// Publishes new link secrets. Call this before publishing a directive that needs them. Main worker only.
    pub fn publish_secrets(&mut self, secrets: &LinkSecrets) {
        for to in &mut self.secrets_out {
            to.write(secrets.clone());
            // The buffer received in return may hold unread secrets, which would then never be wiped.
            *to.input_buffer_mut() = LinkSecrets::default();
        }
    }

    /// Moves newly published link secrets to `secrets`. Call this after [`read`](Self::read), so that the secrets are
    /// at least as recent as the directive.
    pub fn read_secrets(&mut self, secrets: &mut LinkSecrets) {
        if let Some(from) = &mut self.secrets_in
            && from.update()
        {
            *secrets = std::mem::take(from.output_buffer_mut());
        }
    }

    /// Publishes new orders. Call this before publishing a directive that needs them. Main worker only.
    pub fn publish_orders(&mut self, orders: &Arc<Orders>) {
        self.orders_out.iter_mut().for_each(|to| to.write(Some(Arc::clone(orders))));
        self.has_new_directive = true;
    }

    /// Returns newly published orders. Call this after [`read`](Self::read), so that they are at least as recent.
    #[inline]
    pub fn take_orders(&mut self) -> Option<Arc<Orders>> {
        let from = self.orders_in.as_mut()?;
        if from.update() { from.output_buffer_mut().take() } else { None }
    }

    pub fn report(&mut self, report: &WorkerReport) {
        // These times change with every batch, and matter only once they are old.
        let has_new_times = report.unconfirmed_since_us != self.report.unconfirmed_since_us;
        self.report.unconfirmed_since_us = report.unconfirmed_since_us;
        let is_new = *report != self.report;
        if let Some((_, to)) = self.main.as_mut().filter(|_| is_new || has_new_times) {
            to.write(*report);
        }
        self.has_new_report |= is_new;
        self.report = *report;
    }

    /// Returns whether this worker has published a directive, and whether its report has changed, since the last call.
    pub fn take_news(&mut self) -> (bool, bool) {
        (std::mem::take(&mut self.has_new_directive), std::mem::take(&mut self.has_new_report))
    }

    /// Returns whether no worker has announced this version of the ledger before.
    pub fn announce_ledger(&self, version: u64) -> bool {
        let announced = &self.shared.ledger_version;
        announced.load(Relaxed) < version && announced.fetch_max(version, Relaxed) < version
    }

    /// Returns the merged report of all workers and their longest stall, ended or ongoing. Main worker only.
    pub fn collect_reports(&mut self, now_us: u64) -> (WorkerReport, u64) {
        let mut stalled_us = 0;
        match &mut self.collected {
            Some(last) if now_us.saturating_sub(last.at_us) < COLLECT_INTERVAL_US => {
                last.reused = true;
            }
            _ => {
                self.collected = self.collect(now_us);
                let stalls = self.shared.workers.iter().map(|worker| worker.take_stall_us());
                stalled_us = stalls.max().unwrap_or(0);
            }
        }
        let mut all = self.report;
        let Some(others) = &self.collected else { return (all, stalled_us) };
        all.merge(&others.report);
        (all, stalled_us.max(others.alive_us.map_or(0, |at_us| now_us.saturating_sub(at_us))))
    }

    /// Reads the state of the other workers. Returns `None` if there are none.
    fn collect(&mut self, at_us: u64) -> Option<Collected> {
        let mut reports = self.others.iter_mut().map(|(_, from)| from.read());
        let mut report = *reports.next()?;
        reports.for_each(|other| report.merge(other));
        let alive_us = self.shared.workers.iter().filter_map(|worker| worker.alive_us.get()).min();
        let clients_us = self.shared.clients_seen_and_logged();
        Some(Collected { at_us, report, alive_us, clients_us, reused: false })
    }

    /// Returns when the main worker must run again to read reports that it may have missed.
    pub fn next_deadline_us(&self) -> Option<u64> {
        let last = self.collected.as_ref().filter(|last| last.reused)?;
        Some(last.at_us + COLLECT_INTERVAL_US)
    }

    /// Records that this worker has started an iteration of the poll loop.
    pub fn tick(&self, now_us: u64) {
        self.own_state().alive_us.set(Some(now_us));
    }

    /// Records a stall of this worker. Must be called before the [`tick`](Self::tick) that ends the stall.
    pub fn record_stall(&self, duration_us: u64) {
        self.own_state().stalled_us.fetch_max(duration_us, Relaxed);
    }

    pub fn set_serving_epoch(&self, epoch: Option<Epoch>) {
        self.shared.serving_epoch.set(epoch.map(|epoch| epoch.0));
    }

    /// Returns whether the VIP is claimed in `epoch`.
    pub fn serves(&self, epoch: Epoch) -> bool {
        self.shared.serving_epoch.get() == Some(epoch.0)
    }

    /// Records that this worker has applied its entire log for the takeover in `epoch`.
    pub fn set_applied(&self, epoch: Epoch) {
        self.own_state().applied_epoch.set(Some(epoch.0));
    }

    /// Returns whether every worker has applied its entire log for the takeover in `epoch`.
    pub fn all_applied(&self, epoch: Epoch) -> bool {
        self.shared.workers.iter().all(|worker| worker.applied_epoch.get() == Some(epoch.0))
    }

    pub fn set_owner(&self, shard: &Shard) {
        self.shared.owners[usize::from(shard.index())].store(self.worker, Release);
    }

    /// Returns the owning worker of each shard. The result is valid only once [all workers have
    /// applied](Self::all_applied) their logs.
    pub fn owners(&self) -> impl Iterator<Item = u16> {
        self.shared.owners.iter().map(|owner| owner.load(Acquire))
    }

    /// Records that there may now be connections on ports where no service listens.
    pub fn keep_ports(&self) {
        self.shared.keeps_ports.store(true, Relaxed);
    }

    /// Returns whether there may be connections on ports where no service listens.
    pub fn keeps_ports(&self) -> bool {
        self.shared.keeps_ports.load(Relaxed)
    }

    pub fn record_clients_seen(&self, now_us: u64) {
        self.own_state().clients_seen_us.set(Some(now_us));
    }

    pub fn record_clients_logged(&self, now_us: u64) {
        self.own_state().clients_logged_us.set(Some(now_us));
    }

    /// Returns two timestamps: the last time a worker received client frames, and the last time one applied client
    /// frames from the log. With several workers, they are those of the last collection. Main worker only.
    pub fn clients_seen_and_logged(&self) -> (Option<u64>, Option<u64>) {
        match &self.collected {
            Some(last) => last.clients_us,
            None => self.shared.clients_seen_and_logged(),
        }
    }

    pub fn remembered(&self) -> &RememberedShards {
        &self.shared.remembered
    }

    fn own_state(&self) -> &WorkerState {
        &self.shared.workers[usize::from(self.worker)]
    }
}

pub(crate) fn earliest(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (one, other) => one.or(other),
    }
}

/// Returns the worker that receives the datagrams of session channel `channel` and, on a backup, applies its records.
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
        mailboxes[1].tick(200);
        assert_eq!(
            mailboxes[0].collect_reports(200).1,
            77,
            "the stall is still reported after the worker resumes"
        );
        assert_eq!(mailboxes[0].collect_reports(200).1, 0, "a stall is reported only once");
    }

    #[test]
    fn directive_is_dated_by_the_last_collection() {
        let mut mailboxes = Mailbox::all(2, 1);
        let mut poll = |now_us| {
            mailboxes[0].collect_reports(now_us);
            mailboxes[0].publish(now_us, &Directive::SPARE, &Directive::SPARE);
            (mailboxes[1].read().map(|(at_us, _)| at_us), mailboxes[0].next_deadline_us())
        };
        assert_eq!(poll(100), (Some(100), None));
        assert_eq!(poll(110), (Some(100), Some(150)));
        assert_eq!(poll(150), (Some(150), None));
    }

    #[test]
    fn client_times_of_other_workers_are_read_once_per_interval() {
        let mut mailboxes = Mailbox::all(2, 1);
        let mut poll = |now_us| {
            mailboxes[1].record_clients_seen(now_us);
            mailboxes[0].collect_reports(now_us);
            mailboxes[0].clients_seen_and_logged().0
        };
        assert_eq!([poll(100), poll(110), poll(150)], [Some(100), Some(100), Some(150)]);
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
