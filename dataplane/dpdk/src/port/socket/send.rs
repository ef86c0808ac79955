//! Sends a burst with one system call. Frames go through the interface's qdisc, because only on that path does the
//! kernel segment GSO frames for a NIC without TSO.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use arrayvec::ArrayVec;

use super::{Socket, VnetHeader, checked, message, parts};
use crate::mbuf::Mbuf;

const TCP_CHECKSUM_OFFSET: u16 = 16;
pub(in crate::port) const MAX_TAIL_SLICES: usize = 64;

#[derive(Debug)]
pub(in crate::port) struct Sender(pub(super) Arc<Socket>);

impl Sender {
    /// Sends frames from the front of `frames` until the socket buffer is full. Returns the number consumed. The last
    /// frame continues with `tail`, which has at most [`MAX_TAIL_SLICES`] slices.
    #[inline(never)]
    pub fn send<const N: usize>(
        &mut self,
        frames: &mut ArrayVec<Mbuf, N>,
        tail: &[&[u8]],
    ) -> usize {
        // A socket has a successor once its interface has been recreated.
        if let Some(successor) = self.0.successor.get() {
            self.0 = Arc::clone(&successor.socket);
        }

        // Each message consists of a virtio header and a frame.
        let mut headers: ArrayVec<VnetHeader, N> = frames.iter().map(header).collect();
        let both = headers.iter_mut().zip(frames.iter_mut());
        let mut parts: ArrayVec<_, N> =
            both.map(|(header, frame)| parts(header, frame.data_mut())).collect();

        // With a tail, the last message needs a longer list of slices than the others.
        let mut gathered = ArrayVec::<_, { 2 + MAX_TAIL_SLICES }>::new();
        if !tail.is_empty()
            && let Some(head) = parts.pop()
        {
            gathered.extend(head);
            gathered.extend(tail.iter().map(|slice| libc::iovec {
                iov_base: slice.as_ptr().cast_mut().cast(),
                iov_len: slice.len(),
            }));
        }
        let mut messages: ArrayVec<_, N> = parts.iter_mut().map(|parts| message(parts)).collect();
        if !gathered.is_empty() {
            messages.push(message(&mut gathered));
        }

        let counts = &self.0.counts;
        let mut consumed = 0;
        while consumed < messages.len() {
            let rest = &mut messages[consumed..];
            // SAFETY: the messages point to `parts` and `gathered`, which point to `headers`, `frames` and `tail`. None
            // of them moves, and the kernel only reads them.
            let result =
                unsafe { libc::sendmmsg(self.0.raw(), rest.as_mut_ptr(), rest.len() as u32, 0) };
            match checked(result) {
                Ok(sent) => {
                    let sent = sent as usize;
                    let mut bytes: usize = frames[consumed..][..sent].iter().map(Mbuf::len).sum();
                    let includes_tail = sent == rest.len();
                    if includes_tail {
                        bytes += tail.iter().map(|slice| slice.len()).sum::<usize>();
                    }
                    counts.tx_packets.fetch_add(sent as u64, Relaxed);
                    counts.tx_bytes.fetch_add(bytes as u64, Relaxed);
                    consumed += sent;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // The interface is down or a filter dropped the frame. Treat this like a loss on the wire.
                Err(_) => {
                    counts.tx_errors.fetch_add(1, Relaxed);
                    consumed += 1;
                }
            }
        }

        frames.drain(..consumed);
        consumed
    }
}

fn header(frame: &Mbuf) -> VnetHeader {
    let Some(offloads) = frame.tx_offloads() else { return VnetHeader::default() };
    let kind = if offloads.is_ipv6 { VnetHeader::GSO_TCPV6 } else { VnetHeader::GSO_TCPV4 };
    VnetHeader {
        flags: VnetHeader::NEEDS_CHECKSUM,
        gso_type: offloads.segment_size.map_or(0, |_| kind),
        header_len: offloads.payload_offset,
        gso_size: offloads.segment_size.unwrap_or(0),
        checksum_start: offloads.tcp_offset,
        checksum_offset: TCP_CHECKSUM_OFFSET,
    }
}
