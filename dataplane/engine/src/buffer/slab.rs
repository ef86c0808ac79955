//! A fixed-capacity slab of small values that are linked into lists by index.

/// The end-of-list marker.
pub(crate) const NONE: u32 = u32::MAX;

/// Slots for at most `capacity` values. Freed slots are reused in LIFO order.
#[derive(Debug)]
pub(crate) struct Slab<T> {
    slots: Vec<Slot<T>>,
    capacity: u32,
    free: u32,
    used: u32,
}

#[derive(Debug)]
struct Slot<T> {
    next: u32,
    value: T,
}

impl<T> Slab<T> {
    pub(crate) fn new(capacity: u32) -> Slab<T> {
        assert!(capacity < NONE, "slab capacity must be less than the end-of-list marker");
        Slab { slots: Vec::with_capacity(capacity as usize), capacity, free: NONE, used: 0 }
    }

    pub(crate) fn used(&self) -> u32 {
        self.used
    }

    pub(crate) fn capacity(&self) -> u32 {
        self.capacity
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.capacity as usize * size_of::<Slot<T>>()
    }

    /// Stores an unlinked value and returns its ID, or `None` if the slab is full.
    #[inline]
    pub(crate) fn insert(&mut self, value: T) -> Option<u32> {
        let slot = Slot { next: NONE, value };
        let id = if self.free != NONE {
            let id = self.free;
            self.free = self.slots[id as usize].next;
            self.slots[id as usize] = slot;
            id
        } else if self.used < self.capacity {
            // The free list is empty, so every initialized slot is in use.
            self.slots.push(slot);
            self.used
        } else {
            return None;
        };
        self.used += 1;
        Some(id)
    }

    /// Frees a slot and returns the next slot in its list.
    #[inline]
    pub(crate) fn remove(&mut self, id: u32) -> u32 {
        let next = self.next(id);
        self.slots[id as usize].next = self.free;
        self.free = id;
        self.used -= 1;
        next
    }

    /// Returns the address of a slot, for prefetching.
    #[inline]
    pub(crate) fn address(&self, id: u32) -> *const u8 {
        self.slots.as_ptr().wrapping_add(id as usize).cast()
    }

    #[inline]
    pub(crate) fn get(&self, id: u32) -> &T {
        &self.slots[id as usize].value
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: u32) -> &mut T {
        &mut self.slots[id as usize].value
    }

    #[inline]
    pub(crate) fn next(&self, id: u32) -> u32 {
        self.slots[id as usize].next
    }

    #[inline]
    pub(crate) fn link(&mut self, id: u32, next: u32) {
        self.slots[id as usize].next = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_unique_and_reused_in_lifo_order() {
        let mut slab = Slab::new(3);
        let ids: Vec<u32> = (0..3).map(|value| slab.insert(value).unwrap()).collect();
        assert_eq!((ids, slab.insert(9)), (vec![0, 1, 2], None));
        slab.remove(1);
        slab.remove(0);
        assert_eq!((slab.used(), slab.insert(7), slab.insert(8)), (1, Some(0), Some(1)));
        assert_eq!((slab.insert(9), *slab.get(0), *slab.get(2)), (None, 7, 2));
    }
}
