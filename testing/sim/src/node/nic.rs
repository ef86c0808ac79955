//! An in-memory NIC with bounded rings, a frame pool that can be exhausted, and accounting of every frame.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arrayvec::ArrayVec;
use engine::wire::ethernet::{self, Mac};
use worker::Nic;
use worker::nic::memory::MemoryFrame;
use worker::nic::{BURST, Offloads};

use super::cabling::Cabling;
use super::offloads::{self, Capabilities};
use super::tap::{Tap, TapFaults};
use super::trigger::{Point, Trigger};
use crate::net;

/// A frame from the NIC's pool. Dropping the frame returns it to the pool.
pub type NicFrame = MemoryFrame<Lease>;

/// Counts a frame as in use.
#[derive(Debug)]
pub struct Lease(Arc<AtomicUsize>);

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The current resource limits of a NIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Capacity of the receive ring in frames. Frames that arrive at a full ring are dropped.
    pub receive_ring: usize,
    /// Number of frames that the NIC accepts per iteration of the poll loop.
    pub transmit_ring: usize,
    /// Size of the pool in frames.
    pub pool: usize,
}

impl Limits {
    /// The limits of a real NIC.
    pub const NORMAL: Limits = Limits { receive_ring: 1024, transmit_ring: 1024, pool: 16_384 };
}

#[derive(Debug)]
struct State {
    /// The receive rings of the NIC, and of a second NIC that shares its pool and limits.
    received: [VecDeque<Vec<u8>>; 2],
    cabling: Option<Cabling>,
    /// The frames sent, each with its delay within the iteration.
    sent: Vec<(u64, Vec<u8>)>,
    limits: Limits,
    tap: Tap,
    is_backup: bool,
}

/// The simulator's handle to a NIC.
#[derive(Clone, Debug)]
pub struct NicHandle {
    state: Rc<RefCell<State>>,
    in_use: Arc<AtomicUsize>,
}

impl NicHandle {
    /// Delivers a frame from the network. Returns `false` if its network is cut or the receive ring is full.
    #[must_use]
    pub fn deliver(&self, frame: &net::Frame) -> bool {
        let mut state = self.state.borrow_mut();
        let receiver =
            state.cabling.as_ref().map_or(Some(0), |cabling| cabling.receiver(&frame.bytes));
        let Some(nic) = receiver else { return false };

        let fits = state.received[nic].len() < state.limits.receive_ring;
        if fits {
            let State { received, tap, is_backup, .. } = &mut *state;
            received[nic].extend(tap.pass(frame.bytes.clone(), *is_backup).into_iter().flatten());
        }
        fits
    }

    /// Returns the frames sent since the last call, each with its delay within the iteration.
    #[must_use]
    pub fn take_sent(&self) -> Vec<(u64, Vec<u8>)> {
        std::mem::take(&mut self.state.borrow_mut().sent)
    }

    /// Returns whether the receive ring contains any frames.
    #[must_use]
    pub fn has_input(&self) -> bool {
        self.state.borrow().received.iter().any(|ring| !ring.is_empty())
    }

    /// Sets whether the node is a backup in all groups, so that the faults of its tap apply.
    pub fn set_backup(&self, is_backup: bool) {
        self.state.borrow_mut().is_backup = is_backup;
    }

    pub fn cut_second_network(&self, is_cut: bool, is_stuck: bool) {
        if let Some(cabling) = &mut self.state.borrow_mut().cabling {
            cabling.is_cut = is_cut;
            cabling.is_stuck = is_stuck;
        }
    }

    pub fn set_limits(&self, limits: Limits) {
        self.state.borrow_mut().limits = limits;
    }

    #[must_use]
    pub fn has_normal_limits(&self) -> bool {
        self.state.borrow().limits == Limits::NORMAL
    }

    /// Returns the number of pool frames that the node currently holds.
    #[must_use]
    pub fn in_use(&self) -> usize {
        self.in_use.load(Ordering::Relaxed)
    }
}

/// The worker's side of a simulated NIC.
#[derive(Debug)]
pub struct SimNic {
    handle: NicHandle,
    /// 1 for the NIC of a second network, and otherwise 0.
    index: usize,
    trigger: Rc<Trigger>,
    mac: Mac,
    mtu: u16,
    has_queues: bool,
    is_link: bool,
    capabilities: Capabilities,
    gathers: bool,
}

impl SimNic {
    /// Creates a NIC and the simulator's handle to it.
    #[must_use]
    pub fn new(mac: Mac, mtu: u16, is_link: bool, trigger: Rc<Trigger>) -> (SimNic, NicHandle) {
        let limits = Limits::NORMAL;
        let state = State {
            received: Default::default(),
            cabling: None,
            sent: Vec::new(),
            limits,
            tap: Tap::new(TapFaults::default()),
            is_backup: false,
        };
        let handle = NicHandle { state: Rc::new(RefCell::new(state)), in_use: Arc::default() };
        (
            SimNic {
                handle: handle.clone(),
                index: 0,
                trigger,
                mac,
                mtu,
                has_queues: true,
                is_link,
                capabilities: Capabilities::default(),
                gathers: false,
            },
            handle,
        )
    }

