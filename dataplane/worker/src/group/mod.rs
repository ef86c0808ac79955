//! One worker's part of a group: the replica, and the code that feeds it frames, directives and queries.

mod backend_scans;
pub(crate) mod handshakes;
mod inspect;
mod main_worker;
mod receive;

use std::sync::Arc;

use contract::Directive;
use crossbeam::channel::Receiver;

use crate::control_plane::ControlPlane;
use crate::io::{Io, MAIN_WORKER};
use crate::mailbox::earliest;
use crate::monitor::Monitor;
use crate::monitor::overload::OverloadWatch;
use crate::monitor::traffic::{Cooldowns, PathSampler};
use crate::monitor::unserved::Unserved;
use crate::nic::Nic;
use crate::query::Query;
use crate::replica::{Replica, State, Stepper};

use self::backend_scans::BackendScans;
use self::inspect::PartialSummary;
use self::main_worker::MainWorker;
pub(crate) use self::receive::strip_priority;

/// One worker's part of a group.
pub struct Group<N: Nic> {
    pub(crate) replica: Replica<N>,
    pub(crate) monitor: Monitor<N::Frame>,
    main: MainWorker,
    queries: Receiver<Query>,
    /// Further queries wait for this one.
    partial_summary: Option<PartialSummary>,
    unserved: Unserved,
    overload: OverloadWatch,
    scans: BackendScans,
    cooldowns: Cooldowns,
    paths: PathSampler,
    /// End time of the most recent stall. Directives published before then are not trusted.
    stalled_until_us: u64,
}

impl<N: Nic> Group<N> {
    pub(crate) fn new(
        replica: Replica<N>,
        queries: Receiver<Query>,
        unserved: Unserved,
        io: &Io<N>,
    ) -> Group<N> {
        let monitor = Monitor::new(
            io.index == MAIN_WORKER && replica.stepper.ownership.group == 0,
            &io.node,
            &replica.stepper.config.checks,
        );
        let main = MainWorker::default();
        let overload = OverloadWatch::default();
        let scans = BackendScans::default();
        Group {
            replica,
            monitor,
            main,
            queries,
            partial_summary: None,
            unserved,
            overload,
            scans,
            cooldowns: Cooldowns::default(),
            paths: PathSampler::default(),
            stalled_until_us: 0,
        }
    }

    /// Records that the poll loop stalled for longer than the detection timeout.
    pub(crate) fn note_stall(&mut self, now_us: u64, for_us: u64) {
        self.replica.mailbox.record_stall(for_us);
        self.replica.stepper.ownership.trusted = false;
        self.stalled_until_us = now_us;
    }

    /// Fetches and applies the directive. The main worker polls the control plane; the others read the mailbox.
    pub(crate) fn update_directive(
        &mut self,
        now_us: u64,
        gap_us: u64,
        control_plane: Option<&mut impl ControlPlane>,
        io: &mut Io<N>,
    ) {
        let (trusted, directive): (bool, Directive) = match control_plane {
            Some(control_plane) => (
                true,
                self.main.poll(
                    now_us,
                    gap_us,
                    self.monitor.summary,
                    control_plane,
                    &mut self.replica,
                    io,
                ),
            ),
            None => {
                let Some((published_us, directive)) = self.replica.mailbox.read() else { return };
                self.replica.mailbox.read_secrets(&mut self.replica.stepper.log.secrets);
                if let Some(orders) = self.replica.mailbox.take_orders() {
                    self.replica.decisions.set_orders(orders);
                }
                // If the main worker has stalled, its directive may be stale: the node may no longer be primary.
                let fresh = now_us.saturating_sub(published_us) <= io.node.detection_timeout_us;
                (fresh && published_us >= self.stalled_until_us, directive)
            }
        };
        self.replica.stepper.ownership.trusted = trusted;
        self.replica.apply_directive(now_us, directive, io);
    }

