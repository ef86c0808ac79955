//! Checks that each connection ends successfully, and that it makes progress once all faults have ended.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{CheckResult, World};
use crate::check::segment::flags;
use crate::host::work::{Job, JobResult, Work};
use crate::net::{Direction, Station};
use crate::plan::AMPLE_BLOCKS;
use crate::time::S;
use crate::wire::Header;

/// Time within which each connection must make progress: twice a client's maximum retransmission timeout.
const STALL_TIMEOUT_NS: u64 = 130 * S;
/// The stall timeout for a connection that may wait for five of a node's maximum RTOs: four to detect a black hole, and
/// one more to get through. If memory is scarce, a vanished client can also hold all of it until it times out.
const LONG_STALL_TIMEOUT_NS: u64 = 610 * S;
/// Time after the faults within which a bystander must have finished. No vanished client has been reset by then.
const BYSTANDER_TIMEOUT_NS: u64 = 10 * S;
/// Time after which clients reset connections that are still running. Some clients wait a minute after each loss.
const MAX_LIFETIME_NS: u64 = 1200 * S;
/// Idle time after which a client whose backend was lost is assumed never to receive anything again.
const CUT_OFF_NS: u64 = 60 * S;
/// Time after which a client that an access list denies stops retransmitting its SYN.
const DENIED_NS: u64 = 2 * S;

/// Tracks the acknowledgments that pass through the clients' NICs.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The highest ACK and the time at which it was first seen, keyed by client host, port and direction.
    acks: BTreeMap<(usize, u16, Direction), (u32, u64)>,
    /// The reason why the checker made a client give up, if it did.
    pub excuse: Option<&'static str>,
    /// Whether connections may be forwarded. Forwarded connections outlive a reload that disables forwarding.
    forwards: bool,
}

impl Progress {
    pub fn new(forwards: bool) -> Progress {
        Progress { forwards, ..Progress::default() }
    }

    /// Records an undamaged frame that a client's NIC sends or receives.
    pub fn record(
        &mut self,
        now_ns: u64,
        host: usize,
        client: IpAddr,
        direction: Direction,
        frame: &[u8],
    ) {
        let Some(header) = Header::read(frame) else { return };
        let (address, port) =
            if direction == Direction::In { header.destination } else { header.source };
        // After a takeover, a node probes forwarded connections with arbitrary sequence numbers.
        if address != client || !header.has(flags::ACK) || header.seq == header.ack {
            return;
        }
        let highest = self.acks.entry((host, port, direction)).or_insert((header.ack, now_ns));
        if header.ack.wrapping_sub(highest.0).cast_signed() > 0 {
            *highest = (header.ack, now_ns);
        }
    }

    /// Returns the time at which an ACK last advanced on this connection.
    pub fn last_advance_ns(&self, host: usize, port: u16) -> u64 {
        let acks = self.acks.range((host, port, Direction::Out)..=(host, port, Direction::In));
        acks.map(|(_, (_, at_ns))| *at_ns).max().unwrap_or(0)
    }

    /// Returns the time at which an ACK last advanced on any connection.
    pub fn latest_ns(&self) -> u64 {
        self.acks.values().map(|(_, at_ns)| *at_ns).max().unwrap_or(0)
    }
}

/// The checker's assessment of a connection that is still open.
enum Liveness {
    Progressing,
    /// The connection may never finish, so its client gives up. With a reason, the world counts as excused.
    GiveUp(Option<&'static str>),
    Stuck,
}

impl World {
    /// Returns the group of a client's connection.
    pub(super) fn group_of_job(&self, host: usize, number: usize, job: &Job) -> usize {
        let host = &self.hosts[host];
        self.plan
            .group_between([host.remote_endpoint(job), host.local_endpoint(number)])
            .unwrap_or(0)
            .into()
    }

