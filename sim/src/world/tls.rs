//! The checks and allowed connection losses that apply only to connections with TLS.

use engine::tls::TlsFailure;

use super::{CheckResult, World};
use crate::check::segment::Segment;
use crate::host::work::Job;
use crate::plan::{AMPLE_BLOCKS, Register, is_vip};

impl World {
    /// Checks a frame that a node sends for reuse of a nonce.
    pub(super) fn check_ciphertext(&mut self, group: usize, frame: &[u8]) -> CheckResult {
        let ports = &self.plan.machines[0].tls.ports;
        // A pair without a fence can have two primaries, which `tls_without_fence` accepts. After a total loss, a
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
        segment.map_or(Ok(()), |segment| self.ciphertext.check(&segment))
    }

    /// Returns the reason why a connection with TLS is allowed to be lost, if there is one.
    pub(super) fn excuse_tls(&self, job: &Job) -> Option<&'static str> {
        let (plan, client) = job.plan().tls.zip(job.tls())?;
        let start_ns = self.formed_ns.unwrap_or(0) + job.plan().start_ns;
        if plan.is_tls12 && client.handshake().is_none() && self.promoted_ns > start_ns {
            return Some("lost: a failover interrupted a TLS 1.2 handshake");
        }
        let mut shards = self.processes().flat_map(|(_, process)| process.shards());
        let is_counted = |(failure, count)| failure == TlsFailure::Memory && count > 0;
        (self.plan.machines[0].shard.pool_blocks < AMPLE_BLOCKS
            && shards.any(|shard| shard.tls_counts().failures().any(is_counted)))
        .then_some("lost: memory is scarce")
    }

    pub(super) fn count_tls_coverage(&mut self) {
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let Some((plan, client)) = job.plan().tls.zip(job.tls()) else { continue };
            let version = if plan.is_tls12 { "1.2" } else { "1.3" };
            match (self.excuse_tls(job).filter(|_| job.is_lost()), client.handshake()) {
                (Some(excuse), _) => self.coverage.count("TLS", excuse),
                (None, Some(kind)) => self.coverage.count("TLS", &format!("{version} {kind:?}")),
                (None, None) => {}
            }
        }
        for process in self.nodes.iter().flat_map(|node| &node.process).filter(|it| it.serves(0)) {
            for counts in process.shards().map(|shard| shard.tls_counts()) {
                self.coverage.add("TLS", "key updates", counts.key_updates);
                for (failure, count) in counts.failures().filter(|(_, count)| *count > 0) {
                    self.coverage.add("TLS failures", failure.name(), count);
                }
            }
        }
    }
}