    /// Runs one iteration of the current role and sends the log. Returns whether there was any work.
    pub(crate) fn work(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let replica = &mut self.replica;
        let busy = match replica.state {
            State::Spare => false,
            State::Joining => {
                self.monitor.record_joining();
                replica.join(now_us, io)
            }
            State::Following => replica.follow(now_us, io),
            State::Applying { .. } | State::Ready => {
                replica.take_over(now_us, io);
                if replica.stepper.ownership.serves() {
                    replica.serve(now_us, io);
                }
                true
            }
            State::Serving => replica.stepper.ownership.serves() && replica.serve(now_us, io),
        };
        let has_passed = replica.routed.is_some() && replica.poll_routed(now_us, io);
        replica.stepper.log.send(now_us, io);
        busy || has_passed
    }

    /// Returns whether the shards are serving clients, with the settings and the decisions that are in effect.
    #[must_use]
    pub fn is_stepping(&self) -> bool {
        self.replica.stepper.ownership.serves() && !self.replica.blocked
    }

    /// Returns whether housekeeping has work that should not wait for its next period.
    pub(crate) fn needs_housekeeping(&self) -> bool {
        !self.queries.is_empty() || self.partial_summary.is_some() || self.monitor.is_syncing()
    }

    pub(crate) fn housekeeping(&mut self, now_us: u64, io: &mut Io<N>) {
        if !self.replica.reload.take_yield() {
            self.handle_queries(now_us, io);
        }
        self.replica.stepper.end_unused_leases();
        self.replica.expire_queued(now_us, io);
        self.replica.stepper.log.resolve_peers(now_us, io);
        self.overload.poll(now_us, &mut self.replica, io);
        self.unserved.poll(now_us, &self.replica, io);
        self.paths.poll(now_us, &mut self.replica.stepper);

        let is_reloading = self.replica.upcoming_checks().is_some()
            || !Arc::ptr_eq(&self.monitor.findings, &self.replica.stepper.config.checks);
        if is_reloading || self.scans.is_due(now_us) {
            self.scan_backends(now_us, io);
        }
    }

    fn scan_backends(&mut self, now_us: u64, io: &mut Io<N>) {
        if !self.monitor.is_syncing() {
            // All shards have the same backends, so the first shard is sufficient.
            let pools = self.shards().take(1).flat_map(|shard| shard.pools().backends());
            io.resolve_backends(now_us, pools.flatten().filter_map(|backend| backend.addr));
        }
        self.monitor.sync_shards(now_us, &mut self.replica, io);
        self.cooldowns.poll(now_us, &mut self.replica);

        // A shard's queue holds only a few commands, so further changes may be waiting.
        let Stepper { shards, config, .. } = &self.replica.stepper;
        if !self.monitor.is_syncing() && shards.slots.iter().all(|slot| slot.commands.is_empty()) {
            let backends = config.shard.pools.iter().map(|pool| pool.backends.len()).sum();
            self.scans.pause(now_us, backends);
        }
    }

    /// Copies the node-wide state that only the first group can observe.
    pub(crate) fn sync_from_first_group(&mut self, first: &Replica<N>) {
        let ownership = &mut self.replica.stepper.ownership;
        if let (true, Some(own), Some(first)) =
            (ownership.vips.is_empty(), &mut ownership.conflict, &first.stepper.ownership.conflict)
        {
            own.served_elsewhere_us = first.served_elsewhere_us;
        }
    }

    pub(crate) fn next_deadline_us(&self, io: &Io<N>) -> Option<u64> {
        let Replica { stepper: Stepper { ownership, log, shards, .. }, mailbox, .. } =
            &self.replica;
        let serves = ownership.serves();
        let sessions = log.channels.iter().map(|channel| channel.session.next_deadline_us());
        let conflict = ownership.conflict.as_ref().filter(|_| !ownership.is_silent());
        let others = [
            shards.next_deadline_us().filter(|_| serves && !self.replica.blocked),
            mailbox.next_deadline_us(),
            self.replica.routed_deadline_us(),
            ownership.claim.map(|claim| claim.announcer.next_deadline_us()).filter(|_| serves),
            conflict.map(|conflict| conflict.next_deadline_us(serves)),
            self.monitor.next_deadline_us().filter(|_| !io.silent),
        ];
        sessions.chain(others).fold(None, earliest)
    }
}

impl<N: Nic> std::fmt::Debug for Group<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Replica { state, directive, .. } = &self.replica;
        f.debug_tuple("Group").field(state).field(directive).finish()
    }
}
