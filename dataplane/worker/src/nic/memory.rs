//! A NIC that consists of two in-memory queues, for simulations and tests.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arrayvec::ArrayVec;
use engine::wire::ethernet::{self, Mac};

use super::{BURST, Frame, Nic, Offloads, RxChecksum, TxChecksum};

/// A heap-allocated frame. It owns a `T` until it is dropped, which lets a pool count its outstanding frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryFrame<T = ()> {
    /// The frame's contents, starting at the Ethernet header.
    pub bytes: Vec<u8>,
    pub capacity: usize,
    /// The segment size, if the frame was coalesced from several segments on receive.
    pub mss: Option<u16>,
    pub tx_request: Option<TxChecksum>,
    _lease: T,
}

impl<T> MemoryFrame<T> {
    pub fn new(bytes: Vec<u8>, capacity: usize, lease: T) -> Self {
        MemoryFrame { bytes, capacity, mss: None, tx_request: None, _lease: lease }
    }
}

impl<T: Send> Frame for MemoryFrame<T> {
    fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    fn append(&mut self, bytes: &[u8]) -> bool {
        let fits = self.bytes.len() + bytes.len() <= self.capacity;
        if fits {
            self.bytes.extend_from_slice(bytes);
        }
        fits
    }

    fn grow(&mut self, count: usize) -> Option<&mut [u8]> {
        let old_len = self.bytes.len();
        if old_len + count > self.capacity {
            return None;
        }
        self.bytes.resize(old_len + count, 0xaa);
        Some(&mut self.bytes[old_len..])
    }

    fn truncate(&mut self, len: usize) {
        self.bytes.truncate(len);
    }

    fn rx_checksum(&self) -> RxChecksum {
        if self.mss.is_some() { RxChecksum::Good } else { RxChecksum::Unknown }
    }

    fn rx_mss(&self) -> Option<u16> {
        self.mss
    }

    fn set_unfinished(&mut self, mss: Option<u16>) {
        self.mss = mss;
    }

    fn reuse(&mut self) {
        self.mss = None;
    }

    fn request_tx_checksum(&mut self, tx_request: TxChecksum) {
        self.tx_request = Some(tx_request);
    }

    fn insert_vlan(&mut self, id: u16) -> bool {
        // A real buffer has headroom for the tag.
        self.capacity = self.capacity.max(self.bytes.len() + super::vlan::TAG_LEN);
        super::vlan::insert(self, id)
    }
}

/// The network side of a [`MemoryNic`].
#[derive(Clone, Debug)]
pub struct Wire {
    queues: Arc<Mutex<Queues>>,
}

#[derive(Debug, Default)]
struct Queues {
    to_nic: VecDeque<Vec<u8>>,
    from_nic: VecDeque<Vec<u8>>,
    unplugged: bool,
}

impl Wire {
    pub fn deliver(&self, frame: Vec<u8>) {
        self.lock().to_nic.push_back(frame);
    }

    /// Returns the next frame that the NIC has sent.
    #[must_use]
    pub fn take(&self) -> Option<Vec<u8>> {
        self.lock().from_nic.pop_front()
    }

    /// Plugs or unplugs the cable. An unplugged NIC accepts no frames for transmission.
    pub fn set_plugged(&self, plugged: bool) {
        self.lock().unplugged = !plugged;
    }

    #[must_use]
    pub fn has_input(&self) -> bool {
        !self.lock().to_nic.is_empty()
    }

    pub fn discard_input(&self) {
        self.lock().to_nic.clear();
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The worker side of an in-memory NIC.
#[derive(Debug)]
pub struct MemoryNic {
    wire: Wire,
    mac: Mac,
    mtu: u16,
    has_queues: bool,
    /// The advertised offloads. Transmitting a frame that requests an offload panics.
    pub offloads: Offloads,
}

impl MemoryNic {
    #[must_use]
    pub fn new(mac: Mac, mtu: u16) -> (MemoryNic, Wire) {
        let wire = Wire { queues: Arc::default() };
        let offloads = Offloads::default();
        (MemoryNic { wire: wire.clone(), mac, mtu, has_queues: true, offloads }, wire)
    }

    /// Returns another handle to the same NIC, for a worker that has no queues of its own.
    #[must_use]
    pub fn without_queues(&self) -> MemoryNic {
        MemoryNic { wire: self.wire.clone(), has_queues: false, ..*self }
    }
}

impl Nic for MemoryNic {
    type Frame = MemoryFrame;

    fn mac(&self) -> Mac {
        self.mac
    }

    fn mtu(&self) -> u16 {
        self.mtu
    }

    fn offloads(&self) -> Offloads {
        self.offloads
    }

    fn has_queues(&self) -> bool {
        self.has_queues
    }

    fn receive(&mut self, into: &mut ArrayVec<MemoryFrame, BURST>) {
        if !self.has_queues {
            return;
        }
        let mut queues = self.wire.lock();
        while !into.is_full() {
            let Some(bytes) = queues.to_nic.pop_front() else { break };
            let capacity = bytes.len();
            into.push(MemoryFrame::new(bytes, capacity, ()));
        }
    }

    fn allocate(&mut self) -> Option<MemoryFrame> {
        let capacity = ethernet::HEADER_LEN + usize::from(self.mtu);
        Some(MemoryFrame::new(Vec::with_capacity(capacity), capacity, ()))
    }

    fn transmit(&mut self, burst: &mut ArrayVec<MemoryFrame, BURST>) {
        assert!(self.has_queues, "cannot transmit on a NIC handle without queues");
        assert!(
            burst.iter().all(|frame| frame.tx_request.is_none()),
            "the in-memory NIC does not support offloads"
        );
        let mut queues = self.wire.lock();
        if !queues.unplugged {
            queues.from_nic.extend(burst.drain(..).map(|frame| frame.bytes));
        }
    }
}
