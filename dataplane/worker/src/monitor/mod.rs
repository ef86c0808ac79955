//! Runs the health checks in the main worker's poll loop. Every node checks from its own address regardless of its
//! role, so a backup knows whether it could serve. Check traffic is neither logged nor gated. The primary logs the
//! results as commands to its shards ([`Monitor::sync_shards`]).

mod egress;
pub(crate) mod overload;
pub(crate) mod traffic;
pub(crate) mod unserved;
mod watch;

use std::ops::Range;
use std::sync::Arc;

use arrayvec::ArrayVec;
use contract::{Outcomes, Path};
use engine::addr::Flow;
use engine::shard::Shard;
use engine::wire::Checksums;
use engine::wire::ethernet;
use engine::wire::segment::Segment;

use crate::checks::{Finding, Findings, Prober};
use crate::config::WorkerConfig;
use crate::events::Event;
use crate::io::{Io, MAIN_WORKER};
use crate::nic::{BURST, Frame, Nic};
use crate::replica::Replica;
use crate::replica::shards::Shards;

use self::egress::CheckEgress;
use self::watch::Watch;

/// Interval at which the shards' backend states are compared with the check results.
const SYNC_INTERVAL_US: u64 = 10_000;

pub(crate) struct Monitor<F> {
    pub findings: Arc<Findings>,
    runs_checks: bool,
    /// The checker, present on the main worker if any checks are configured.
    checker: Option<Checker<F>>,
    next_sync_us: u64,
    /// The shard with which the comparison continues, or 0 if it is complete.
    next_shard: usize,
    /// A state transfer to this node has been in progress since the shards were last compared with the results.
    was_joining: bool,
    pub summary: CheckSummary,
    first_results_deadline_us: Option<u64>,
}

/// The part of a [`Report`](contract::Report) that concerns the health checks.
#[derive(Clone, Copy)]
pub(crate) struct CheckSummary {
    pub outcomes: Outcomes,
    /// Some first results are missing, and their deadline has not passed.
    pub awaits_results: bool,
}

struct Checker<F> {
    prober: Prober,
    watch: Watch,
    /// Frames with health check segments that were received in this iteration.
    received: ArrayVec<F, BURST>,
}

impl<F: Frame> Monitor<F> {
    pub fn new(runs_checks: bool, node: &WorkerConfig, findings: &Arc<Findings>) -> Monitor<F> {
        let findings = Arc::clone(findings);
        let checker = || Checker {
            prober: Prober::new(Arc::clone(&findings), node.lan.clone(), node.incarnation.0),
            watch: Watch::new(findings.checks.len()),
            received: ArrayVec::new(),
        };
        let checker = (runs_checks && !findings.checks.is_empty()).then(checker);
        let summary = CheckSummary {
            outcomes: Outcomes::default(),
            awaits_results: findings.first_results_us() > 0,
        };
        Monitor {
            findings,
            runs_checks,
            checker,
            next_sync_us: 0,
            next_shard: 0,
            was_joining: false,
            summary,
            first_results_deadline_us: None,
        }
    }

