//! Shows a running capture which flows belong to the same connection.

use engine::addr::Flow;
use engine::hash::flow_hash;
use engine::shard::ConnectionId;

use crate::capture::{Tap, flow_of_sent_syn};
use crate::group::Group;
use crate::io::Io;
use crate::nic::{Frame, Nic};
use crate::query::ListCursor;
use crate::replica::shards::Slot;

/// Shows the connections from `cursor` on, and returns the start of the next chunk.
pub(super) fn show_chunk<F>(
    slots: &[Slot<F>],
    cursor: ListCursor,
    tap: &Tap,
) -> Option<ListCursor> {
    super::scan::chunk(slots, cursor, |shard, is_forwarded, id| {
        let flow = match is_forwarded {
            true => shard.forwarded().get(id).map(|entry| entry.client),
            false => shard.connections().info(ConnectionId(id)).map(|info| info.flow),
        };
        if let Some(legs) = flow.and_then(|flow| shard.legs_of(&flow)) {
            tap.learn(&legs);
        }
        flow.is_some()
    })
}

impl<N: Nic> Group<N> {
    /// Shows the connections whose SYN or SYN-ACK is about to be sent, so that the capture misses no reply.
    #[cold]
    pub(crate) fn show_opened(&self, io: &Io<N>) {
        let Some(tap) = &io.ports.lan.tap else { return };
        let shards = &self.replica.stepper.shards;
        let legs_of =
            |flow: Flow| shards.slot(shards.of_hash(flow_hash(&flow)))?.shard.legs_of(&flow);

        for flow in io.ports.lan.queued().filter_map(|frame| flow_of_sent_syn(frame.bytes())) {
            // A direct backend gets the client's own packet.
            let reversed = Flow { local: flow.remote, remote: flow.local };
            if let Some(legs) = legs_of(flow).or_else(|| legs_of(reversed)) {
                tap.learn(&legs);
            }
        }
    }
}