    /// Checks each connection after the faults have ended at `faults_end_ns`. Returns whether all have finished.
    pub(super) fn check_jobs(&mut self, faults_end_ns: u64) -> Result<bool, String> {
        let (mut all_finished, mut to_reset) = (true, Vec::new());
        for host in (0..self.hosts.len()).filter(|host| !self.vanished[*host]) {
            for (number, job) in self.hosts[host].jobs().into_iter().enumerate() {
                if job.result.is_some() {
                    self.check_end(host, number, job)?;
                    continue;
                }
                all_finished = false;
                match self.check_open(host, number, job, faults_end_ns) {
                    Liveness::Progressing => {}
                    Liveness::GiveUp(excuse) => to_reset.push((host, number, excuse)),
                    Liveness::Stuck => return Err(self.describe_stuck(host, number)),
                }
            }
        }
        for (host, number, excuse) in to_reset {
            self.trace
                .note(self.now_ns, format_args!("client {host} gave up on connection {number}"));
            self.hosts[host].job_mut(number).give_up();
            self.host_due_ns[host] = self.now_ns;
            self.progress.excuse = self.progress.excuse.or(excuse);
        }
        Ok(all_finished)
    }

    fn check_end(&self, host: usize, number: usize, job: &Job) -> CheckResult {
        let Some(JobResult::Lost(reason)) = job.result else { return Ok(()) };
        let excuse = self.groups[self.group_of_job(host, number, job)].excuse;
        if excuse.is_some_and(|(_, since_ns)| since_ns <= job.progress_ns)
            || self.is_excused_without_tls(job)
        {
            return Ok(());
        }
        if self.excuse_tls(job).is_some() {
            return self.check_tls_loss_reported(job);
        }
        Err(format!("client {host}: connection was {reason}: {job:?}"))
    }

    fn check_open(&self, host: usize, number: usize, job: &Job, faults_end_ns: u64) -> Liveness {
        let (_, port) = self.hosts[host].local_endpoint(number);
        let idle_ns = self.now_ns
            - self.progress.last_advance_ns(host, port).max(job.progress_ns).max(faults_end_ns);
        let may_starve =
            self.vanished.contains(&true) && self.plan.machines[0].shard.pool_blocks < AMPLE_BLOCKS;
        let may_wait_long = may_starve || self.plan.has_black_hole(host);
        let timeout_ns = if may_wait_long { LONG_STALL_TIMEOUT_NS } else { STALL_TIMEOUT_NS };
        // The only segment that notifies a relay of a lost backend can itself be lost.
        let is_cut_off = idle_ns > CUT_OFF_NS && self.is_excused(job);
        let is_dropped =
            idle_ns > DENIED_NS && job.times.connected_ns.is_none() && self.may_be_denied(job);
        let is_late_bystander =
            self.plan.has_bystanders && self.now_ns > faults_end_ns + BYSTANDER_TIMEOUT_NS;

        if is_cut_off || is_dropped || self.is_lost(self.group_of_job(host, number, job)) {
            Liveness::GiveUp(None)
        } else if idle_ns > timeout_ns && self.overflows_client_queue(host, job) {
            Liveness::GiveUp(Some(
                "the endpoints of a forwarded connection overflowed the client's queue",
            ))
        } else if idle_ns > timeout_ns || is_late_bystander {
            Liveness::Stuck
        } else if self.now_ns > faults_end_ns + MAX_LIFETIME_NS {
            Liveness::GiveUp(Some("a connection was too slow to finish"))
        } else {
            Liveness::Progressing
        }
    }

    /// Returns whether a forwarded connection overflows its client's queue. Endpoints without congestion control
    /// retransmit whole windows in lockstep, so the same connection's packets are dropped every time. Only the
    /// client's own links are checked, so a packet storm from the nodes still fails the test.
    fn overflows_client_queue(&self, host: usize, job: &Job) -> bool {
        let was_full = |direction| {
            self.network.full_ns((Station::Host(host), direction))
                > self.now_ns - STALL_TIMEOUT_NS / 2
        };
        self.progress.forwards
            && matches!(job.plan().work, Work::Exchange(_))
            && (was_full(Direction::In) || was_full(Direction::Out))
    }

    fn describe_stuck(&self, host: usize, number: usize) -> String {
        let client = &self.hosts[host];
        let ((_, port), job) = (client.local_endpoint(number), client.jobs()[number]);
        format!("client {host}: no progress on port {port}: {job:?}\n  {}", client.describe(number))
    }
}
