//! Hot standby: a relay with two backend connections, either of which can continue alone.
//!
//! A protected client has a *mirror* (`table`). `transfer` sends the client's data to both backends and collects their
//! output, `comparison` delivers one copy of it, and `failover` decides when to drop a backend. The relay then becomes
//! an ordinary relay. `missed` decides whether a backend has missed writes, and `stale` keeps it away from clients.

mod comparison;
mod cursor;
mod failover;
mod missed;
mod stale;
mod table;
mod transfer;

pub(crate) use stale::marks_in;
pub use stale::{BackendMark, Staleness};
pub(in crate::relay) use stale::{is_stateful, marks_before_reload, reload_standbys};
pub(super) use table::Mirror;
pub(in crate::relay) use table::Standbys;

use super::ReplayCause;
use crate::pool::is_removed;
use crate::relay::RelayContext;
use crate::relay::linger::lingers;
use crate::relay::replay::mode::Transition;
use crate::relay::replay::standby::missed::{guard_drained, guard_refused, guard_unprotected};
use crate::relay::replay::transition;
use crate::relay::replay::work::end_turn;
use crate::renumbering::PoolMap;
use crate::service::relay::{Relay, Side};
use crate::settings::StandbySettings;
use crate::tcp::tcb::TcbFlags;

/// The standby state of a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protection {
    /// The connection has two backends, and would survive the loss of either.
    Protected,
    /// The connection has only one backend, for this reason.
    Unprotected(ReplayCause),
}

impl Protection {
    /// Returns the name used in listings and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        if self.is_protected() { "protected" } else { "unprotected" }
    }

    #[must_use]
    pub fn is_protected(self) -> bool {
        self == Protection::Protected
    }

    #[must_use]
    pub fn cause(self) -> Option<ReplayCause> {
        if let Protection::Unprotected(cause) = self { Some(cause) } else { None }
    }
}

/// The number of open client connections in each [`Protection`] state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StandbyCounts {
    pub protected: u32,
    pub unprotected: u32,
}

impl StandbyCounts {
    fn of(&mut self, protection: Protection) -> &mut u32 {
        if protection.is_protected() { &mut self.protected } else { &mut self.unprotected }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Active,
    Standby,
}

impl Role {
    const BOTH: [Role; 2] = [Role::Active, Role::Standby];

    fn other(self) -> Role {
        Role::BOTH[1 - self as usize]
    }
}

impl RelayContext<'_> {
    /// Recomputes the counts of each pool after a restore or reload.
    pub fn recount_standbys(&mut self) {
        self.pools.iter_mut().for_each(|pool| pool.standby = StandbyCounts::default());
        for id in 0..self.slots.all().len() as u32 {
            let pool = self.slots.pool_of(id).and_then(|pool| self.pools.get_mut(pool));
            if let Some((pool, protection)) = pool.zip(self.replays.standbys.protection(id)) {
                *pool.standby.of(protection) += 1;
            }
        }
    }
}

pub(in crate::relay) fn standby_options(
    cx: &RelayContext<'_>,
    pool: usize,
) -> Option<StandbySettings> {
    cx.config.pools.get(pool)?.standby()
}

/// Returns the standby settings of a connection. If its pool had none when it connected, the current ones apply,
/// because its data would otherwise make a backend stale.
fn mirror_options(cx: &RelayContext<'_>, id: u32) -> Option<StandbySettings> {
    cx.pool_settings(id)?.standby().or_else(|| standby_options(cx, cx.slots.pool_of(id)?))
}

/// Opens the standby's leg for a client whose active leg has just been opened. Returns false if the client must be
/// rejected, because this node lacks the resources and serving the client would make the standby stale.
pub(in crate::relay) fn open_standby(
    cx: &mut RelayContext<'_>,
    client: u32,
    pool: usize,
    active: u16,
) -> bool {
    let Some(options) = mirror_options(cx, client) else {
        forget_protection(cx, client);
        return true;
    };
    // This allocates only in a restored shard whose last standby pool was changed by a reload.
    cx.replays.standbys.reserve(cx.config.max_connections as usize);
    cx.replays.set_used();
    // A replay that began before a reload must finish first, and needs a single backend leg.
    if cx.replays.covers(client) {
        set_protection(cx, client, Protection::Unprotected(ReplayCause::Reload));
        return true;
    }
    let backend = cx.select_standby(pool, active);
    let opened =
        backend.and_then(|backend| Some((cx.connect_leg(client, pool, backend)?, backend)));
    let Some((id, backend)) = opened else {
        set_protection(cx, client, Protection::Unprotected(ReplayCause::NoStandby));
        return backend.is_none() || options.is_stateless;
    };
    cx.pools[pool].counts.opened += 1;
    let active_id = cx.slots.relay(client).and_then(Relay::other);
    let legs = [(active_id, active), (Some(id), backend)];
    set_protection(cx, client, Protection::Protected);
    transition(cx, client, Transition::StartStandby(Mirror::new(legs, options.is_http)));
    true
}

