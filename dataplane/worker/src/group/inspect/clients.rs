//! Lists the connected clients for the path probes.

use engine::addr::Flow;
use engine::shard::{ConnectionId, Shard};
use engine::tcp::State;

use crate::query::{CONNECTIONS_PER_CHUNK, ClientsChunk, ListCursor};
use crate::replica::shards::Slot;

/// Limits the work for a sparse table. An entry that is in use costs [`USED_ENTRY`] of it.
const BUDGET: usize = CONNECTIONS_PER_CHUNK * USED_ENTRY;
const USED_ENTRY: usize = 32;

/// Returns the clients from `cursor` on. The cost does not depend on the size of the tables.
pub(super) fn chunk<F>(slots: &[Slot<F>], mut cursor: ListCursor) -> ClientsChunk {
    let mut flows = Vec::new();
    let mut work = 0;
    while let Some(Slot { shard, .. }) = slots.get(cursor.shard) {
        for id in cursor.from..table_len(shard, cursor.forwarded) {
            if work >= BUDGET {
                return ClientsChunk { flows, next: Some(ListCursor { from: id, ..cursor }) };
            }
            let entry = entry(shard, cursor.forwarded, id);
            work += if entry.is_some() { USED_ENTRY } else { 1 };
            if let Some((flow, true)) = entry {
                flows.push(flow);
            }
        }

        let shard = cursor.shard + usize::from(cursor.forwarded);
        cursor = ListCursor { shard, from: 0, forwarded: !cursor.forwarded };
    }
    ClientsChunk { flows, next: None }
}

fn table_len(shard: &Shard, is_forwarded: bool) -> u32 {
    if is_forwarded {
        return shard.forwarded_places().0 as u32;
    }
    let memory = shard.memory();
    if memory.connections as usize > shard.forwarded_count() { memory.max_connections } else { 0 }
}

/// Returns a connection's flow, and whether it is that of a connected client. Anyone can forge the
/// address of a half-open connection.
fn entry(shard: &Shard, is_forwarded: bool, id: u32) -> Option<(Flow, bool)> {
    if is_forwarded {
        let connection = shard.forwarded(id)?;
        return Some((connection.client, !connection.is_half_open() && !connection.is_closed()));
    }
    let info = shard.connection_info(ConnectionId(id))?;
    Some((info.flow, info.state == State::Established && !shard.is_server_leg(ConnectionId(id))))
}
