//! Checks that each connection ends well, and that it advances once no fault is left.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{Verdict, World};
use crate::check::segment::flags;
use crate::host::work::{End, Job, Work};
use crate::net::{Place, Way};
use crate::plan::AMPLE_BLOCKS;
use crate::time::S;
use crate::wire::Header;

/// Each connection advances within this time: twice the longest retransmission timeout of a client.
const PATIENCE_NS: u64 = 130 * S;
/// The same for a connection that waits for five of a node's longest retransmission timeouts. Behind a black hole, four
/// detect it and one more gets through. If memory is scarce, a vanished client can hold all of it until its own end.
const LONG_PATIENCE_NS: u64 = 610 * S;
/// Clients reset the connections that still crawl after this time. Some wait a minute after each loss.
const LIFE_NS: u64 = 1200 * S;
/// A client whose backend is lost, and that has received nothing for this long, never will.
const CUT_OFF_NS: u64 = 60 * S;

/// The acknowledgments that pass the clients' NICs.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The highest one and when it was seen, by the client's host, its port and the direction.
    acks: BTreeMap<(usize, u16, Way), (u32, u64)>,
    /// Why the checker has made a client give up, if it has.
    pub excuse: Option<&'static str>,
    /// Whether connections may be forwarded. They outlive a reload that ends forwarding.
    forwards: bool,
}

impl Progress {
    pub fn new(forwards: bool) -> Progress {
        Progress { forwards, ..Progress::default() }
    }

    /// An undamaged frame passes a client's NIC.
    pub fn note(&mut self, now_ns: u64, host: usize, client: IpAddr, way: Way, frame: &[u8]) {
        let Some(header) = Header::read(frame) else { return };
        let (address, port) = if way == Way::In { header.destination } else { header.source };
        // After a takeover, a node probes forwarded connections with made-up numbers.
        if address != client || !header.has(flags::ACK) || header.seq == header.ack {
            return;
        }
        let highest = self.acks.entry((host, port, way)).or_insert((header.ack, now_ns));
        if header.ack.wrapping_sub(highest.0).cast_signed() > 0 {
            *highest = (header.ack, now_ns);
        }
    }

    /// When an acknowledgment of this connection last rose.
    fn of(&self, host: usize, port: u16) -> u64 {
        let acks = self.acks.range((host, port, Way::Out)..=(host, port, Way::In));
        acks.map(|(_, (_, at_ns))| *at_ns).max().unwrap_or(0)
    }

    /// The same for any connection.
    pub fn latest_ns(&self) -> u64 {
        self.acks.values().map(|(_, at_ns)| *at_ns).max().unwrap_or(0)
    }
}

/// What the checker makes of a connection that is still open.
enum Open {
    Advances,
    /// It may wait for ever. Its client gives up, for a reason that counts against the share of excused worlds or not.
    Hopeless(Option<&'static str>),
    Stuck,
}

impl World {
    /// The group of a client's connection.
    pub(super) fn group_of_job(&self, host: usize, number: usize, job: &Job) -> usize {
        let host = &self.hosts[host];
        self.plan.group_between([host.peer_of(job), host.end_of(number)]).unwrap_or(0).into()
    }

    /// Checks each connection, after the faults have ended at `calm_ns`. Returns whether all are over.
    pub(super) fn check_jobs(&mut self, calm_ns: u64) -> Result<bool, String> {
        let (mut are_over, mut hopeless) = (true, Vec::new());
        for host in (0..self.hosts.len()).filter(|host| !self.gone[*host]) {
            for (number, job) in self.hosts[host].jobs().into_iter().enumerate() {
                if job.end.is_some() {
                    self.check_end(host, number, job)?;
                    continue;
                }
                are_over = false;
                match self.check_open(host, number, job, calm_ns) {
                    Open::Advances => {}
                    Open::Hopeless(excuse) => hopeless.push((host, number, excuse)),
                    Open::Stuck => return Err(self.describe_stuck(host, number)),
                }
            }
        }
        for (host, number, excuse) in hopeless {
            self.trace
                .note(self.now_ns, format_args!("client {host} gives up connection {number}"));
            self.hosts[host].give_up(number);
            self.host_due_ns[host] = self.now_ns;
            self.progress.excuse = self.progress.excuse.or(excuse);
        }
        Ok(are_over)
    }

    fn check_end(&self, host: usize, number: usize, job: &Job) -> Verdict {
        let Some(End::Lost(how)) = job.end else { return Ok(()) };
        let excuse = self.groups[self.group_of_job(host, number, job)].excuse;
        if excuse.is_some_and(|(_, since_ns)| since_ns <= job.moved_ns) || self.is_excused(job) {
            return Ok(());
        }
        Err(format!("client {host}: a connection was {how}: {job:?}"))
    }

    fn check_open(&self, host: usize, number: usize, job: &Job, calm_ns: u64) -> Open {
        let (_, port) = self.hosts[host].end_of(number);
        let idle_ns = self.now_ns - self.progress.of(host, port).max(job.moved_ns).max(calm_ns);
        let may_starve =
            self.gone.contains(&true) && self.plan.machines[0].shard.pool_blocks < AMPLE_BLOCKS;
        let may_wait_long = may_starve || self.plan.has_black_hole(host);
        let patience_ns = if may_wait_long { LONG_PATIENCE_NS } else { PATIENCE_NS };
        // A relay's only notice of a lost backend can be lost too.
        let is_cut_off = idle_ns > CUT_OFF_NS && self.is_excused(job);
        if is_cut_off || self.is_lost(self.group_of_job(host, number, job)) {
            Open::Hopeless(None)
        } else if idle_ns > patience_ns && self.overfills_its_queue(host, job) {
            Open::Hopeless(Some("the ends of a forwarded connection overfilled the client's queue"))
        } else if idle_ns > patience_ns {
            Open::Stuck
        } else if self.now_ns > calm_ns + LIFE_NS {
            Open::Hopeless(Some("a connection was too slow to wait for"))
        } else {
            Open::Advances
        }
    }

    /// Ends without congestion control retransmit whole windows in step, and the same connection loses each time.
    /// Only the client's own lines count, so a storm of the nodes excuses nothing.
    fn overfills_its_queue(&self, host: usize, job: &Job) -> bool {
        let was_full =
            |way| self.network.full_ns((Place::Host(host), way)) > self.now_ns - PATIENCE_NS / 2;
        self.progress.forwards
            && matches!(job.plan().work, Work::Talk(_))
            && (was_full(Way::In) || was_full(Way::Out))
    }

    fn describe_stuck(&self, host: usize, number: usize) -> String {
        let client = &self.hosts[host];
        let ((_, port), job) = (client.end_of(number), client.jobs()[number]);
        format!(
            "client {host}: no progress from port {port}: {job:?}\n  {}",
            client.describe(number)
        )
    }
}
