//! Per-shard counters. They are part of the replicated state, so all replicas have the same values.

use std::ops::{Deref, DerefMut};

use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

macro_rules! counters {
    ($(#[$meta:meta])* $set:ident $(: $base:ident)? { $($(#[doc = $doc:literal])* $name:ident,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $set {
            $(pub(crate) base: $base,)?
            $($(#[doc = $doc])* pub $name: u64,)*
        }

        impl $set {
            const DESCRIPTIONS: &[(&str, &str)] = &[$((stringify!($name), concat!($($doc),*))),*];

            pub(crate) fn named(&self) -> impl Iterator<Item = (&'static str, u64)> {
                let all: [(&'static str, u64); _] = [$((stringify!($name), self.$name)),*];
                all.into_iter()
            }

            pub(crate) fn named_mut(&mut self) -> [(&'static str, &mut u64); $set::DESCRIPTIONS.len()] {
                [$((stringify!($name), &mut self.$name)),*]
            }
        }
    };
}

/// Returns the description of the counter with this name.
#[must_use]
pub fn describe(name: &str) -> Option<&'static str> {
    let mut all = Counters::DESCRIPTIONS.iter().chain(Stats::DESCRIPTIONS);
    all.find(|(own, _)| *own == name).map(|(_, description)| description.trim_ascii())
}

impl Stats {
    /// Returns the name and value of each counter.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.base.named().chain(self.named())
    }
}

impl Deref for Stats {
    type Target = Counters;

    #[inline(always)]
    fn deref(&self) -> &Counters {
        &self.base
    }
}

impl DerefMut for Stats {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Counters {
        &mut self.base
    }
}

impl Counters {
    /// Returns the name and value of each counter, in declaration order.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.named()
    }
}

impl Snapshot for Counters {
    fn save(&self, out: &mut Writer<'_>) {
        self.iter().for_each(|(_, value)| out.u64(value));
    }

    fn restore(input: &mut Reader<'_>) -> Result<Counters, SnapshotError> {
        let mut counters = Counters::default();
        for (name, counter) in counters.named_mut() {
            *counter = input.total(name)?;
        }
        Ok(counters)
    }
}

counters! {
    /// All event counts since the shard was created, including the fields of [`Counters`]. Snapshots store the fields
    /// below by name, so adding one is compatible.
    Stats: Counters {
        /// Relays that became forwarded connections when their backends accepted them (late binding).
        late_bound,
        /// Clients of a forwarding pool that remained relayed, because the backend is direct or has another IP version.
        unbound_addresses,
        /// Clients of a forwarding pool that remained relayed, because their first bytes or their FIN had to be
        /// acknowledged before a backend accepted them.
        unbound_acknowledged,
        /// Clients of a forwarding pool that remained relayed, because the backend declined SACK, timestamps or ECN.
        unbound_options,
        /// Clients of a forwarding pool that remained relayed, because the backend's MSS is smaller than the node's.
        unbound_mss,
        /// Clients of a forwarding pool that remained relayed, because the backend's first window was too small.
        unbound_window,
        /// Clients of a forwarding pool that remained relayed, because the table or the step's packet budget was full.
        unbound_capacity,
        /// Turns in which a connection continued work that had exceeded the budget of a step.
        deferred_turns,
        /// TLS sessions that the client ended with a FIN but no `close_notify`, so that their data may be incomplete.
        missing_close_notifies,
        /// Segments dropped because buffers were low, and their relay already held more than its share.
        over_buffer_share,
        /// Entries of sticky clients that were dropped before they had expired, because the table was full.
        sticky_evictions,
        /// Connections reset because their peers had stopped acknowledging, and their service had run out of buffers.
        silent_evictions,
    }
}

counters! {
    /// The part of [`Stats`] that snapshots store by position. This list is frozen.
    Counters {
        /// TCP segments received.
        segments_in,
        /// Packets sent.
        packets_out,
        /// Payload bytes received in order.
        bytes_in,
        /// Payload bytes sent, excluding retransmissions.
        bytes_out,
        /// Incoming connections (passive opens).
        passive_opens,
        /// Outgoing connections (active opens).
        active_opens,
        /// Completed TCP handshakes.
        established,
        /// Connections closed gracefully, with a FIN in each direction.
        closed,
        /// Connections reset by the peer.
        resets_received,
        /// RSTs sent on existing connections.
        resets_sent,
        /// RSTs sent in reply to segments that matched no connection (RFC 9293 3.10.7.1).
        stray_resets_sent,
        /// Segments that matched no connection and were dropped without a reply.
        strays_dropped,
        /// Segments retransmitted.
        retransmissions,
        /// Fast recovery episodes.
        recoveries,
        /// Retransmission timeouts.
        timeouts,
        /// Spurious recoveries and timeouts that were undone (RFC 3522, RFC 5682).
        undone,
        /// Congestion window reductions caused by ECN-Echo (RFC 3168 6.1.2).
        ecn_reductions,
        /// Segments received with an ECN Congestion Experienced mark (RFC 3168 6.1.3).
        ecn_marks,
        /// ICMP errors that lowered a path MTU (RFC 1191) or rejected an MTU probe.
        path_mtu_told,
        /// MSS reductions caused by path MTU black hole detection (RFC 4821 7.7).
        black_holes,
        /// Path MTU probes sent (RFC 4821 7.3).
        mtu_probes,
        /// Outgoing connection attempts aborted by an ICMP error (RFC 1122 4.2.3.9).
        icmp_aborts,
        /// ICMP errors that were ignored.
        icmp_ignored,
        /// Tail loss probes sent (RFC 8985).
        tail_loss_probes,
        /// Zero-window probes sent.
        window_probes,
        /// Keepalive probes sent.
        keepalive_probes,
        /// Challenge ACKs sent (RFC 5961).
        challenge_acks,
        /// Challenge ACKs suppressed by the rate limit (RFC 5961 7).
        challenge_acks_limited,
        /// Segments received outside the receive window.
        out_of_window,
        /// Segments dropped by PAWS (RFC 7323 5).
        paws_rejected,
        /// Segments received out of order.
        out_of_order,
        /// Segments that contained already received data.
        duplicates,
        /// Connections established from a valid SYN cookie.
        cookies_accepted,
        /// Half-open connections dropped because the service's backlog was full.
        half_open_recycled,
        /// TIME-WAIT connections evicted early to free a slot for a new connection.
        time_wait_recycled,
        /// Segments dropped because no buffer block was free.
        pool_exhausted,
        /// Out-of-order segments dropped because the reassembly queue was full.
        reassembly_full,
        /// Failed attempts to allocate a scoreboard entry for a segment.
        scoreboard_exhausted,
        /// Connections aborted after too many retransmissions.
        gave_up,
        /// Connections aborted after too many unacknowledged keepalive probes.
        keepalive_timeouts,
        /// Connections aborted by the service's idle timeout.
        idle_timeouts,
        /// Connections aborted by a service.
        aborts,
        /// Packets sent to resume (kick) connections after a takeover.
        kicks,
        /// Segments that acknowledged data sent by the previous primary but not yet by this node.
        ahead,
    }
}
