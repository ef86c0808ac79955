//! Turns a relay into a forwarded connection, in the step that processes its backend's SYN-ACK.
//!
//! That step fixes the [`Offsets`], so no packet may be forwarded until the backups have it. The
//! connection is half-open until the primary reports that as [`Established`](super::ForwardChange::Established).

use super::{ForwardContext, Forwarded};
use crate::addr::Flow;
use crate::connection_log::Setup;
use crate::egress::Egress;
use crate::pool::Attempt;
use crate::seq::SeqNumber;
use crate::settings::ProxyHeader;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::sticky::Holder;
use crate::time::Instant;
use crate::wire::offsets::Offsets;

/// What a late-bound connection has in addition to its [`Forwarded`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Binding {
    pub offsets: Offsets,
    /// The flow in the client's PROXY header, or else its own.
    pub original: Flow,
    /// The window of the backend's SYN-ACK, in the client's scale.
    pub first_window: u16,
}

/// A connection that the last step has bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewlyBound {
    pub id: u32,
    /// The sequence number after the client's bytes that the step has sent to the backend.
    pub sent: SeqNumber,
}

/// The state of a relay that is about to be bound. Each array has the client's value first.
pub(crate) struct Handover {
    pub legs: [u32; 2],
    pub flows: [Flow; 2],
    pub service: u16,
    pub pool: u16,
    pub index: u16,
    pub attempt: Attempt,
    pub header: ProxyHeader,
    pub opened_at: Instant,
    pub setup: Setup,
    /// The ACK numbers, as the client's side has them.
    pub acked: [SeqNumber; 2],
    pub sent: SeqNumber,
    pub binding: Binding,
}

impl ForwardContext<'_> {
    /// Binds the relays whose backends have responded to an offer in this step, where possible.
    #[inline(never)]
    pub fn bind_responded<E: Egress>(&mut self, egress: &mut E, budget: &mut u32) {
        for at in 0..self.table.responded.len() {
            let leg = self.table.responded[at];
            let has_entry = self.base.slots.tcb(leg).is_some_and(|leg| {
                self.table.has_room_for(self.base.files, self.base.usage, leg.service)
            });
            if let Some(handover) = self.relays().hand_over(leg, has_entry, egress, budget) {
                self.bind(&handover);
                self.relays().dissolve(handover.legs);
            }
        }
        self.table.responded.clear();
    }

    fn bind(&mut self, handover: &Handover) {
        let Handover { flows: [client, backend], service, acked, binding, .. } = *handover;
        let connection = Forwarded {
            client,
            backend,
            service,
            pool: handover.pool,
            index: handover.index,
            attempt: handover.attempt.begun(),
            is_paused: false,
            is_unproven: false,
            half_open: true,
            closed: false,
            direct: false,
            header: handover.header,
            first_byte: acked[1],
            binding: self.table.store_binding(binding),
        };
        let id = self.table.insert(connection, self.base.now).expect("the table has room");
        let account = self.table.account_mut(id);
        account.opened_us = handover.opened_at.as_micros();
        account.sum.acked = acked;
        account.setup = handover.setup;
        self.table.newly_bound.push(NewlyBound { id, sent: handover.sent });

        // The client is counted before its relay is released, so that no other shard can exceed a limit.
        let base = &mut self.base;
        let source = Some(binding.original.remote.addr);
        base.group.readmit_client(base.config, base.files.current_version(service), source);
        base.usage.add_connection(base.config, service, source, true);
        if let Some(sticky) = &mut base.group.sticky {
            sticky.transfer(Holder::Relayed(handover.legs[0]), Holder::Forwarded(id));
        }

        base.shared.counters.late_bound += 1;
        base.shared.digest.fold(id.into());
        base.shared.digest.fold_all(&binding.offsets.to_words());
    }
}

impl Snapshot for Binding {
    fn save(&self, out: &mut Writer<'_>) {
        self.offsets.to_words().into_iter().for_each(|word| out.u64(word));
        out.flow(&self.original);
        out.u16(self.first_window);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Binding, SnapshotError> {
        let what = "late binding";
        let words = [input.u64(what)?, input.u64(what)?, input.u64(what)?, input.u64(what)?];
        Ok(Binding {
            offsets: Offsets::from_words(words),
            original: input.flow(what)?,
            first_window: input.u16(what)?,
        })
    }
}
