//! Replay: failover of a relay to another backend in the middle of a connection.
//!
//! For each *covered* client, the shard keeps a `journal` of the outstanding requests and the `version` of the current
//! response. When the backend fails, the journal is sent to another backend. If possible, that backend sends only the
//! rest of the response. Otherwise the part that the client already has is discarded, and the rest is delivered only if
//! the hashes of that part match (see `delivery`).
//!
//! Data that cannot be parsed or exceeds a limit permanently turns the relay into an ordinary relay. This must never
//! happen while a new backend is still catching up with the client; the connection is ended instead.
//!
//! `transfer` moves the data, and `failover` detects and handles the loss of a backend.
//!
//! `standby` is a second strategy, in which two backends receive the requests at the same time. It uses the same
//! parsers (`head`, `body`), header comparison (`version`) and causes.

mod body;
mod cause;
mod delivery;
mod failover;
mod hash;
mod head;
mod journal;
mod mode;
pub(super) mod standby;
mod table;
mod transfer;
mod version;
mod work;

pub use cause::ReplayCause;
pub(super) use failover::{detach_replay, drop_backend, give_up, needs_backend};
pub(crate) use standby::marks_in;
pub use standby::{BackendMark, Protection, Staleness, StandbyCounts};
pub(crate) use table::Replays;
pub(super) use transfer::advance_replay;

use crate::relay::RelayContext;
use crate::relay::replay::mode::Transition;
use crate::service::relay::Relay;
use crate::settings::{PoolSettings, ReplaySettings};

/// The replay state of a client connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Coverage {
    /// The connection would survive the loss of its backend.
    #[default]
    Covered,
    /// The connection has survived the loss of a backend and is still covered.
    Replayed,
    /// The connection has become an ordinary relay, or no other backend could continue it.
    Uncovered,
    /// The connection was ended because another backend's response differed.
    Diverged,
}

impl Coverage {
    /// All variants, in discriminant order.
    pub const ALL: [Coverage; 4] =
        [Coverage::Covered, Coverage::Replayed, Coverage::Uncovered, Coverage::Diverged];

    /// Returns the name used in listings and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Coverage::Covered => "covered",
            Coverage::Replayed => "replayed",
            Coverage::Uncovered => "uncovered",
            Coverage::Diverged => "diverged",
        }
    }
}

fn replay_limits(cx: &RelayContext<'_>, client: u32) -> ReplaySettings {
    cx.pool_settings(client).map(PoolSettings::replay_limits).unwrap_or_default()
}

/// Starts a client's journal, or queues it on a new backend leg. Returns the bytes queued, or `None` on failure.
pub(super) fn queue_journal(
    cx: &mut RelayContext<'_>,
    client: u32,
    backend: u32,
    pool: &PoolSettings,
) -> Option<u64> {
    if let (Some(covered), Some(tcb)) = (cx.replays.covered(client), cx.slots.tcb_mut(backend)) {
        cx.shared.buffers.blocks.charge_to(tcb.service);
        let before = tcb.send.len();
        let fits = covered.journal.replay(&mut tcb.send, &mut cx.shared.buffers, covered.scratch);
        cx.shared.work.charge(crate::work::bytes((tcb.send.len() - before) as usize));
        return fits.then(|| tcb.send.len() - before);
    }
    if let Some(replay) = pool.replay()
        && cx.replays.coverage(client).is_none()
    {
        transition(cx, client, Transition::StartReplay(replay.protocol()));
        set_coverage(cx, client, Coverage::Covered);
    }
    Some(0)
}

fn transition(cx: &mut RelayContext<'_>, owner: u32, transition: Transition) {
    transition.apply(owner, cx.slots, cx.replays, &mut cx.shared.buffers.blocks);
}

/// Returns the backend leg of a client, given either of the two legs.
fn backend_leg(cx: &RelayContext<'_>, client: u32, id: u32) -> Option<u32> {
    if id == client { cx.slots.relay(id)?.other() } else { Some(id) }
}

/// Ends a client's coverage, and records the final state and its cause.
fn end_coverage(cx: &mut RelayContext<'_>, client: u32, coverage: Coverage, cause: ReplayCause) {
    let Some(covered) = cx.replays.covered(client) else { return };
    covered.status.cause = Some(cause);
    let pool = cx.slots.relay(client).and_then(Relay::pool);
    if let Some(pool) = pool.and_then(|pool| cx.pools.get_mut(pool)) {
        pool.replay_causes[cause as usize] += 1;
    }
    set_coverage(cx, client, coverage);
    drop_journal(cx, client);
}

/// Sets a covered client's replay state and increments the corresponding pool counter.
fn set_coverage(cx: &mut RelayContext<'_>, client: u32, coverage: Coverage) {
    let Some(covered) = cx.replays.covered(client) else { return };
    (covered.status.coverage, covered.status.failing_over) = (coverage, false);
    let pool = cx.slots.relay(client).and_then(Relay::pool);
    if let Some(pool) = pool.and_then(|pool| cx.pools.get_mut(pool)) {
        let counts = &mut pool.counts.replay;
        *match coverage {
            Coverage::Covered => &mut counts.covered,
            Coverage::Replayed => &mut counts.replayed,
            Coverage::Uncovered => &mut counts.uncovered,
            Coverage::Diverged => &mut counts.diverged,
        } += 1;
    }
}

/// Frees a client's journal, which turns the relay into an ordinary relay.
fn drop_journal(cx: &mut RelayContext<'_>, client: u32) {
    let Some(tcb) = cx.slots.tcb(client) else { return };
    cx.shared.buffers.blocks.charge_to(tcb.service);
    transition(cx, client, Transition::EndReplay);
    cx.replays.fold_into(client, &mut cx.shared.digest);
}
