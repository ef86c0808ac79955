//! Steps change forwarded connections only through a [`ForwardContext`].

use super::ForwardTable;
use crate::connections::{Connections, connections};
use crate::pool::Pool;
use crate::relay::{RelayContext, Relays};

/// The forwarded connections, and what they borrow from their shard.
pub(crate) struct ForwardContext<'a> {
    pub(super) table: &'a mut ForwardTable,
    pub(super) base: Connections<'a>,
    pub(super) pools: &'a mut Vec<Pool>,
    /// Relayed and forwarded clients compete for the same backends and source ports.
    pub(super) relays: &'a mut Relays,
    pub(super) index: u16,
}

impl ForwardTable {
    #[inline(always)]
    pub fn context<'a>(
        &'a mut self,
        base: Connections<'a>,
        pools: &'a mut Vec<Pool>,
        relays: &'a mut Relays,
        index: u16,
    ) -> ForwardContext<'a> {
        ForwardContext { table: self, base, pools, relays, index }
    }
}

impl ForwardContext<'_> {
    #[inline(always)]
    pub(super) fn relays(&mut self) -> RelayContext<'_> {
        let base = &mut self.base;
        self.relays.context(connections!(base), self.pools, self.table, self.index)
    }
}
