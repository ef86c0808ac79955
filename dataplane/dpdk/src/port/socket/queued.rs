//! Reads the frames that were too long for their ring slots from the socket's queue.

use std::io::ErrorKind;

use arrayvec::ArrayVec;

use super::{Socket, VnetHeader, checked, message, parts};
use crate::mbuf::Mbuf;

/// Consumes one queued frame per entry of `frames`, normally with one system call, and truncates each buffer to the
/// bytes received. An entry without a buffer discards its frame, which keeps the queue and the ring in sync.
pub(super) fn read<const N: usize>(socket: &Socket, frames: &mut ArrayVec<Option<Mbuf>, N>) {
    let mut headers = [VnetHeader::default(); N];
    let buffers = frames.iter_mut().map(|it| it.as_mut().map(Mbuf::data_mut).unwrap_or_default());
    let mut parts: ArrayVec<_, N> =
        headers.iter_mut().zip(buffers).map(|(header, buffer)| parts(header, buffer)).collect();
    let mut messages: ArrayVec<_, N> = parts.iter_mut().map(|parts| message(parts)).collect();
    let mut consumed = 0;
    while consumed < messages.len() {
        let (rest, no_timeout) = (&mut messages[consumed..], std::ptr::null_mut());
        // SAFETY: the messages point to `parts`, which point to `headers` and `frames`. None of them moves.
        let result = checked(unsafe {
            libc::recvmmsg(socket.raw(), rest.as_mut_ptr(), rest.len() as u32, 0, no_timeout)
        });
        // If a call fails after its first message, the next call returns the error.
        match result.map_err(|error| error.kind()) {
            Ok(received) => consumed += received as usize,
            // After the interface has been down, the socket returns one error before it returns the frame.
            Err(ErrorKind::NetworkDown | ErrorKind::Interrupted) => {}
            // The kernel has discarded the frame.
            Err(_) => consumed += 1,
        }
    }
    for (frame, message) in frames.iter_mut().zip(&messages) {
        if let Some(frame) = frame {
            frame.truncate((message.msg_len as usize).saturating_sub(size_of::<VnetHeader>()));
        }
    }
}
