//! Memory that is shared with the kernel.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::AtomicU64;

/// Maps the first `words` 64-bit words of `file` for the rest of the process's life. Accessing a word beyond the end of
/// a regular file raises `SIGBUS`.
///
/// # Errors
/// Fails if the file cannot be mapped for reading and writing.
pub fn map_shared(file: BorrowedFd<'_>, words: usize) -> io::Result<&'static [AtomicU64]> {
    let len = words.checked_mul(size_of::<AtomicU64>()).ok_or(io::ErrorKind::InvalidInput)?;
    let (access, flags) =
        (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED | libc::MAP_POPULATE);
    // SAFETY: the kernel chooses an unused address, so no existing memory is affected.
    let start =
        unsafe { libc::mmap(std::ptr::null_mut(), len, access, flags, file.as_raw_fd(), 0) };
    if start == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the mapping is page-aligned and never removed, any bits are a valid atomic, and others may change atomics.
    Ok(unsafe { std::slice::from_raw_parts(start.cast(), words) })
}
