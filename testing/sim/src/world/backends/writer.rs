//! Checks a single-writer pool from the segments that nodes send: once a backend is offered a connection, no data goes
//! to any other backend, and the writer changes only for a reason.

use std::collections::BTreeSet;

use super::{CheckResult, RECHECKED_NS, World};
use crate::check::segment::{AddrPort, flags};
use crate::host::Address;
use crate::plan::is_node;
use crate::wire::Header;
use engine::settings::Balance;

/// The backend that received the latest SYN.
#[derive(Debug)]
pub(in crate::world) struct Writer {
    pub backend: usize,
    /// The time of that SYN.
    offered_ns: u64,
    /// When the backend was last sent data.
    pub fed_ns: u64,
    /// The sources of the connections that the backend has been offered since it became the writer.
    connections: BTreeSet<AddrPort>,
}

impl World {
    /// Checks a frame that a node sends on the LAN.
    pub(in crate::world) fn check_writer(&mut self, node: usize, frame: &[u8]) -> CheckResult {
        let Some(pool) = self.plan.machines[0].shard.pools.first() else { return Ok(()) };
        let is_checked = pool.has_single_writer() && !self.is_lost(0);
        if !is_checked && !self.plan.keeps_decisions {
            return Ok(());
        }
        // In a direct pool, only the MAC address identifies the backend.
        let is_addressed = |it: &usize| {
            frame[..6] == Address::of_backend(*it, self.plan.backends[*it].version).mac.0
        };
        let header = Header::verified(frame).filter(|header| !is_node(header.source.0));
        let Some((backend, header)) = self.plan.backends_of(0).find(is_addressed).zip(header)
        else {
            return Ok(());
        };
        if header.has(flags::SYN) && self.plan.keeps_decisions {
            self.check_offer(node, backend)?;
        }
        if !is_checked {
            return Ok(());
        }

        if header.has(flags::SYN) {
            self.check_choice(backend)?;
            self.backends.finished.remove(&(backend, header.source));
            if let Some(old) = self.backends.writer.take_if(|it| it.backend != backend) {
                self.coverage.count("limits", "a change of the single writer");
                self.trace.note(
                    self.now_ns,
                    format_args!(
                        "backend {backend} replaced backend {} as the writer",
                        old.backend
                    ),
                );
            }
            let writer = self.backends.writer.get_or_insert(Writer {
                backend,
                offered_ns: 0,
                fed_ns: 0,
                connections: BTreeSet::new(),
            });
            writer.offered_ns = self.now_ns;
            writer.connections.insert(header.source);
        }
        if let Some(writer) = self.backends.writer.as_mut().filter(|_| header.payload_len > 0) {
            writer.fed_ns = self.now_ns;
        }

        let is_current =
            |it: &Writer| it.backend == backend && it.connections.contains(&header.source);
        if self.backends.writer.as_ref().is_some_and(is_current) {
            self.backends
                .finished
                .extend(header.has(flags::FIN).then_some((backend, header.source)));
        } else if header.payload_len > 0 && !self.repeats_to_restored_writer(backend, header.source)
        {
            return Err(format!(
                "two writers: backend {backend} received data from {:?} after it was replaced",
                header.source
            ));
        }
        Ok(())
    }

    /// Returns whether a closed connection retransmits to a backend that may have become the writer again, by a failback
    /// or because its successor has failed. Until the next SYN, no segment reveals that change.
    fn repeats_to_restored_writer(&self, backend: usize, source: AddrPort) -> bool {
        let Some(writer) = &self.backends.writer else { return false };
        let pool = &self.plan.machines[0].shard.pools[0];
        let rank = |index: usize| (pool.backends[index].backup, index);

        let may_fail_back = pool.balance == Balance::SingleWriter { failback: true }
            && rank(backend) <= rank(writer.backend)
            && !self.backends.had_outage(backend, self.now_ns, |_| true);
        let has_successor_failed =
            self.backends.had_outage(writer.backend, writer.offered_ns, |_| true);

        self.backends.finished.contains(&(backend, source))
            && (may_fail_back || has_successor_failed)
    }

    /// Checks that faults explain why a connection goes to `backend` rather than to the writer or a preferred backend.
    fn check_choice(&self, backend: usize) -> CheckResult {
        if self.may_seem_down(0, 0) || self.backends.is_reweighted {
            return Ok(());
        }
        let machine = &self.plan.machines[0];
        let (rank, failback) = (
            |it: usize| (machine.shard.pools[0].backends[it].backup, it),
            machine.shard.pools[0].balance == Balance::SingleWriter { failback: true },
        );
        let recent_ns = self.now_ns.saturating_sub(RECHECKED_NS);
        let since_ns =
            if failback && !self.may_fail_over(recent_ns..self.now_ns) { recent_ns } else { 0 };
        let stays = |other| {
            !failback && self.backends.writer.as_ref().is_some_and(|it| it.backend == other)
        };
        let is_preferred = |other: &usize| {
            (rank(*other) < rank(backend) || *other != backend && stays(*other))
                && !self.backends.had_outage(*other, since_ns, |_| true)
        };
        self.plan.backends_of(0).find(is_preferred).map_or(Ok(()), |other| {
            Err(format!("backend {backend} was offered a connection although backend {other} should be the writer"))
        })
    }
}
