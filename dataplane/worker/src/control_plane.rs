//! The worker's interface to the control plane, which determines the node's role.

use std::sync::Arc;

use contract::decisions::{Observation, Orders};
use contract::{Directive, LinkSecrets, MAX_PEERS, Path, PeerIndex, Report};
use engine::addr::Addr;
use engine::wire::ethernet::Mac;

/// Determines the node's role in each group. The main worker polls it in every iteration, so it must not block.
pub trait ControlPlane {
    /// Handles a datagram received on the control port.
    fn receive(&mut self, now_us: u64, group: usize, path: Path, datagram: &[u8]);

    /// Processes timers and `report`, passes datagrams for peers to `emit`, and returns the directive that now applies.
    /// Called for each group in order, before the worker transmits anything in the current iteration.
    fn poll(
        &mut self,
        now_us: u64,
        group: usize,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive;

    /// Returns the secrets for the logs that need one. A log whose secret is missing is never transmitted.
    fn link_secrets(&self, _group: usize) -> &LinkSecrets {
        static NONE: LinkSecrets = [const { None }; MAX_PEERS];
        &NONE
    }

    /// Passes on what the shards of a primary have decided. The next poll acts on it.
    fn observe(&mut self, _group: usize, _: Observation) {}

    /// Returns the record of decisions if it has changed since the last call. Without any, no pool waits for a record.
    fn take_orders(&mut self, _group: usize) -> Option<Arc<Orders>> {
        None
    }

    /// Returns another host's claim on a VIP that the worker cannot see, because its port is behind a router.
    fn take_conflict(&mut self) -> Option<(Addr, Mac)> {
        None
    }

    /// Returns the end of the lease under which a node in routed mode forwards, or 0 if it has none.
    fn forwards_until_us(&self) -> u64 {
        0
    }

    /// Returns the latest time at which `poll` must be called next.
    fn next_deadline_us(&self) -> Option<u64>;
}
