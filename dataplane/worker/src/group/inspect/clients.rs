//! Lists the connected clients for the path probes.

use engine::addr::Flow;
use engine::shard::{ConnectionId, Shard};
use engine::tcp::State;

use crate::query::{ClientsChunk, ListCursor};
use crate::replica::shards::Slot;

/// Returns the clients from `cursor` on.
pub(super) fn chunk<F>(slots: &[Slot<F>], cursor: ListCursor) -> ClientsChunk {
    let mut flows = Vec::new();
    let next = super::scan::chunk(slots, cursor, |shard, is_forwarded, id| {
        let entry = entry(shard, is_forwarded, id);
        if let Some((flow, true)) = entry {
            flows.push(flow);
        }
        entry.is_some()
    });
    ClientsChunk { flows, next }
}

/// Returns a connection's flow, and whether it is that of a connected client. Anyone can forge the
/// address of a half-open connection.
fn entry(shard: &Shard, is_forwarded: bool, id: u32) -> Option<(Flow, bool)> {
    if is_forwarded {
        let connection = shard.forwarded().get(id)?;
        return Some((connection.client, !connection.is_half_open() && !connection.is_closed()));
    }
    let info = shard.connections().info(ConnectionId(id))?;
    Some((
        info.flow,
        info.state == State::Established && !shard.connections().is_backend_leg(ConnectionId(id)),
    ))
}
