//! The public queries and commands for [sticky](crate::sticky) clients, each of which is identified
//! by the index of its pool and its address.

use super::Shard;
use crate::addr::Addr;
use crate::snapshot::ensure;
use crate::sticky::{Holder, StickyClient};
use crate::time::Instant;

impl Shard {
    #[inline]
    #[must_use]
    pub fn has_sticky_clients(&self) -> bool {
        self.group.sticky.as_ref().is_some_and(|table| table.len() > 0)
    }

    /// Returns the slots of the table from index `first` on, with `None` for a vacant one. A client
    /// keeps its slot, but other replicas may use a different one.
    pub fn sticky_clients(&self, first: u32) -> impl Iterator<Item = Option<StickyClient>> {
        self.group.sticky.iter().flat_map(move |table| table.clients(first))
    }

    /// Returns the clients that the primary must [expire](super::Input::ExpireClients).
    pub fn expired_clients(&self, now: Instant) -> impl Iterator<Item = (u16, Addr)> {
        self.group.sticky.iter().flat_map(move |table| table.expired(now))
    }

    pub(super) fn check_sticky(&self) -> Result<(), &'static str> {
        let is_open = |holder| match holder {
            Holder::Relayed(id) => self.slots.relay(id).is_some(),
            Holder::Forwarded(id) => self.forwarding.get(id).is_some_and(|entry| !entry.closed),
        };
        let mut holders = self.group.sticky.iter().flat_map(|table| table.holders());
        ensure(holders.all(is_open), "connection of a sticky client")
    }
}