/// Processes the mirror of `owner` on behalf of its leg `id`.
#[inline(never)]
pub(in crate::relay) fn advance_standby(cx: &mut RelayContext<'_>, owner: u32, id: u32) {
    let lingers = owner != id && lingers(cx.slots, cx.replays, owner);
    let Some(mirror) = cx.replays.standbys.take_mirror(owner) else { return };
    mirror.run(cx, owner, lingers);
    end_turn(cx, owner);
    if lingers {
        cx.enqueue(owner);
    }
}

/// Applies the staleness rule to a leg and its owner. A relay needs this even after it has become plain.
#[inline(never)]
pub(in crate::relay) fn guard_staleness(cx: &mut RelayContext<'_>, owner: u32, id: u32) {
    guard_refused(cx, id);
    guard_unprotected(cx, owner);
    guard_drained(cx, id);
}

fn set_protection(cx: &mut RelayContext<'_>, client: u32, protection: Protection) {
    forget_protection(cx, client);
    cx.replays.standbys.entry(client).protection = Some(protection);
    let Some(pool) = cx.slots.pool_of(client).and_then(|pool| cx.pools.get_mut(pool)) else {
        return;
    };
    *pool.standby.of(protection) += 1;
    protection.cause().into_iter().for_each(|cause| pool.replay_causes[cause as usize] += 1);
}

/// Removes the standby state of a client that has no mirror.
pub(in crate::relay) fn forget_protection(cx: &mut RelayContext<'_>, client: u32) {
    let Some(protection) = cx.replays.standbys.protection(client) else { return };
    cx.replays.standbys.entry(client).protection = None;
    cx.replays.standbys.take_twin(client);
    if let Some(pool) = cx.slots.pool_of(client).and_then(|pool| cx.pools.get_mut(pool)) {
        *pool.standby.of(protection) -= 1;
    }
}

/// Registers the relays that were opened before their pool had a standby as unprotected.
fn adopt_relays(cx: &mut RelayContext<'_>) {
    for id in 0..cx.slots.all().len() as u32 {
        let client =
            cx.slots.relay(id).filter(|it| it.is_attached(Side::Client) && it.other().is_some());
        let has_standby =
            client.and_then(Relay::pool).and_then(|pool| standby_options(cx, pool)).is_some();
        if has_standby && cx.replays.standbys.protection(id).is_none() {
            set_protection(cx, id, Protection::Unprotected(ReplayCause::Reload));
        }
    }
}

/// Updates the stored backend indices for a reload. The relays must still have their old pool indices.
pub(in crate::relay) fn renumber_mirrors(cx: &mut RelayContext<'_>, old_to_new: &PoolMap) {
    for id in 0..cx.slots.all().len() as u32 {
        let pool = cx.slots.pool_of(id).and_then(|pool| old_to_new.get(pool));
        if let Some((_, relay)) = cx.slots.leg(id).filter(|(tcb, _)| tcb.has(TcbFlags::ACTIVE)) {
            // What a removed backend still takes from a draining leg makes no other one stale.
            let backend = relay.backend.and_then(|backend| pool?.backend(backend));
            relay.backend = backend.filter(|&backend| !is_removed(backend));
        }
        let Some(mut mirror) = cx.replays.standbys.take_mirror(id) else { continue };
        for leg in &mut mirror.legs {
            leg.backend = pool.and_then(|pool| pool.backend(leg.backend)).unwrap_or(u16::MAX);
        }
        cx.replays.standbys.put_mirror(id, mirror);
    }
}

/// Wakes the connections with standby state, so that they notice a change to their pool or backends.
pub(in crate::relay) fn wake_standbys(cx: &mut RelayContext<'_>) {
    for id in 0..cx.slots.all().len() as u32 {
        if cx.replays.standbys.has_mirror(id) || cx.replays.standbys.protection(id).is_some() {
            wake(cx, id);
        }
    }
}

/// Schedules a connection, unless it is closed. A closed connection is already scheduled or is being removed.
pub(super) fn wake(cx: &mut RelayContext<'_>, id: u32) {
    if !cx.slots.tcb(id).is_none_or(super::transfer::is_closed) {
        cx.enqueue(id);
    }
}
