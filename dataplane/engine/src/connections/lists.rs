//! Intrusive lists of connections that are in TIME-WAIT, half-open, or queued for a backend. A connection is in at most
//! one list.

use super::slots::{NONE, Slots};
use crate::snapshot::Writer;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct List {
    pub oldest: u32,
    newest: u32,
    pub len: u32,
}

impl Default for List {
    fn default() -> Self {
        List { oldest: NONE, newest: NONE, len: 0 }
    }
}

impl List {
    /// Appends a connection, which must not be in any list.
    pub fn append(&mut self, slots: &mut Slots, id: u32) {
        let newest = self.newest;
        if let Some(tcb) = slots.tcb_mut(id) {
            (tcb.older, tcb.newer) = (newest, NONE);
        }
        match slots.tcb_mut(newest) {
            Some(tcb) => tcb.newer = id,
            None => self.oldest = id,
        }
        self.newest = id;
        self.len += 1;
    }

    /// Removes a connection, which must be in this list.
    pub fn unlink(&mut self, slots: &mut Slots, id: u32) {
        let Some(this) = slots.tcb_mut(id) else { return };
        let (older, newer) = (this.older, this.newer);
        self.len -= 1;
        match slots.tcb_mut(older) {
            Some(tcb) => tcb.newer = newer,
            None => self.oldest = newer,
        }
        match slots.tcb_mut(newer) {
            Some(tcb) => tcb.older = older,
            None => self.newest = older,
        }
    }

    /// Returns the connection IDs, oldest first.
    #[inline]
    pub fn ids<'s>(&self, slots: &'s Slots) -> impl Iterator<Item = u32> + use<'s> {
        let mut next = self.oldest;
        std::iter::from_fn(move || {
            slots.tcb(next).map(|tcb| std::mem::replace(&mut next, tcb.newer))
        })
    }

    pub fn save(&self, slots: &Slots, out: &mut Writer<'_>) {
        out.ids(&self.ids(slots).collect::<Vec<_>>());
    }
}
