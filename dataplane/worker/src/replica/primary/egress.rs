//! Builds frames from a shard's packets and queues them in the gate.

use engine::addr::Addr;
use engine::buffer::Lease;
use engine::egress::{Egress, Outgoing, PlainOutgoing};
use engine::wire::edit::{self, Acknowledgment};
use engine::wire::ethernet::{self, Mac};
use engine::wire::{checksum, segment};
use replication::{Gate, GateQueue, Lsn};

use crate::counters::Counters;
use crate::io::frames::{common_case_frame, gso_frame, gso_headers, segment_frame};
use crate::io::port::Port;
use crate::nic::{Frame, Nic, Offloads};

use super::early::{HeaderUpdate, LastSent, PacketInfo, SendDecision};

/// The minimum payload that is sent without a copy. Each such packet ends a burst, which costs more than a short copy.
const MIN_LEASED_BYTES: u16 = 8192;

/// A gated frame. It is complete except for the destination MAC address, which is resolved on release.
#[derive(Debug)]
pub(crate) struct Held<F> {
    pub frame: F,
    pub remote: Addr,
    /// The packet's header fields, if the *early* commit rule applies.
    pub info: Option<PacketInfo>,
    /// If the frame has only its headers, the index of the shard that has the payload, and the lease on it.
    pub payload: Option<(u16, Lease)>,
}

impl<F: Frame> Held<F> {
    /// Returns whether the packet opens a connection to a backend.
    pub fn is_syn(&self) -> bool {
        let packet = &self.frame.bytes()[ethernet::HEADER_LEN..];
        let flags = edit::flags(packet, edit::header_lens(packet).0);
        flags.syn() && !flags.ack()
    }

    /// Updates the header fields that became stale while the packet was in the gate.
    pub fn update_header(&mut self, update: HeaderUpdate, offloads: Offloads) {
        let packet = self.frame.bytes_mut().get_mut(ethernet::HEADER_LEN..).unwrap_or_default();
        let (ip_len, tcp_len) = edit::header_lens(packet);
        let Some((header, payload)) = packet.split_at_mut_checked(ip_len + tcp_len) else { return };
        edit::set_seq(header, ip_len, update.seq);
        if let Some(clock) = update.tsval {
            edit::set_clock(header, ip_len, clock);
        }
        // With checksum offload, the partial checksum covers neither field and needs no update.
        if !offloads.for_ip_header(ip_len).tx_tcp_checksum {
            edit::clear_checksums(header, ip_len);
            checksum::finish_tcp(header, ip_len, &[payload]);
        }
    }
}

/// Builds frames from the packets that a step emits.
pub(crate) struct FrameEgress<'a, N: Nic> {
    pub lan: &'a mut Port<N>,
    pub source: Mac,
    pub gate: &'a mut Gate<Held<N::Frame>>,
    /// The LSN that gated packets wait for.
    pub lsn: Lsn,
    /// Whether packets go into the gate, rather than directly to the port.
    pub is_gated: bool,
    /// Index of the shard among the worker's shards.
    pub shard: usize,
    pub last_sent: &'a mut LastSent,
    pub now_us: u64,
    pub counters: &'a mut Counters,
}

