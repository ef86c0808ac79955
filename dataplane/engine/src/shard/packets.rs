//! The step for received packets. The worker looks up the connection of a packet on arrival, and the step parses the
//! packet in place.

use super::{NONE, Shard};
use crate::connections::connections;
use crate::egress::Egress;
use crate::tcp::predict::Expected;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;
use crate::wire::{Checksums, Malformed};

/// Sentinel slot for a packet whose connection was not found.
pub const NO_SLOT: u32 = NONE;

/// An input packet for a step.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    /// An IP packet that contains a TCP segment. Its checksums must be valid.
    pub packet: &'a [u8],
    /// The connection's slot as returned by [`find_plain`](super::ConnectionsView::find_plain), or [`NO_SLOT`]. This hint may be stale.
    pub slot: u32,
}

impl Shard {
    /// Stops at the first malformed packet, but still sends.
    pub(super) fn step<E: Egress>(
        &mut self,
        arrivals: &[Arrival<'_>],
        egress: &mut E,
    ) -> Result<(), Malformed> {
        let mut budget = self.config.max_packets_per_step;
        connections!(self).fire_timers();
        self.forwarding.newly_bound.clear();
        let result = arrivals
            .iter()
            .try_for_each(|arrival| self.receive_packet(arrival, egress, &mut budget));
        if !self.forwarding.responded.is_empty() {
            self.forwarding().bind_responded(egress, &mut budget);
        }
        connections!(self).wake_starved();
        self.send_all(egress, budget);
        result
    }

    #[inline(always)]
    fn receive_packet<E: Egress>(
        &mut self,
        arrival: &Arrival<'_>,
        egress: &mut E,
        budget: &mut u32,
    ) -> Result<(), Malformed> {
        if let Some(segment) = Plain::read(arrival.packet) {
            let known =
                Some(arrival.slot).filter(|&id| self.slots.matches_common_case(id, &segment));
            if let Some(id) = known.or_else(|| self.connections().find_plain(&segment)) {
                let expected = Expected::from_common_case(&segment);
                if !expected.is_some_and(|segment| self.try_predicted(id, &segment)) {
                    self.receive_general(&segment.segment(), Some(id), egress, budget);
                }
                return Ok(());
            }
        }
        let segment = Segment::parse(arrival.packet, Checksums::Trusted)?;
        let found = self.slots.find(&segment);
        self.receive_general(&segment, found, egress, budget);
        Ok(())
    }

    /// Disables header prediction, so that tests can verify that it does not affect any result.
    pub fn disable_prediction(&mut self) {
        self.shared.prediction_disabled = true;
    }
}