    /// Enables the given offloads.
    #[must_use]
    pub fn with_offloads(self, capabilities: Capabilities) -> SimNic {
        SimNic { capabilities, ..self }
    }

    /// Configures the NIC as a machine's LAN port.
    #[must_use]
    pub fn on_lan(self, machine: &crate::plan::Machine) -> SimNic {
        self.handle.state.borrow_mut().tap = Tap::new(machine.tap_faults);
        self.handle.state.borrow_mut().cabling = machine.second_network.map(Cabling::new);
        if let Some(receive_ring) = machine.receive_ring {
            self.handle.set_limits(Limits { receive_ring, ..Limits::NORMAL });
        }
        SimNic { gathers: machine.has_sockets, ..self.with_offloads(machine.offloads) }
    }

    /// Returns the NIC of the machine's second network, unless that shares this one.
    #[must_use]
    pub fn further_nics(&self, machine: &crate::plan::Machine) -> Vec<SimNic> {
        let last = machine.second_network.map_or(0, |network| network.attachment.nic);
        (1..=last)
            .map(|index| SimNic { index, has_queues: true, ..self.without_queues() })
            .collect()
    }

    /// Returns a share of the same NIC for a worker that has no queues on it.
    #[must_use]
    pub fn without_queues(&self) -> SimNic {
        let (handle, trigger) = (self.handle.clone(), Rc::clone(&self.trigger));
        SimNic { handle, trigger, has_queues: false, ..*self }
    }

    fn point(&self, link: Point, lan: Point) -> Point {
        if self.is_link { link } else { lan }
    }

    fn next_received(&self) -> Option<(Vec<u8>, Option<u16>)> {
        let State { received, cabling, .. } = &mut *self.handle.state.borrow_mut();
        let received = &mut received[self.index];
        let mut bytes = received.pop_front()?;
        let coalesced = if self.capabilities.lro {
            offloads::coalesce(&mut bytes, received.iter())
        } else {
            None
        };
        let (taken, mss) = coalesced.unzip();
        received.drain(..taken.unwrap_or(0));
        if let Some(cabling) = cabling {
            cabling.tag(&mut bytes);
        }
        Some((bytes, mss))
    }

    fn frame(&self, bytes: Vec<u8>, capacity: usize) -> Option<NicFrame> {
        let in_use = self.handle.in_use.fetch_add(1, Ordering::Relaxed);
        let frame = NicFrame::new(bytes, capacity, Lease(Arc::clone(&self.handle.in_use)));
        (in_use < self.handle.state.borrow().limits.pool).then_some(frame)
    }
}

impl Nic for SimNic {
    type Frame = NicFrame;

    fn mac(&self) -> Mac {
        self.mac
    }

    fn mtu(&self) -> u16 {
        self.mtu
    }

    fn offloads(&self) -> Offloads {
        let tso = self.capabilities.tso;
        Offloads { tso, tx_tcp_checksum: tso, ..Offloads::default() }
    }

    fn has_queues(&self) -> bool {
        self.has_queues
    }

    fn gathers(&self) -> bool {
        self.gathers && self.has_queues
    }

    fn receive(&mut self, into: &mut ArrayVec<NicFrame, BURST>) {
        if !self.has_queues {
            return;
        }
        self.trigger.count_call(self.point(Point::ReceiveLink, Point::ReceiveLan));
        while !into.is_full() && !self.trigger.is_dead() {
            let Some((bytes, mss)) = self.next_received() else { break };
            let capacity = bytes.len();
            // A NIC drops incoming frames when it has no free buffer.
            if let Some(mut frame) = self.frame(bytes, capacity) {
                frame.mss = mss;
                into.push(frame);
            }
        }
    }

    fn allocate(&mut self) -> Option<NicFrame> {
        self.trigger.count_call(self.point(Point::AllocateLink, Point::AllocateLan));
        let capacity = ethernet::HEADER_LEN + usize::from(self.mtu);
        self.frame(Vec::with_capacity(capacity), capacity)
    }

    fn allocate_gso(&mut self) -> Option<NicFrame> {
        let mut frame = self.allocate()?;
        frame.capacity = offloads::GSO_BUFFER;
        Some(frame)
    }

    fn transmit(&mut self, burst: &mut ArrayVec<NicFrame, BURST>) {
        assert!(self.has_queues, "cannot transmit on a NIC share without queues");
        let point = self.point(Point::TransmitLink, Point::TransmitLan);
        let was_late_ns = self.trigger.stalled_ns();
        let counted = self.trigger.count_burst(point, burst.len());
        let mut state = self.handle.state.borrow_mut();
        if self.index > 0 && state.cabling.as_ref().is_some_and(|cabling| cabling.is_stuck) {
            return;
        }

        let capacity = state.limits.transmit_ring.saturating_sub(state.sent.len());
        let taken = burst.len().min(capacity);
        // A freeze at this point starts after the NIC has accepted the burst.
        for mut frame in burst.drain(..taken).take(counted) {
            if state
                .cabling
                .as_ref()
                .is_some_and(|cabling| !cabling.carry(self.index, &mut frame.bytes))
            {
                continue;
            }
            let finished = offloads::finish(frame.bytes, frame.tx_request);
            state.sent.extend(finished.into_iter().map(|bytes| (was_late_ns, bytes)));
        }
    }
}
