//! Walks through the connection tables in chunks whose cost does not depend on the size of the tables.

use engine::shard::Shard;

use crate::query::{CONNECTIONS_PER_CHUNK, ListCursor};
use crate::replica::shards::Slot;

/// Limits the work for a sparse table. An entry that is in use costs [`USED_ENTRY`] of it.
const BUDGET: usize = CONNECTIONS_PER_CHUNK * USED_ENTRY;
const USED_ENTRY: usize = 32;

/// Calls `visit` for the entries from `cursor` on, and returns the start of the next chunk. `visit` gets whether the
/// entry is a forwarded one and its ID, and returns whether it is in use.
pub(super) fn chunk<F>(
    slots: &[Slot<F>],
    mut cursor: ListCursor,
    mut visit: impl FnMut(&Shard, bool, u32) -> bool,
) -> Option<ListCursor> {
    let mut work = 0;
    while let Some(Slot { shard, .. }) = slots.get(cursor.shard) {
        for id in cursor.from..table_len(shard, cursor.forwarded) {
            if work >= BUDGET {
                return Some(ListCursor { from: id, ..cursor });
            }
            work += if visit(shard, cursor.forwarded, id) { USED_ENTRY } else { 1 };
        }

        let shard = cursor.shard + usize::from(cursor.forwarded);
        cursor = ListCursor { shard, from: 0, forwarded: !cursor.forwarded };
    }
    None
}

fn table_len(shard: &Shard, is_forwarded: bool) -> u32 {
    if is_forwarded {
        return shard.forwarded().entries().0 as u32;
    }
    let memory = shard.memory();
    if memory.connections as usize > shard.forwarded().count() { memory.max_connections } else { 0 }
}
