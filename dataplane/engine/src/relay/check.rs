//! The invariants that relays maintain between steps.

use std::collections::BTreeMap;

use super::Relays;
use crate::buffer::BLOCK_BYTES;
use crate::connections::Slots;
use crate::forwarded::ForwardTable;
use crate::pool::Pool;
use crate::service::relay::{Phase, Relay, Side};
use crate::settings::Settings;
use crate::snapshot::ensure;
use crate::tcp::sizing;
use crate::tcp::tcb::{Tcb, TcbFlags};

impl Relays {
    /// Checks that the legs of each relay refer to each other and hold no data that could have been moved.
    pub fn check(
        &self,
        config: &Settings,
        slots: &Slots,
        pools: &[Pool],
        forwarded: &ForwardTable,
    ) -> Result<(), &'static str> {
        let mut connections = BTreeMap::new();
        for id in 0..slots.all().len() as u32 {
            let Some((tcb, relay)) = slots.tcb(id).zip(slots.relay(id)) else { continue };
            ensure(self.replays.implied_mode(id) == Some(relay.mode), "relay mode")?;

            if relay.occupies_backend()
                && let Some(pool) = relay.pool()
            {
                ensure(pool < pools.len(), "relay pool index")?;
                *connections.entry((pool, relay.own_backend)).or_insert(0) += 1;
            }

            // The standby table checks the legs of its mirrors.
            if !self.replays.standbys.mirrors(slots.owner_of(id), id) {
                self.check_leg(config, slots, id, tcb, relay)?;
            }
        }

        for connection in forwarded.open() {
            *connections.entry((connection.pool.into(), connection.index)).or_insert(0) += 1;
        }
        for (index, pool) in pools.iter().enumerate() {
            for (backend, counted) in pool.connections() {
                let found = connections.get(&(index, backend)).copied().unwrap_or(0);
                ensure(found == counted, "backend connection count")?;
            }
        }

        self.clients.check(slots)?;
        self.replays.check(slots)
    }

    /// Checks that leg `id` has a matching partner if it needs one, and has passed on all it can.
    fn check_leg(
        &self,
        config: &Settings,
        slots: &Slots,
        id: u32,
        tcb: &Tcb,
        relay: &Relay,
    ) -> Result<(), &'static str> {
        let Some(other) = relay.other() else {
            let waits =
                tcb.has(TcbFlags::ACCEPTED) && !tcb.has(TcbFlags::QUEUED | TcbFlags::HANDSHAKING);
            // Legs in other states are waiting for an event.
            let needs_partner =
                relay.is_attached(Side::Backend) || relay.is_attached(Side::Client) && waits;
            return ensure(!needs_partner, "relay leg without a partner");
        };

        let (other_tcb, other_relay) =
            slots.tcb(other).zip(slots.relay(other)).ok_or("relay partner slot")?;
        let is_pair = other_relay.other == id
            && relay.side != other_relay.side
            && other_tcb.service == tcb.service;
        let are_attached = relay.phase == Phase::Attached && other_relay.phase == Phase::Attached;
        ensure(is_pair && are_attached, "pair of relay legs")?;

        // If either leg is in the run queue, the data is moved in its turn.
        let is_queued = tcb.has(TcbFlags::QUEUED) || other_tcb.has(TcbFlags::QUEUED);
        let accepts_data = other_tcb.state.can_send() && !other_tcb.has(TcbFlags::CLOSING);
        if is_queued || !accepts_data {
            return Ok(());
        }
        // A relay covered by replay may hold back response heads, requests and FINs.
        if self.replays.covers(id) || self.replays.covers(other) {
            return Ok(());
        }

        let limit = sizing::min_send_limit(&config.services[usize::from(tcb.service)]);
        let is_full = other_tcb.send.len() + BLOCK_BYTES as u64 > limit;
        let withholds_fin = tcb.recv.is_empty() && tcb.has(TcbFlags::INPUT_ENDED);
        let withholds_data = !tcb.recv.is_empty() && !is_full;
        ensure(!withholds_fin && !withholds_data, "backlog of unrelayed data")
    }
}
