//! Statistics about a shard and its connections, for display to operators.

use super::{ServiceUse, Shard, Slot};
use crate::addr::Flow;
use crate::buffer::BLOCK_BYTES;
use crate::seq::SeqNumber;
use crate::settings::Settings;
use crate::tcp::State;
use crate::tcp::recovery::Phase;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::time::Instant;

/// Details of a connection, for connection listings. Times are in microseconds and sizes are in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionInfo {
    pub id: u32,
    pub flow: Flow,
    pub state: State,
    pub service: u16,
    pub service_name: String,
    /// Unread bytes, including out-of-order data.
    pub recv_queue: u64,
    /// Bytes that are unsent or unacknowledged.
    pub send_queue: u64,
    /// Smoothed round-trip time, or 0 before the first sample.
    pub srtt_us: u32,
    pub rttvar_us: u32,
    /// Retransmission timeout, including backoff.
    pub rto_us: u64,
    pub cwnd: u32,
    /// Slow start threshold, or `u32::MAX` before the first loss.
    pub ssthresh: u32,
    pub in_flight: u32,
    /// Total number of retransmitted segments.
    pub retransmissions: u32,
    /// Payload size of a full-sized segment.
    pub mss: u16,
    pub send_window: u32,
    pub recv_window: u32,
    /// Time since the SYN.
    pub age_us: u64,
    /// Time since the peer's last segment.
    pub idle_us: u64,
    /// Payload bytes received in order.
    pub bytes_in: u64,
    /// Payload bytes acknowledged by the peer.
    pub bytes_out: u64,
    /// Payload bytes that are queued but have never been sent.
    pub unsent: u64,
    /// The state of loss recovery.
    pub repair: Repair,
    /// Segment counts from the scoreboard.
    pub segments: SegmentCounts,
    /// Number of consecutive retransmission timeouts.
    pub timeouts: u8,
    /// Number of unacknowledged keepalive and window probes.
    pub probes: u8,
    /// Minimum round-trip time over the last few minutes, or 0 before the first sample.
    pub min_rtt_us: u32,
    /// Largest segment payload received so far.
    pub recv_mss: u16,
    /// The options negotiated in the handshake.
    pub agreed: NegotiatedOptions,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentCounts {
    pub unacked: u32,
    pub sacked: u32,
    /// Unacknowledged segments that are marked lost and have not been retransmitted yet.
    pub lost: u32,
}

/// The state of loss recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// No loss has been detected.
    None,
    /// Fast recovery (RFC 6675, RFC 6582).
    Recovery,
    /// Recovery after a retransmission timeout (RFC 6298).
    Timeout,
    /// Recovery after a takeover.
    Takeover,
    /// No loss has been detected, but the peer sent ECE (RFC 3168 6.1.2).
    Congestion,
}

/// The TCP options negotiated in the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NegotiatedOptions {
    /// Selective acknowledgments (RFC 2018).
    pub sack: bool,
    /// Timestamps (RFC 7323 3).
    pub timestamps: bool,
    /// The peer's window scale shift and ours (RFC 7323 2), if window scaling is enabled.
    pub scales: Option<(u8, u8)>,
}

/// The state and sequence numbers of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SequenceState {
    pub state: State,
    /// The next new sequence number to send (SND.NXT).
    pub snd_nxt: SeqNumber,
    /// The next sequence number that we expect (RCV.NXT).
    pub rcv_nxt: SeqNumber,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// Number of connections in any state.
    pub connections: u32,
    /// Number of connections whose handshake is incomplete. These are included in `connections`.
    pub half_open: u32,
    pub max_connections: u32,
    /// Engine memory per idle connection in bytes, including all tables.
    pub bytes_per_connection: usize,
    pub pool_used: u32,
    pub pool_blocks: u32,
    pub block_bytes: usize,
    /// Number of scoreboard entries in use.
    pub sent_used: u32,
    /// Total number of scoreboard entries.
    pub sent_segments: u32,
    /// Total size of all tables and pools at full capacity, in bytes.
    pub reserved_bytes: usize,
}