    /// Switches to a new configuration, keeping the results for the backends that remain.
    fn reconfigure<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        findings: &Arc<Findings>,
        io: &mut Io<N>,
    ) {
        let old = std::mem::replace(self, Monitor::new(self.runs_checks, &io.node, findings));
        self.was_joining = old.was_joining;
        if let Some(new) = &mut self.checker {
            new.prober.inherit_results(old.checker.as_ref().map(|old| &old.prober));
        }
        if let Some(mut old) = old.checker.filter(|_| !io.silent) {
            let Io { ports, counters, .. } = io;
            old.prober.stop(now_us, &mut CheckEgress { now_us, lan: &mut ports.lan, counters });
        }
    }

    /// Handles a segment for the node's own address. Drops it silently unless it belongs to a health check.
    pub fn receive<N: Nic<Frame = F>>(
        &mut self,
        flow: &Flow,
        packet: Range<usize>,
        mut frame: F,
        io: &mut Io<N>,
    ) {
        if !self.findings.is_check_flow(flow) {
            io.counters.drop_protocol += 1;
            return;
        }
        let Some(checker) = &mut self.checker else {
            return io.hand_off(MAIN_WORKER, Path::Lan, frame);
        };
        frame.truncate(packet.end);
        if checker.received.try_push(frame).is_err() {
            io.counters.drop_back_pressure += 1;
            io.frame_loss.report();
        }
    }

    /// Processes received segments and starts the checks that are due. Does nothing except on the main worker.
    pub fn run<N: Nic<Frame = F>>(&mut self, now_us: u64, io: &mut Io<N>) {
        let Some(Checker { prober, received, .. }) = &mut self.checker else { return };
        if io.silent {
            received.clear();
            return prober.pause(now_us);
        }
        prober.set_loss_reports(io.frame_loss.reports());

        let Io { ports, counters, .. } = io;
        let mut egress = CheckEgress { now_us, lan: &mut ports.lan, counters };
        let packets = received.iter().filter_map(|frame| frame.bytes().get(ethernet::HEADER_LEN..));
        let segments = packets.filter_map(|packet| Segment::parse(packet, Checksums::Trusted).ok());
        // Segments of a closed connection get another RST, in case the original RST was lost.
        let segments: ArrayVec<Segment<'_>, BURST> = segments.collect();
        prober.step(now_us, &segments, &mut egress);
        drop(segments);
        received.clear();
    }

    /// Records that the shards, and with them the backends' states, are arriving from a peer.
    pub fn record_joining(&mut self) {
        if !std::mem::replace(&mut self.was_joining, true) {
            self.checker.iter_mut().for_each(|checker| checker.prober.require_confirmation());
        }
    }

    /// Applies the check results to the shards while this node is active.
    pub fn sync_shards<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        replica: &mut Replica<N>,
        io: &mut Io<N>,
    ) {
        let findings = replica.upcoming_checks().unwrap_or(&replica.stepper.config.checks);
        if !Arc::ptr_eq(&self.findings, findings) {
            self.reconfigure(now_us, findings, io);
        }
        // The first shard comes with the rest of the work. Large ones after it take a call each.
        let first = std::mem::take(&mut self.next_shard);
        if !replica.switch_when_checked(now_us, false) || first == 0 && now_us < self.next_sync_us {
            return;
        }
        if first == 0 {
            self.next_sync_us = now_us + SYNC_INTERVAL_US;
            self.update_checks(now_us, replica, io);
        }

        let shards = replica.stepper.next_shards(first);
        if shards.end < replica.stepper.shards.slots.len() && replica.stepper.ownership.serves() {
            self.next_shard = shards.end;
        }
        let all_applied =
            replica.apply_findings(&self.findings, shards, io, |command, check, io| {
                if let Some(Checker { prober, .. }) = &self.checker {
                    let fault = check.and_then(|check| prober.fault(check, command.backend));
                    watch::report(now_us, command, fault, io);
                }
            });
        if !all_applied {
            self.next_sync_us = now_us;
        }

        if first == 0
            && let Some(Checker { watch, prober, .. }) = &mut self.checker
        {
            watch.poll(now_us, &self.findings, replica, io);
            self.summary.outcomes = match replica.upcoming_checks() {
                // The indices of an upcoming configuration would mean nothing to the peers.
                Some(_) => Outcomes::default(),
                None => prober.settled_outcomes(now_us),
            };
        }
    }

    /// Returns whether [`sync_shards`](Self::sync_shards) has left shards for its next call.
    pub fn is_syncing(&self) -> bool {
        self.next_shard > 0
    }

    /// Adapts the checks to the first shard, and reports their first results.
    fn update_checks<N: Nic<Frame = F>>(
        &mut self,
        now_us: u64,
        replica: &Replica<N>,
        io: &mut Io<N>,
    ) {
        if self.summary.awaits_results {
            let deadline_us = self
                .first_results_deadline_us
                .get_or_insert(now_us + self.findings.first_results_us());
            self.summary.awaits_results = now_us < *deadline_us && self.findings.lacks_results();
        }

        // Skip a shard that has not applied the current configuration yet, since its pool indices
        // may differ.
        let Shards { slots, known, .. } = &replica.stepper.shards;
        let slot = slots.first().filter(|slot| slot.settings == known.current);
        if io.index == MAIN_WORKER
            && let Some(slot) = slot
        {
            self.adopt_addresses(now_us, &slot.shard);
        }
        // This covers the backends with host names, whose addresses arrive with the shards.
        if self.was_joining {
            self.was_joining = slot.is_none();
            if let Some(checker) = &mut self.checker {
                checker.prober.require_confirmation();
            }
        }
        if let Some(slot) = slot {
            self.report_first_failures(now_us, &slot.shard, replica.stepper.ownership.serves(), io);
        }
    }

    /// Directs the checks to the backend addresses that `shard` uses.
    fn adopt_addresses(&mut self, now_us: u64, shard: &Shard) {
        self.findings.update_addresses(|pool| shard.pools().backends_of(pool));
        if let Some(checker) = &mut self.checker {
            checker.prober.check_new_addresses(now_us);
        }
    }

    /// Reports the new backends whose first result is a failure. The shards have started them as
    /// down, so no command will report that they fail.
    fn report_first_failures<N: Nic>(
        &mut self,
        now_us: u64,
        shard: &Shard,
        is_serving: bool,
        io: &mut Io<N>,
    ) {
        let Some(Checker { prober, .. }) = &mut self.checker else { return };
        prober.take_first_results(|pool, backend, fault| {
            let counts = shard.pools().backends_of(pool).nth(backend.into());
            let is_down = counts.is_some_and(|counts| counts.down);
            if is_down
                && is_serving
                && let Some(fault) = fault
            {
                io.events.emit(now_us, Event::BackendDown { pool, backend, fault });
            }
        });
    }

    /// Returns when the next check is due. Returns `None` unless this worker runs the checks.
    pub fn next_deadline_us(&self) -> Option<u64> {
        self.checker.as_ref().map(|checker| checker.prober.next_deadline_us())
    }

    /// Returns the health status of each backend. The result is empty unless this worker runs the checks.
    pub fn findings<N: Nic>(
        &self,
        now_us: u64,
        replica: &Replica<N>,
    ) -> impl Iterator<Item = Finding> {
        let is_down = |pool, backend| {
            let pools = replica.stepper.shards.slots.first()?.shard.pools();
            Some(pools.backends_of(pool).nth(backend)?.down)
        };
        let checker = self.checker.iter().filter(|_| replica.upcoming_checks().is_none());
        checker.flat_map(move |checker| checker.prober.findings(now_us, is_down))
    }
}
