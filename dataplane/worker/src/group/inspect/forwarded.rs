//! Forwarded connections in a listing.

use engine::tcp::State;

use crate::nic::Nic;
use crate::query::{CONNECTIONS_PER_PIECE, ConnectionsPiece, ListedForwarded, Place};
use crate::replica::Replica;

/// A piece of the forwarded connections of one shard, whose clock is `late_us` behind. `serves`: this node sees
/// their packets, else it knows what was reported.
pub(super) fn piece<N: Nic>(
    replica: &Replica<N>,
    place: Place,
    now_us: u64,
    late_us: u64,
    serves: bool,
) -> ConnectionsPiece {
    let slots = &replica.shards.slots;
    let mut piece = ConnectionsPiece { connections: Vec::new(), forwarded: Vec::new(), next: None };
    let Some(slot) = slots.get(place.shard) else { return piece };
    let connections = slot.shard.forwarded_connections(place.from).take(CONNECTIONS_PER_PIECE);
    piece.forwarded.extend(connections.map(|mut info| {
        let status = slot.tracker.status(now_us, info.id).filter(|_| serves);
        let [bytes_in, bytes_out] = status.map_or([0; 2], |status| status.bytes);
        info.age_us += late_us;
        info.reported.bytes_in += bytes_in;
        info.reported.bytes_out += bytes_out;
        let known = match (info.closed, info.half_open) {
            (true, _) => State::TimeWait,
            (_, true) => State::SynReceived,
            _ => State::Established,
        };
        let state = status.map_or(known, |status| status.state);
        let idle_us = status.map(|status| status.idle_us);
        (slot.index, ListedForwarded { info, state, idle_us })
    }));
    let last = piece.forwarded.last().filter(|_| piece.forwarded.len() == CONNECTIONS_PER_PIECE);
    let next = match last {
        Some((_, last)) => Place { from: last.info.id + 1, ..place },
        None => Place { shard: place.shard + 1, ..Place::default() },
    };
    piece.next = Some(next).filter(|next| next.shard < slots.len());
    piece
}