impl<N: Nic> Egress for FrameEgress<'_, N> {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        self.counters.packets += 1;
        let info =
            if self.last_sent.is_enabled() { PacketInfo::of(packet, self.shard) } else { None };
        match (self.is_gated, info) {
            (true, Some(info)) => match self.last_sent.decide(packet, info) {
                SendDecision::Later(info) => self.hold(packet, Some(info)),
                SendDecision::Now { acked, ack_update } => {
                    self.send_early(packet, acked, ack_update)
                }
            },
            (true, None) => self.hold(packet, None),
            (false, info) => {
                info.map(|info| self.last_sent.record_sent(&info));
                self.send(packet);
            }
        }
    }

    #[inline(always)]
    fn emit_plain<const WORDS: usize>(&mut self, packet: &PlainOutgoing<'_, WORDS>) {
        if packet.early_commit.is_some() {
            return packet.in_full(|packet| self.emit(packet));
        }
        self.counters.packets += 1;
        let (nic, source) = (&mut self.lan.nic, &self.source);
        // The destination MAC address is filled in on transmission.
        let Some(frame) =
            common_case_frame(nic, packet, |link| link[6..12].copy_from_slice(&source.0))
        else {
            self.counters.drop_no_frame += 1;
            return;
        };
        self.enqueue(frame, packet.remote, packet.quorum);
    }

    fn emit_gso(&mut self, packet: &Outgoing<'_>, mss: u16) {
        let macs = (self.source, Mac::default());
        // Under the early rule, the send decision is made for each individual segment.
        let frame = if packet.early_commit.is_none() {
            gso_frame(&mut self.lan.nic, packet, macs, mss)
        } else {
            None
        };
        let Some(frame) = frame else { return packet.cut(mss, |segment| self.emit(segment)) };
        self.counters.packets += u64::from(packet.payload_len.div_ceil(mss));
        self.counters.long_segments += 1;
        self.enqueue(frame, packet.remote, packet.quorum);
    }

    /// Leases must end in order, so only the packets of one gate queue use them.
    fn wants_lease(&self, packet: &Outgoing<'_>) -> bool {
        packet.payload_len >= MIN_LEASED_BYTES
            && packet.early_commit.is_none()
            && !packet.quorum
            && self.lan.nic.gathers()
    }

    fn emit_leased(&mut self, packet: &Outgoing<'_>, mss: u16, lease: Lease) {
        let macs = (self.source, Mac::default());
        let Some(frame) = gso_headers(&mut self.lan.nic, packet, macs, mss) else {
            return self.emit_gso(packet, mss);
        };
        self.counters.packets += u64::from(packet.payload_len.div_ceil(mss));
        self.counters.long_segments += 1;
        // The port queues only complete frames. Even an open gate therefore holds this packet, and all later ones,
        // until the end of the iteration.
        self.is_gated = true;
        let payload = Some((self.shard as u16, lease));
        self.add_to_gate(Held { frame, remote: packet.remote, info: None, payload }, false);
    }
}

impl<N: Nic> FrameEgress<'_, N> {
    // These methods treat a drop like packet loss on the wire. The shard is not notified, which keeps both nodes in the
    // same state, and TCP retransmits the segment.

    #[inline(always)]
    fn enqueue(&mut self, frame: N::Frame, remote: Addr, majority: bool) {
        match self.is_gated {
            true => self.add_to_gate(Held { frame, remote, info: None, payload: None }, majority),
            false => self.lan.send_ip(self.now_us, frame, remote, self.counters),
        }
    }

    fn hold(&mut self, packet: &Outgoing<'_>, info: Option<PacketInfo>) {
        let Some(frame) = self.build_frame(packet) else { return };
        self.add_to_gate(Held { frame, remote: packet.remote, info, payload: None }, packet.quorum);
    }

    #[inline(always)]
    fn add_to_gate(&mut self, held: Held<N::Frame>, majority: bool) {
        let queue = if majority { GateQueue::Majority } else { GateQueue::All };
        if self.gate.hold(queue, self.lsn, held).is_err() {
            self.counters.drop_tx_full += 1;
        }
    }

    fn send(&mut self, packet: &Outgoing<'_>) {
        let Some(frame) = self.build_frame(packet) else { return };
        self.lan.send_ip(self.now_us, frame, packet.remote, self.counters);
    }

    /// Sends the payload now with the previous acknowledgment, and gates the new one until the log is confirmed.
    fn send_early(
        &mut self,
        packet: &Outgoing<'_>,
        acked: Acknowledgment,
        ack_update: Option<PacketInfo>,
    ) {
        let ip_len = usize::from(packet.ip_header_len);
        let mut buffer = [0; segment::MAX_HEADER_LEN];
        let header = &mut buffer[..packet.header.len()];
        header.copy_from_slice(packet.header);
        edit::set_acknowledgment(header, ip_len, acked);
        self.send(&Outgoing { header, ..*packet });
        self.counters.packets_early += 1;
        if ack_update.is_some() {
            header.copy_from_slice(packet.header);
            edit::strip_payload(header, ip_len, packet.payload_len);
            self.hold(&Outgoing { header, payload: &[], payload_len: 0, ..*packet }, ack_update);
        }
    }

    fn build_frame(&mut self, packet: &Outgoing<'_>) -> Option<N::Frame> {
        let source = self.lan.source_toward(packet.remote, packet.header, self.source);
        let frame = segment_frame(&mut self.lan.nic, packet, (source, Mac::default()));
        self.counters.drop_no_frame += u64::from(frame.is_none());
        frame
    }
}
