//! Lets several threads use one device. Each flow belongs to the thread that its hash selects. A frame that arrives on
//! another thread's queue is handed off, and a thread without a queue transmits through one that has a queue.

use std::sync::Arc;

use arrayvec::ArrayVec;
use crossbeam::queue::ArrayQueue;
use dpdk::Steering;
use engine::addr::Flow;
use engine::hash::flow_hash;
use engine::wire::segment::Segment;
use engine::wire::{Checksums, ethernet};
use worker::nic::BURST;
use worker::{Frame, Nic};

use super::generator::is_icmpv6;

/// The capacity of each ring between the threads.
const RING_FRAMES: usize = 2048;

/// One thread's end of the rings.
#[derive(Debug)]
pub(super) struct Sharing<F> {
    index: usize,
    steering: Steering,
    queues: usize,
    rings: Arc<[Rings<F>]>,
    /// The other threads' frames that the NIC has not accepted yet.
    sending: ArrayVec<F, BURST>,
}

/// The frames that wait for one thread.
#[derive(Debug)]
struct Rings<F> {
    received: ArrayQueue<F>,
    to_send: ArrayQueue<F>,
}

impl<F: Frame> Sharing<F> {
    /// Returns the end of each thread, or none if there is only one thread.
    pub fn among(steering: Steering, queues: usize) -> Vec<Sharing<F>> {
        let threads = usize::from(steering.workers);
        if threads == 1 {
            return Vec::new();
        }

        let ring = || ArrayQueue::new(RING_FRAMES);
        let rings = (0..threads).map(|_| Rings { received: ring(), to_send: ring() });
        let rings: Arc<[_]> = rings.collect();
        let end = |index| {
            let rings = Arc::clone(&rings);
            Sharing { index, steering, queues, rings, sending: ArrayVec::new() }
        };
        (0..threads).map(end).collect()
    }

    pub fn is_first(&self) -> bool {
        self.index == 0
    }

    pub fn owns(&self, flow: &Flow) -> bool {
        self.owner(flow_hash(flow)) == self.index
    }

    fn owner(&self, hash: u32) -> usize {
        self.steering.queue_of(hash as u16, self.steering.workers).into()
    }

    /// Receives the frames of this thread. Returns whether any frame has moved, including those of other threads.
    pub fn receive<N: Nic<Frame = F>>(
        &mut self,
        nic: &mut N,
        frames: &mut ArrayVec<F, BURST>,
    ) -> bool {
        let has_sent = self.transmit_for_others(nic);

        // Even this thread's own frames pass through its ring, so that neither source can starve the other.
        nic.receive(frames);
        let has_received = !frames.is_empty();
        for frame in frames.drain(..) {
            self.distribute(nic, frame);
        }
        frames.extend(std::iter::from_fn(|| self.rings[self.index].received.pop()).take(BURST));
        has_sent || has_received || !frames.is_empty()
    }

    /// A full ring drops the frame, as a full receive queue would.
    fn distribute<N: Nic<Frame = F>>(&self, nic: &mut N, frame: F) {
        let Ok((header, packet)) = ethernet::Header::parse(frame.bytes()) else { return };
        if header.ethertype == ethernet::ETHERTYPE_ARP || is_icmpv6(packet) {
            // Every thread must learn the next hop's MAC address.
            for rings in self.rings.iter() {
                let Some(mut copy) = nic.allocate() else { return };
                copy.append(frame.bytes());
                let _dropped = rings.received.push(copy);
            }
            return;
        }

        let segment = Segment::parse(packet, Checksums::Trusted);
        let owner = segment.map_or(self.index, |segment| self.owner(segment.hash));
        let _dropped = self.rings[owner].received.push(frame);
    }

    fn transmit_for_others<N: Nic<Frame = F>>(&mut self, nic: &mut N) -> bool {
        let ring = &self.rings[self.index].to_send;
        let room = self.sending.remaining_capacity();
        self.sending.extend(std::iter::from_fn(|| ring.pop()).take(room));
        if self.sending.is_empty() {
            return false;
        }
        nic.transmit(&mut self.sending);
        true
    }

    /// Transmits as many frames as possible, and leaves the others in `burst`.
    pub fn transmit<N: Nic<Frame = F>>(&self, nic: &mut N, burst: &mut ArrayVec<F, BURST>) {
        if self.index < self.queues {
            return nic.transmit(burst);
        }

        let ring = &self.rings[self.index % self.queues].to_send;
        for frame in burst.take() {
            let refused = if burst.is_empty() { ring.push(frame).err() } else { Some(frame) };
            burst.extend(refused);
        }
    }
}
