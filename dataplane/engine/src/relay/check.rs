//! The invariants that relays maintain between steps.

use super::Relays;
use crate::buffer::BLOCK_BYTES;
use crate::connections::Slots;
use crate::forwarded::ForwardTable;
use crate::pool::Pool;
use crate::service::relay::{Phase, Side};
use crate::settings::Settings;
use crate::snapshot::ensure;
use crate::tcp::tcb::TcbFlags;

impl Relays {
    /// Checks that the legs of each relay refer to each other and hold no data that could have been moved.
    pub fn check(
        &self,
        config: &Settings,
        slots: &Slots,
        pools: &[Pool],
        forwarded: &ForwardTable,
    ) -> Result<(), &'static str> {
        let leg = |id| slots.tcb(id).zip(slots.relay(id));
        let mut connections: Vec<_> =
            pools.iter().map(|pool| vec![0; pool.backends().count()]).collect();
        for id in 0..slots.all().len() as u32 {
            let Some((tcb, relay)) = leg(id) else { continue };
            ensure(self.replays.implied_mode(id) == Some(relay.mode), "relay mode")?;
            if relay.occupies_backend()
                && let Some(pool) = relay.pool()
            {
                let backends = connections.get_mut(pool).ok_or("relay pool index")?;
                let backend = backends.get_mut(usize::from(relay.own_backend));
                backend.into_iter().for_each(|count| *count += 1);
            }
            // The standby table checks the legs of its mirrors.
            if self.replays.standbys.mirrors(slots.owner_of(id), id) {
                continue;
            }
            let Some(other) = relay.other() else {
                let waits = tcb.has(TcbFlags::ACCEPTED)
                    && !tcb.has(TcbFlags::QUEUED | TcbFlags::HANDSHAKING);
                // Legs in other states are waiting for an event.
                if relay.is_attached(Side::Backend) || relay.is_attached(Side::Client) && waits {
                    return Err("relay leg without a partner");
                }
                continue;
            };
            let (other_tcb, other_relay) = leg(other).ok_or("relay partner slot")?;
            let sides = relay.side != other_relay.side
                && [relay.phase, other_relay.phase] == [Phase::Attached; 2];
            ensure(
                other_relay.other == id && sides && other_tcb.service == tcb.service,
                "pair of relay legs",
            )?;
            let accepts_data = other_tcb.state.can_send() && !other_tcb.has(TcbFlags::CLOSING);
            if tcb.has(TcbFlags::QUEUED) || other_tcb.has(TcbFlags::QUEUED) || !accepts_data {
                continue;
            }
            // A relay covered by replay may hold back response heads, requests and FINs.
            if self.replays.covers(id) || self.replays.covers(other) {
                continue;
            }
            let limit = config.services[usize::from(tcb.service)].send_buffer_bytes;
            let full = other_tcb.send.len() + BLOCK_BYTES as u64 > limit.into();
            if tcb.recv.is_empty() && tcb.has(TcbFlags::INPUT_ENDED)
                || !tcb.recv.is_empty() && !full
            {
                return Err("backlog of unrelayed data");
            }
        }
        forwarded.count_by_backend(&mut connections);
        let counted =
            pools.iter().map(|pool| pool.backends().map(|it| it.connections).collect::<Vec<_>>());
        ensure(connections.into_iter().eq(counted), "backend connection count")?;
        self.clients.check(slots)?;
        self.replays.check(slots)
    }
}
