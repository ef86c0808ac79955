//! Sends health check packets. They come from the node's own address, so they are neither logged nor gated.

use engine::egress::{Egress, Outgoing};

use crate::counters::Counters;
use crate::io::port::Port;
use crate::nic::Nic;

pub(super) struct CheckEgress<'a, N: Nic> {
    pub now_us: u64,
    pub lan: &'a mut Port<N>,
    pub counters: &'a mut Counters,
}

impl<N: Nic> Egress for CheckEgress<'_, N> {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        self.lan.send_segment(self.now_us, packet, self.lan.local.mac, self.counters);
    }
}