impl ConnectionInfo {
    pub(super) fn new(id: u32, tcb: &Tcb, config: &Settings, now: Instant) -> ConnectionInfo {
        ConnectionInfo {
            id,
            flow: tcb.flow,
            state: tcb.state,
            service: tcb.service,
            service_name: config.services[usize::from(tcb.service)].name.clone(),
            recv_queue: tcb.recv.len() as u64 + u64::from(tcb.assembler.bytes()),
            send_queue: tcb.send.len(),
            srtt_us: tcb.rtt.srtt_us(),
            rttvar_us: tcb.rtt.rttvar_us(),
            rto_us: tcb.rtt.rto_us(&config.tcp),
            cwnd: tcb.congestion.cwnd,
            ssthresh: tcb.congestion.ssthresh,
            in_flight: tcb.sent.in_flight,
            retransmissions: tcb.retransmissions,
            mss: tcb.mss,
            send_window: tcb.snd_wnd,
            recv_window: tcb.rcv_adv.distance(tcb.rcv_nxt).max(0).unsigned_abs(),
            age_us: now.since_us(tcb.opened_at),
            idle_us: now.since_us(tcb.active_at),
            bytes_in: tcb.bytes_in,
            bytes_out: tcb.bytes_out,
            unsent: tcb.unsent(),
            repair: match tcb.recovery.phase {
                Phase::Open => Repair::None,
                Phase::Recovery => Repair::Recovery,
                Phase::Loss => Repair::Timeout,
                Phase::Repair => Repair::Takeover,
                Phase::Reduced => Repair::Congestion,
            },
            segments: SegmentCounts {
                unacked: tcb.sent.count,
                sacked: tcb.sent.sacked,
                lost: tcb.sent.lost,
            },
            timeouts: tcb.rtt.backoff(),
            probes: tcb.unanswered,
            min_rtt_us: tcb.rtt.min_us(),
            recv_mss: tcb.rcv_mss,
            agreed: NegotiatedOptions {
                sack: tcb.has(TcbFlags::SACK),
                timestamps: tcb.has(TcbFlags::TIMESTAMPS),
                scales: tcb.has(TcbFlags::SCALED).then_some((tcb.snd_scale, tcb.rcv_scale)),
            },
        }
    }
}

impl Shard {
    #[must_use]
    pub fn memory(&self) -> MemoryUse {
        let connections = self.config.max_connections as usize;
        // Each connection needs a slot, entries in the queues and the kick order, a timer, and flow table space.
        let queues = 5 * size_of::<u32>();
        let wheel = self.scheduler.wheel().memory_bytes().div_ceil(connections);
        let table = self.slots.table().memory_bytes().div_ceil(connections);
        let bytes_per_connection = size_of::<Option<Slot>>() + queues + wheel + table;
        let shared = &self.shared;
        MemoryUse {
            connections: u32::try_from(self.slots.table().len() + self.forwarded().count())
                .unwrap_or(u32::MAX),
            half_open: self.usage.services().iter().map(|service| service.half_open).sum(),
            max_connections: self.config.max_connections,
            bytes_per_connection,
            pool_used: shared.buffers.blocks.used(),
            pool_blocks: shared.buffers.blocks.capacity(),
            block_bytes: BLOCK_BYTES,
            sent_used: shared.sent.used(),
            sent_segments: self.config.tx_segments,
            reserved_bytes: bytes_per_connection * connections
                + shared.buffers.memory_bytes()
                + shared.sent.memory_bytes()
                + shared.tls.memory_bytes()
                + self.forwarding.memory_bytes()
                + self.relays.tables().memory_bytes()
                + self.relays.details_bytes()
                + self.group.sticky.as_ref().map_or(0, |table| table.memory_bytes())
                + self.usage.memory_bytes(),
        }
    }

    /// Returns the handshakes that a service's limits have ended.
    #[must_use]
    pub fn evictions(&self, service: u16) -> super::Evictions {
        self.usage.evictions.get(usize::from(service)).copied().unwrap_or_default()
    }

    /// Returns the resource usage of each service, in configuration order.
    #[must_use]
    pub fn services(&self) -> &[ServiceUse] {
        self.usage.services()
    }

    /// Returns the number of buffer blocks held by a service's connections.
    #[must_use]
    pub fn blocks_of(&self, service: usize) -> u32 {
        self.shared.buffers.blocks.used_by(service)
    }

    /// Returns a running total of the work whose cost peers can choose, in units of roughly a nanosecond. Each step
    /// limits its own work, and a caller can use this total to limit a series of steps. It is not replicated.
    #[inline]
    #[must_use]
    pub fn work_done(&self) -> u64 {
        self.shared.work.total()
    }

    /// Gives access to the payloads of [leased](crate::egress::Egress::emit_leased) packets.
    #[inline]
    pub fn leases(&mut self) -> crate::buffer::Leases<'_> {
        self.shared.buffers.blocks.leases()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::content::Content;
    use crate::settings::SettingsBuilder;

    /// Guards against growth of the per-connection state. The smallest capacity tested is that of a default shard.
    #[test]
    fn idle_connection_uses_at_most_540_bytes() {
        assert_eq!(size_of::<Option<Slot>>(), 488);
        for connections in [7_516, 100_003, 1 << 20] {
            let config =
                SettingsBuilder { max_connections: connections, ..SettingsBuilder::default() };
            let shard = Shard::new(0, config.build().unwrap(), Arc::new(Content::default()));
            let memory = shard.memory();
            assert!(memory.bytes_per_connection <= 540, "{memory:?}");
        }
    }
}
