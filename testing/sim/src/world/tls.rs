//! The checks and allowed connection losses that apply only to connections with TLS.

use std::sync::Arc;

use engine::buffer::BLOCK_BYTES;
use engine::tls::TlsFailure;
use rustls::client::ClientSessionMemoryCache;

use super::{CheckResult, World};
use crate::check::ciphertext::Ciphertext;
use crate::check::segment::Segment;
use crate::host::tls::Tickets;
use crate::host::work::Job;
use crate::plan::{AMPLE_BLOCKS, Register, is_vip};

pub(super) struct TlsState {
    ciphertext: Ciphertext,
    /// The session tickets of each client host.
    tickets: Vec<Tickets>,
}

impl TlsState {
    pub fn new(hosts: usize) -> TlsState {
        let tickets = (0..hosts).map(|_| Arc::new(ClientSessionMemoryCache::new(64))).collect();
        TlsState { ciphertext: Ciphertext::default(), tickets }
    }

    pub fn tickets(&self, host: usize) -> &Tickets {
        &self.tickets[host]
    }
}

impl World {
    /// Checks a frame that a node sends for reuse of a nonce.
    pub(super) fn check_ciphertext(&mut self, group: usize, frame: &[u8]) -> CheckResult {
        let ports = &self.plan.machines[0].tls.ports;
        // A pair without a fence can have two primaries, which `allow_split_brain` accepts. After a total loss, a
        // client's SYN cookie can start a new session with other keys at the same sequence numbers.
        let may_differ = self.plan.register == Register::Pair || self.plan.is_stateless();
        if ports.is_empty() || may_differ && self.is_lost(group) {
            return Ok(());
        }
        let is_tls = |segment: &Segment| {
            is_vip(segment.source.0)
                && ports.contains(&segment.source.1)
                && !self.plan.backend_addresses().any(|ip| ip == segment.destination.0)
        };
        let segment = Segment::parse(frame).ok().flatten().filter(is_tls);
        segment.map_or(Ok(()), |segment| self.tls.ciphertext.check(&segment))
    }

    /// Returns the reason why a connection with TLS is allowed to be lost, if there is one.
    pub(super) fn excuse_tls(&self, job: &Job) -> Option<&'static str> {
        job.tls()?;
        if self.may_interrupt_handshake(job) {
            return Some("lost: a failover interrupted a TLS 1.2 handshake");
        }
        self.may_exhaust_memory().then_some("lost: memory is scarce")
    }

    fn may_interrupt_handshake(&self, job: &Job) -> bool {
        job.plan().tls.is_some_and(|plan| plan.is_tls12)
            && job.tls().is_some_and(|client| client.handshake().is_none())
            && self.may_fail_over(job.times.started_ns..job.lost_ns().unwrap_or(self.now_ns))
    }

    /// Returns whether the planned connections can fill a shard's buffers. Blocks may be only half full, and a standby
    /// or a replay needs a second copy of the data.
    fn may_exhaust_memory(&self) -> bool {
        let (machine, jobs) =
            (&self.plan.machines[0], self.plan.hosts.iter().flat_map(|it| &it.jobs));
        let handshake_len = (machine.tls.certificate_len + BLOCK_BYTES) as u64;
        let bytes: u64 =
            jobs.map(|it| it.work.upload_len() + it.work.download_len() + handshake_len).sum();
        let blocks = machine.shard.pool_blocks;
        blocks < AMPLE_BLOCKS && 4 * bytes > u64::from(blocks) * BLOCK_BYTES as u64
    }

    /// Checks that the nodes have reported the cause of an excused loss, so that the excuse cannot hide another bug.
    pub(super) fn check_tls_loss_reported(&self, job: &Job) -> CheckResult {
        let mut shards = self.processes().flat_map(|(_, process)| process.shards());
        let is_counted = |(failure, count)| failure == TlsFailure::Memory && count > 0;
        if self.may_interrupt_handshake(job)
            && self.reported.has_promotion_after(job.times.started_ns)
            || self.may_exhaust_memory()
                && shards.any(|shard| shard.tls().counts().failures().any(is_counted))
        {
            return Ok(());
        }
        Err(format!(
            "client {}: connection was lost without a reported failover or lack of memory: {job:?}",
            job.host
        ))
    }

    pub(super) fn count_tls_coverage(&self) {
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let Some((plan, client)) = job.plan().tls.zip(job.tls()) else { continue };
            let version = if plan.is_tls12 { "1.2" } else { "1.3" };
            match (
                self.excuse_tls(job).filter(|_| job.is_lost() && !self.is_excused_without_tls(job)),
                client.handshake(),
            ) {
                (Some(excuse), _) => self.coverage.count("TLS", excuse),
                (None, Some(kind)) => self.coverage.count("TLS", &format!("{version} {kind:?}")),
                (None, None) => {}
            }
        }
        for process in self.nodes.iter().flat_map(|node| &node.process).filter(|it| it.serves(0)) {
            for counts in process.shards().map(|shard| shard.tls().counts()) {
                self.coverage.add("TLS", "key updates", counts.key_updates);
                for (failure, count) in counts.failures().filter(|(_, count)| *count > 0) {
                    self.coverage.add("TLS failures", failure.name(), count);
                }
            }
        }
    }
}
