//! Transparent pools, which connect to a backend from the client's address. The shard still chooses
//! the port, so that the backend's replies hash to it.

use crate::addr::Addr;
use crate::relay::RelayContext;
use crate::tcp::tcb::TcbFlags;

impl RelayContext<'_> {
    /// Returns the client in a connection's PROXY header if it can be a source address, or else `peer`.
    pub(super) fn original_address(&self, id: u32, peer: Addr) -> Addr {
        let is_usable = |addr: &Addr| {
            addr.is_same_version(&peer) && addr.is_host() && !addr.to_ip().is_loopback()
        };
        self.clients.proxied(id).map(|flow| flow.remote.addr).filter(is_usable).unwrap_or(peer)
    }

    /// Returns whether the backend's replies to `client` can come through a VIP. That is impossible
    /// if the client is the backend itself, or a node's machine, which sends the health checks.
    #[inline(never)]
    pub(super) fn may_connect_as(&mut self, client: Addr, backend: Addr) -> bool {
        client != backend && !self.group.is_node_address(&mut self.shared.digest, client)
    }

    /// Records a transparent backend leg that has timed out, which suggests a missing return route.
    #[inline]
    pub(super) fn note_unanswered(&mut self, id: u32) {
        if let Some((tcb, relay)) = self.slots.leg(id)
            && relay.timer_fired
            && tcb.has(TcbFlags::ACTIVE)
            && !tcb.has(TcbFlags::ACCEPTED)
            && !self.config.vips.contains(&tcb.flow.local.addr)
        {
            self.clients.unanswered = Some((tcb.flow, self.now));
        }
    }
}
