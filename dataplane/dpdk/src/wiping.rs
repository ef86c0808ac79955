//! A heap allocator that can wipe memory when it is freed.
//!
//! TLS secrets pass through snapshots, log buffers and libraries, and a vector that grows leaves a copy behind. Wiping
//! in the allocator covers all of these. It is in this crate only because it needs `unsafe`.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};

/// The size and alignment of the parts of a block that are returned to the kernel instead of being overwritten. It is a
/// multiple of every page size. Most of a shard's memory has never been touched, and writing it would stall a worker.
const DISCARD_BYTES: usize = 64 << 10;

/// An allocator that behaves like `A` until [`enable`](Self::enable) is called. `A` must use private anonymous memory.
#[derive(Debug)]
pub struct WipingAllocator<A = System> {
    inner: A,
    is_enabled: AtomicBool,
}

impl<A> WipingAllocator<A> {
    pub const fn new(inner: A) -> WipingAllocator<A> {
        WipingAllocator { inner, is_enabled: AtomicBool::new(false) }
    }

    /// Wipes all memory that is freed from now on.
    pub fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }
}

/// Zeroes `len` bytes at `block`.
///
/// # Safety
/// The caller must own the block.
#[inline(never)]
unsafe fn wipe(block: *mut u8, len: usize) {
    let head = block.align_offset(DISCARD_BYTES).min(len);
    let middle = (len - head) / DISCARD_BYTES * DISCARD_BYTES;
    // SAFETY: all three parts are within the block, and the middle consists of whole pages.
    unsafe {
        // The call fails for locked memory.
        let is_discarded =
            middle > 0 && libc::madvise(block.add(head).cast(), middle, libc::MADV_DONTNEED) == 0;
        let rest = head + if is_discarded { middle } else { 0 };
        libc::explicit_bzero(block.cast(), head);
        libc::explicit_bzero(block.add(rest).cast(), len - rest);
    }
}

// SAFETY: every block comes from `inner` and returns to it with the same layout.
unsafe impl<A: GlobalAlloc> GlobalAlloc for WipingAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        unsafe { self.inner.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        unsafe { self.inner.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller owns a block with this layout.
        unsafe {
            if self.is_enabled.load(Ordering::Relaxed) {
                wipe(block, layout.size());
            }
            self.inner.dealloc(block, layout);
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller owns a block with this layout, and guarantees that `size` is valid for its alignment.
        unsafe {
            if !self.is_enabled.load(Ordering::Relaxed) {
                return self.inner.realloc(block, layout, size);
            }
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    /// Counts the nonzero bytes in the blocks that are freed.
    struct Inspector(AtomicUsize);

    // SAFETY: the blocks are those of the system allocator.
    unsafe impl GlobalAlloc for Inspector {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            // SAFETY: the caller has the same obligations.
            unsafe { System.alloc_zeroed(layout) }
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            // SAFETY: the caller owns the block, which `alloc` has initialized.
            unsafe {
                let bytes = std::slice::from_raw_parts(block, layout.size());
                self.0
                    .fetch_add(bytes.iter().filter(|&&byte| byte != 0).count(), Ordering::Relaxed);
                System.dealloc(block, layout);
            }
        }
    }

    #[test]
    fn freed_and_moved_blocks_are_wiped_once_enabled() {
        for (is_enabled, len) in [(false, 100), (true, 100), (true, 5 * DISCARD_BYTES + 9)] {
            let allocator = WipingAllocator::new(Inspector(AtomicUsize::new(0)));
            if is_enabled {
                allocator.enable();
            }
            let layout = |len| Layout::array::<u8>(len).unwrap();
            // SAFETY: each block is used within its size, and is freed once.
            unsafe {
                let block = allocator.alloc(layout(len));
                block.write_bytes(7, len);
                let block = allocator.realloc(block, layout(len), 2 * len);
                assert!(std::slice::from_raw_parts(block, len).iter().all(|&byte| byte == 7));
                allocator.dealloc(block, layout(2 * len));
            }
            assert_eq!(allocator.inner.0.into_inner(), if is_enabled { 0 } else { 2 * len });
        }
    }
}
