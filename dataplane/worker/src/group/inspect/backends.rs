//! Lists the backends of transparent and direct connections, which the configuration may no longer have.

use engine::addr::Addr;
use engine::shard::ConnectionId;

use crate::query::{BackendsChunk, ListCursor};
use crate::replica::shards::Slot;

/// Returns the backends from `cursor` on. Closed connections count, because their last packets may be repeated.
pub(super) fn chunk<F>(slots: &[Slot<F>], vips: &[Addr], cursor: ListCursor) -> BackendsChunk {
    let mut transparent = Vec::new();
    let mut direct = Vec::new();
    let next = super::scan::chunk(slots, cursor, |shard, is_forwarded, id| {
        let entry = match is_forwarded {
            true => shard.forwarded().get(id).map(|entry| (entry.backend, entry.is_direct())),
            false => shard.connections().info(ConnectionId(id)).map(|info| (info.flow, false)),
        };
        match entry {
            Some((flow, true)) => direct.push(flow.remote.addr),
            Some((flow, false)) if !vips.contains(&flow.local.addr) => {
                transparent.push(flow.remote)
            }
            _ => {}
        }
        entry.is_some()
    });
    BackendsChunk { transparent, direct, next }
}
