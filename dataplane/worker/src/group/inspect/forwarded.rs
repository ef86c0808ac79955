//! Lists forwarded connections for the admin API.

use engine::tcp::State;

use crate::nic::Nic;
use crate::query::{CONNECTIONS_PER_CHUNK, ConnectionsChunk, ListCursor, ListedForwarded};
use crate::replica::Replica;

/// Returns one chunk of the forwarded connections of a shard whose clock lags by `lag_us`. If `serves` is set, this
/// node sees their packets and adds live data. Otherwise only the logged reports are available.
pub(super) fn chunk<N: Nic>(
    replica: &Replica<N>,
    cursor: ListCursor,
    now_us: u64,
    lag_us: u64,
    serves: bool,
) -> ConnectionsChunk {
    let slots = &replica.stepper.shards.slots;
    let mut chunk = ConnectionsChunk { connections: Vec::new(), forwarded: Vec::new(), next: None };
    let Some(slot) = slots.get(cursor.shard) else { return chunk };
    let connections = slot.shard.forwarded().list(cursor.from).take(CONNECTIONS_PER_CHUNK);
    chunk.forwarded.extend(connections.map(|mut info| {
        let status = slot.tracker.status(now_us, info.id).filter(|_| serves);
        let [bytes_in, bytes_out] = status.map_or([0; 2], |status| status.bytes);
        info.age_us += lag_us;
        info.reported.bytes_in += bytes_in;
        info.reported.bytes_out += bytes_out;
        let logged_state = match (info.closed, info.half_open) {
            (true, _) => State::TimeWait,
            (_, true) => State::SynReceived,
            _ => State::Established,
        };
        let state = status.map_or(logged_state, |status| status.state);
        let idle_us = status.map(|status| status.idle_us);
        let removed_backend = super::removed_name(&slot.shard, info.backend_indices);
        let is_direct = slot.shard.forwarded().get(info.id).is_some_and(|entry| entry.is_direct());
        let open = slot.shard.open_client(&info.client).filter(|_| state != State::TimeWait);
        let pool = super::pool_name(&slot.shard, info.backend_indices);
        (
            slot.index,
            ListedForwarded { info, open, pool, is_direct, removed_backend, state, idle_us },
        )
    }));
    let last = chunk.forwarded.last().filter(|_| chunk.forwarded.len() == CONNECTIONS_PER_CHUNK);
    let next = match last {
        Some((_, last)) => ListCursor { from: last.info.id + 1, ..cursor },
        None => ListCursor { shard: cursor.shard + 1, ..ListCursor::default() },
    };
    chunk.next = Some(next).filter(|next| next.shard < slots.len());
    chunk
}
