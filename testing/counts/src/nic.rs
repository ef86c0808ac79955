//! An in-memory NIC with pooled frames, like a real driver's. It takes no locks, does not allocate once the pool is
//! warm, and moves frames by pointer.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use arrayvec::ArrayVec;
use engine::wire::ethernet::{self, Mac};
use worker::nic::{BURST, Frame, Nic, Offloads, RxChecksum, TxChecksum};

/// Frame buffer size in bytes: an Ethernet header plus the larger MTU of the two ports.
const FRAME_CAPACITY: usize = ethernet::HEADER_LEN + crate::LINK_MTU as usize;

thread_local! {
    static POOL: RefCell<Vec<Box<Buffer>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug)]
struct Buffer {
    len: usize,
    bytes: [u8; FRAME_CAPACITY],
}

/// A pooled frame. Its buffer returns to the pool on drop.
#[derive(Debug)]
pub struct PoolFrame(Option<Box<Buffer>>);

impl PoolFrame {
    /// Allocates an empty frame from the pool.
    #[must_use]
    pub fn allocate() -> PoolFrame {
        let pooled = POOL.with_borrow_mut(Vec::pop);
        let mut buffer =
            pooled.unwrap_or_else(|| Box::new(Buffer { len: 0, bytes: [0; FRAME_CAPACITY] }));
        buffer.len = 0;
        PoolFrame(Some(buffer))
    }

    fn buffer(&self) -> &Buffer {
        self.0.as_ref().expect("buffer is present until drop")
    }

    fn buffer_mut(&mut self) -> &mut Buffer {
        self.0.as_mut().expect("buffer is present until drop")
    }
}

impl Drop for PoolFrame {
    fn drop(&mut self) {
        if let Some(buffer) = self.0.take() {
            // The pool may already be destroyed if the thread is exiting.
            let _ = POOL.try_with(|pool| pool.borrow_mut().push(buffer));
        }
    }
}

impl Frame for PoolFrame {
    fn bytes(&self) -> &[u8] {
        let buffer = self.buffer();
        &buffer.bytes[..buffer.len]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        let buffer = self.buffer_mut();
        &mut buffer.bytes[..buffer.len]
    }

    fn append(&mut self, bytes: &[u8]) -> bool {
        let buffer = self.buffer_mut();
        let end = buffer.len + bytes.len();
        let Some(space) = buffer.bytes.get_mut(buffer.len..end) else { return false };
        space.copy_from_slice(bytes);
        buffer.len = end;
        true
    }

    #[inline(always)]
    fn prefetch(address: *const u8) {
        dpdk::prefetch(address);
    }

    #[inline]
    fn grow(&mut self, count: usize) -> Option<&mut [u8]> {
        let buffer = self.buffer_mut();
        let (old, end) = (buffer.len, buffer.len + count);
        let space = buffer.bytes.get_mut(old..end)?;
        buffer.len = end;
        Some(space)
    }

    fn truncate(&mut self, len: usize) {
        let buffer = self.buffer_mut();
        buffer.len = buffer.len.min(len);
    }

    fn rx_checksum(&self) -> RxChecksum {
        RxChecksum::Unknown
    }

    fn reuse(&mut self) {}

    fn request_tx_checksum(&mut self, _request: TxChecksum) {
        unreachable!("this NIC has no offloads")
    }
}

/// A shared queue of frames to or from a NIC.
pub type Queue = Rc<RefCell<VecDeque<PoolFrame>>>;

/// A NIC without offloads, like most virtual NICs. Checksums are computed and verified in software.
#[derive(Debug)]
pub struct PoolNic {
    pub to_nic: Queue,
    pub from_nic: Queue,
    pub mac: Mac,
    pub mtu: u16,
}

impl Nic for PoolNic {
    type Frame = PoolFrame;

    fn mac(&self) -> Mac {
        self.mac
    }

    fn mtu(&self) -> u16 {
        self.mtu
    }

    fn offloads(&self) -> Offloads {
        Offloads::default()
    }

    fn has_queues(&self) -> bool {
        true
    }

    fn receive(&mut self, into: &mut ArrayVec<PoolFrame, BURST>) {
        let mut queue = self.to_nic.borrow_mut();
        let count = queue.len().min(into.remaining_capacity());
        into.extend(queue.drain(..count));
    }

    fn allocate(&mut self) -> Option<PoolFrame> {
        Some(PoolFrame::allocate())
    }

    fn transmit(&mut self, burst: &mut ArrayVec<PoolFrame, BURST>) {
        self.from_nic.borrow_mut().extend(burst.drain(..));
    }
}
