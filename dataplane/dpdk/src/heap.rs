//! Configures the C library's allocator. It is in this crate only because it needs `unsafe`.

/// Gives every large allocation its own mapping, whose pages cost nothing until they are used.
///
/// glibc otherwise raises its threshold up to 32 MiB as blocks are freed. A node that joins again
/// would then get its shards' buffers from the heap, and stall while it zeroes all of them.
pub fn map_large_allocations() {
    // SAFETY: the call only sets a parameter, under the allocator's lock.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
}
