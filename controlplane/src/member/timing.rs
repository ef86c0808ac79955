//! The times of the role logic, in microseconds or as multiples of a configured time, and the relations between them.

use crate::config::MIN_HOLDER_TIMEOUT_US;

// Who serves

/// A primary announces its VIPs at this interval.
pub const ANNOUNCEMENT_US: u64 = 1_000_000;
/// A node that listens for this long notices a primary.
pub const LISTEN_US: u64 = 1_500_000;
/// A working register decides within this time, even if it needs an election.
pub const BLOCKED_US: u64 = 1_000_000;
/// A timeout of this length exceeds the longest lease. Any lower one is a *short* timeout.
pub const LONG_TIMEOUT_US: u64 = 30_000_000;
/// Replaces a short timeout if a pool has a single writer or a standby.
pub const WRITERS_TIMEOUT_US: u64 = 60_000_000;
/// A short timeout lasts for at least this many detection ceilings, so that a tolerated stall cannot cause it.
pub const MIN_CEILINGS: u64 = 3;
/// How long a node waits for peers that cannot pair with it, so that one that remembers connections starts first.
pub const SURVIVOR_LEAD_US: u64 = 1_000_000;
/// How long another host must have stopped responding for a VIP before a cold start.
/// With many VIPs, the ARP budget allows only one round of probes per second.
pub const CONFLICT_HOLD_US: u64 = 1_500_000;
/// Maximum length of a short stall, in detection timeouts.
pub const SHORT_STALL_TIMEOUTS: u64 = 4;
/// Interval at which the register is polled while a change is pending.
pub const REGISTER_POLL_US: u64 = 500;
/// A change can stay pending for days. After this time, the rate of the heartbeats is enough.
pub const URGENT_US: u64 = 30_000_000;

// Joins and role changes

/// Removing a backup that was in sync for less than this time counts as another failed attempt.
pub const MIN_STABLE_US: u64 = 10_000_000;
/// Maximum time for a peer to react to its admission.
pub const ADMISSION_TIMEOUT_US: u64 = 2_000_000;
/// A peer seen within this many heartbeat intervals is considered alive.
pub const RECENT_HEARTBEATS: u64 = 4;
/// A takeover that has no packets to send is considered complete after this time.
pub const QUIET_TAKEOVER_US: u64 = 1_000_000;
/// For how many detection timeouts an unfit backup lets a better one take over.
pub const DEFERRAL_TIMEOUTS: u64 = 2;
/// Maximum time for the successor to apply its log backlog, and again to confirm the rest. The log may wait behind the
/// clients' data or need many retransmissions, but then the clients wait as long without a switchover.
pub const STAGE_TIMEOUT_US: u64 = 1_000_000;
/// Maximum time without progress in a switchover by snapshot. The total time is unlimited, because a node that gives up
/// is usually stopped next, which is worse for its clients than any pause.
pub const TRANSFER_STALL_US: u64 = 10_000_000;
/// How long the old primary forwards segments that the network still delivers to it.
pub const LATE_SEGMENTS_US: u64 = 1_000_000;
/// How long a peer with a different configuration is expected to be restarting with this node's.
pub const RESTART_US: u64 = 10_000_000;
/// The heartbeat interval during a conversion. The nodes' timers may differ, and this suits the shortest valid timeout.
pub const FAST_HEARTBEAT_US: u64 = 1_000;
/// A group returns only if no heartbeat of its home node has been lost for this long.
pub const LOSSLESS_US: u64 = 1_000_000;

// Health

/// Time after a switchover during which the new primary keeps the service, even if it is unfit.
pub const HOLD_DOWN_US: u64 = 10_000_000;
/// The same for a primary that cannot serve at all, unless it has already been unfit within `FLAP_MEMORY_US`.
pub const SHORT_HOLD_DOWN_US: u64 = 1_000_000;
/// Each switchover for a partial impairment doubles the hold-down for the next one, until this time passes without any.
/// An impairment that follows the role, such as overload, would otherwise make the roles flap.
pub const FLAP_MEMORY_US: u64 = 3_600_000_000;
/// How long a backup must have been fitter. A change on all hosts is found at a different time on each.
pub const FITNESS_LEAD_US: u64 = 1_500_000;
/// The same for a lost network. It covers the interval at which a backup reads its carrier.
pub const NETWORK_LEAD_US: u64 = 200_000;
/// How long a node of a pair waits for its peer after its network has returned. The hosts may first have to resolve each
/// other's addresses, which Linux retries once per second.
pub const REUNION_US: u64 = 3_000_000;
/// How long a doubtful test of the network delays decisions, so that a peer with a working LAN acts first.
pub const DOUBT_US: u64 = 500_000;
/// A failure of the network for less than this time may be due to a slow gateway, which must not cost any connection.
pub const OUTAGE_US: u64 = 2_000_000;
/// Number of detection timeouts without a response after which the LAN is considered lost. It stops counting as working
/// after the first timeout.
pub const LAN_LOST_TIMEOUTS: u64 = 2;
/// The additional time for a bond. A switch with fast LACP notices a failed member within it.
pub const BOND_GRACE_US: u64 = 3_000_000;
/// Minimum debounce delay for loss of carrier; half a detection timeout is used if that is longer. A backup polls its
/// NIC and reports the result well within this time.
pub const MIN_CARRIER_DEBOUNCE_US: u64 = 25_000;
/// How long the test for packet loss continues after the last lost heartbeat.
pub const LOSS_TEST_US: u64 = 3_000_000;

/// Returns how long a primary may serve without a sign to its peers, given their shortest holder timeout.
pub const fn lease_us(holder_timeout_us: u64) -> u64 {
    holder_timeout_us * 5 / 6
}

/// Returns the interval at which a primary renews a lease of this length.
pub const fn renewal_us(lease_us: u64) -> u64 {
    lease_us * 2 / 5
}

const _: () = {
    let shortest_lease_us = lease_us(MIN_HOLDER_TIMEOUT_US);

    // A listener must not fall between two announcements.
    assert!(ANNOUNCEMENT_US < LISTEN_US && ANNOUNCEMENT_US < CONFLICT_HOLD_US);
    // A primary stops before a peer gives up on it.
    assert!(shortest_lease_us < MIN_HOLDER_TIMEOUT_US);
    assert!(lease_us(LONG_TIMEOUT_US) < LONG_TIMEOUT_US && LONG_TIMEOUT_US <= WRITERS_TIMEOUT_US);
    // A working register renews the lease in time, even after an election.
    assert!(renewal_us(shortest_lease_us) + BLOCKED_US < shortest_lease_us);
    // A pause that a silent primary tolerates does not end its lease.
    assert!(ANNOUNCEMENT_US + LISTEN_US <= shortest_lease_us);
    // A peer that runs but cannot serve costs less time than a dead one.
    assert!(SURVIVOR_LEAD_US < MIN_HOLDER_TIMEOUT_US);
    // The old primary has stopped passing segments on before its successor can return the role.
    assert!(LATE_SEGMENTS_US <= SHORT_HOLD_DOWN_US && SHORT_HOLD_DOWN_US < HOLD_DOWN_US);
    // The test for packet loss lasts for long enough to cause a switchover.
    assert!(FITNESS_LEAD_US < LOSS_TEST_US);
};
