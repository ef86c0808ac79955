//! The neighbor table of one port (RFC 826, RFC 4861). Entries age as in RFC 4861 7.3: a fresh entry is used as is, and
//! a stale entry is used while the node resolves it again.
//!
//! ARP and neighbor discovery are authoritative for a host's MAC address. The source address of its frames is only a
//! fallback, because bonded NICs and routers with a virtual address may send from a different MAC address than the one
//! they receive on.
//!
//! Memory is bounded. Known neighbors are stored in a set-associative table that evicts the least recently seen entry,
//! and packets for unresolved neighbors wait in a queue that reserves space for each neighbor.

use std::net::Ipv6Addr;

use engine::addr::Addr;
use engine::wire::ethernet::Mac;

/// Number of sets in the table, which holds at most `SETS * WAYS` neighbors.
const SETS: usize = 4096;
const WAYS: usize = 4;
/// Maximum number of neighbors being resolved at the same time.
const MAX_QUERIES: usize = 256;
/// Queue capacity in packets, shared by all neighbors. Many clients may connect to a new backend at once.
const SHARED_QUEUE_LEN: usize = 1024;
/// Packets that each neighbor may queue even if the shared capacity is used up, so a dead neighbor cannot starve the
/// others. This is also the limit for the node's own packets, since old heartbeats are useless.
const RESERVED_PER_NEIGHBOR: usize = 4;
pub const MAX_WAITING: usize = SHARED_QUEUE_LEN + MAX_QUERIES * RESERVED_PER_NEIGHBOR;
/// A neighbor that has not been seen for this long is resolved again on its next use.
const STALE_US: u64 = 30_000_000;
/// A neighbor that has not been seen for this long is treated as unknown.
const EXPIRE_US: u64 = 300_000_000;
/// Interval between requests for a stale neighbor that is still in use.
const REFRESH_US: u64 = 1_000_000;
/// Minimum interval between requests for neighbors known only from their frames. A flood of forged senders must not
/// cause a flood of requests.
const VERIFY_INTERVAL_US: u64 = 10_000;
/// Timeouts of successive requests for an unknown neighbor. The first ones are short, because clients are waiting for
/// this resolution after a takeover.
const RETRY_US: [u64; 5] = [5_000, 20_000, 75_000, 200_000, 500_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The entry is fresh.
    Known(Mac),
    /// The entry is usable, but the caller should resolve the address again.
    Stale(Mac),
    /// There is no entry, so the caller must resolve the address.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The neighbor's IP address, or `FREE_ADDRESS` if the entry is unused.
    address: Addr,
    mac: Mac,
    /// Whether `mac` was learned by ARP or neighbor discovery, rather than from the source of a frame.
    resolved: bool,
    /// A different source MAC address seen in the neighbor's frames, which has already triggered a request.
    other_mac: Mac,
    last_seen_us: u64,
    requested_us: u64,
}

/// The unspecified address `::`, which no host can have.
const FREE_ADDRESS: Addr = Addr::from_octets([0; 16]);
const NO_MAC: Mac = Mac([0; 6]);
const FREE: Entry = Entry {
    address: FREE_ADDRESS,
    mac: NO_MAC,
    resolved: false,
    other_mac: NO_MAC,
    last_seen_us: 0,
    requested_us: 0,
};

#[derive(Debug)]
struct Query {
    address: Addr,
    requested_us: u64,
    retries: usize,
}

#[derive(Debug)]
struct QueuedPacket<F> {
    address: Addr,
    since_us: u64,
    packet: F,
}

/// The result of queuing a packet for an unresolved neighbor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiting<F> {
    /// The packet was queued, and the caller must send the first request.
    SendRequest,
    /// The packet was queued, and a request is already pending.
    Pending,
    /// The queue is full, and the packet is returned to the caller.
    Dropped(F),
}

#[derive(Debug)]
pub struct Neighbors<F> {
    sets: Box<[[Entry; WAYS]]>,
    queries: Vec<Query>,
    /// Packets waiting for address resolution, oldest first.
    waiting: Vec<QueuedPacket<F>>,
    /// When a request was last sent to verify an address that was seen only as the source of a frame.
    last_verify_us: Option<u64>,
}

impl<F> Default for Neighbors<F> {
    fn default() -> Self {
        Neighbors {
            sets: vec![[FREE; WAYS]; SETS].into_boxed_slice(),
            queries: Vec::with_capacity(MAX_QUERIES),
            waiting: Vec::with_capacity(MAX_WAITING),
            last_verify_us: None,
        }
    }
}

impl<F> Neighbors<F> {
    /// Looks up `address`. A stale result counts as a request, so it is returned at most once per `REFRESH_US`.
    pub fn lookup(&mut self, now_us: u64, address: Addr) -> Lookup {
        let set = &mut self.sets[set_of(address)];
        let Some(entry) = set.iter_mut().find(|entry| entry.address == address) else {
            return Lookup::Unknown;
        };
        let silent_us = now_us.saturating_sub(entry.last_seen_us);
        if silent_us >= EXPIRE_US {
            *entry = FREE;
            return Lookup::Unknown;
        }
        if silent_us >= STALE_US && now_us.saturating_sub(entry.requested_us) >= REFRESH_US {
            entry.requested_us = now_us;
            return Lookup::Stale(entry.mac);
        }
        Lookup::Known(entry.mac)
    }

    /// Records a mapping learned by ARP or neighbor discovery, and passes the packets that were waiting for it to
    /// `ready`. Non-unicast IP and MAC addresses are ignored.
    pub fn learn(&mut self, now_us: u64, address: Addr, mac: Mac, ready: impl FnMut(F)) {
        self.insert(Entry { address, mac, resolved: true, last_seen_us: now_us, ..FREE }, ready);
    }

    /// Records that a frame from `address` had the source `mac`. Acts like [`learn`](Self::learn) unless the address is
    /// already resolved. Returns whether the caller should send a request for the address.
    pub fn observe(&mut self, now_us: u64, address: Addr, mac: Mac, ready: impl FnMut(F)) -> bool {
        let may_request =
            self.last_verify_us.is_none_or(|at| now_us.saturating_sub(at) >= VERIFY_INTERVAL_US);
        let set = &mut self.sets[set_of(address)];
        let known = set.iter_mut().find(|entry| entry.address == address);
        let should_request = match known {
            Some(entry) if entry.resolved && entry.mac == mac => {
                (entry.last_seen_us, entry.requested_us) = (now_us, 0);
                return false;
            }
            Some(entry)
                if entry.resolved && now_us.saturating_sub(entry.last_seen_us) < EXPIRE_US =>
            {
                let should_request = may_request && entry.other_mac != mac;
                if should_request {
                    entry.other_mac = mac;
                }
                should_request
            }
            known => {
                let requested_us = known.map_or(0, |entry| entry.requested_us);
                let due = requested_us == 0 || now_us.saturating_sub(requested_us) >= REFRESH_US;
                let should_request = may_request && due;
                let requested_us = if should_request { now_us } else { requested_us };
                self.insert(
                    Entry { address, mac, last_seen_us: now_us, requested_us, ..FREE },
                    ready,
                );
                should_request
            }
        };
        if should_request {
            self.last_verify_us = Some(now_us);
        }
        should_request
    }

    fn insert(&mut self, entry: Entry, ready: impl FnMut(F)) {
        let (address, mac) = (entry.address, entry.mac);
        if !is_unicast_host(address) || !mac.is_unicast() || mac == NO_MAC {
            return;
        }
        let set = &mut self.sets[set_of(address)];
        let index = set.iter().position(|entry| entry.address == address).or_else(|| {
            (0..WAYS).min_by_key(|&way| match set[way].address {
                FREE_ADDRESS => 0,
                _ => set[way].last_seen_us.saturating_add(1),
            })
        });
        if let Some(way) = index {
            set[way] = entry;
        }
        if self.queries.is_empty() {
            return;
        }
        if let Some(at) = self.queries.iter().position(|q| q.address == address) {
            self.queries.swap_remove(at);
            let matching = self.waiting.extract_if(.., |queued| queued.address == address);
            matching.map(|queued| queued.packet).for_each(ready);
        }
    }

    /// Returns the MAC address in the table for `address`, regardless of the entry's age.
    pub fn known_mac(&self, address: Addr) -> Option<Mac> {
        let set = &self.sets[set_of(address)];
        set.iter().find(|entry| entry.address == address).map(|entry| entry.mac)
    }

    /// Queues a packet until `address` is resolved. `service` is set unless the packet is the node's own.
    pub fn wait(&mut self, now_us: u64, address: Addr, service: bool, packet: F) -> Waiting<F> {
        let pending = self.queries.iter().any(|query| query.address == address);
        let mut matching = self.waiting.iter().filter(|queued| queued.address == address);
        let scarce = !service || self.waiting.len() >= SHARED_QUEUE_LEN;
        let full = scarce && matching.nth(RESERVED_PER_NEIGHBOR - 1).is_some();
        if full || !pending && self.queries.len() == MAX_QUERIES {
            return Waiting::Dropped(packet);
        }
        self.waiting.push(QueuedPacket { address, since_us: now_us, packet });
        if pending {
            return Waiting::Pending;
        }
        self.queries.push(Query { address, requested_us: now_us, retries: 0 });
        Waiting::SendRequest
    }

    /// Starts resolving `address` ahead of need, without queuing a packet. Returns whether to send a request.
    pub fn prefetch(&mut self, now_us: u64, address: Addr) -> bool {
        match self.lookup(now_us, address) {
            Lookup::Known(_) => false,
            Lookup::Stale(_) => true,
            Lookup::Unknown => {
                let pending = self.queries.iter().any(|q| q.address == address);
                if pending || self.queries.len() == MAX_QUERIES {
                    return false;
                }
                self.queries.push(Query { address, requested_us: now_us, retries: 0 });
                true
            }
        }
    }

    /// Retries overdue requests through `request`. After the last timeout, the neighbor's packets are passed to
    /// `dropped`, except those queued since the last request, which wait for a new round of requests.
    pub fn poll(&mut self, now_us: u64, mut request: impl FnMut(Addr), mut dropped: impl FnMut(F)) {
        let mut at = 0;
        while at < self.queries.len() {
            let query = &mut self.queries[at];
            if now_us.saturating_sub(query.requested_us) < RETRY_US[query.retries] {
                at += 1;
                continue;
            }
            query.retries += 1;
            if query.retries == RETRY_US.len() {
                let Query { address, requested_us, .. } = *query;
                let matching = |queued: &QueuedPacket<F>| queued.address == address;
                let expired = |queued: &mut QueuedPacket<F>| {
                    matching(queued) && queued.since_us <= requested_us
                };
                self.waiting.extract_if(.., expired).for_each(|queued| dropped(queued.packet));
                if !self.waiting.iter().any(matching) {
                    self.queries.swap_remove(at);
                    continue;
                }
                query.retries = 0;
            }
            query.requested_us = now_us;
            request(query.address);
            at += 1;
        }
    }

    /// Drops the waiting packets that `keep` rejects, and returns their number.
    pub fn retain_waiting(&mut self, mut keep: impl FnMut(&F) -> bool) -> usize {
        let before = self.waiting.len();
        self.waiting.retain(|queued| keep(&queued.packet));
        before - self.waiting.len()
    }

    /// Returns when [`Neighbors::poll`] must be called next.
    pub fn next_deadline_us(&self) -> Option<u64> {
        self.queries.iter().map(|q| q.requested_us.saturating_add(RETRY_US[q.retries])).min()
    }

    /// Returns the number of known neighbors, including stale ones. Scans the whole table.
    pub fn known(&self) -> usize {
        self.sets.iter().flatten().filter(|entry| entry.address != FREE_ADDRESS).count()
    }
}

fn is_unicast_host(address: Addr) -> bool {
    match address.as_ipv4() {
        Some(v4) => !(v4.is_unspecified() || v4.is_multicast() || v4.is_broadcast()),
        None => {
            let v6 = Ipv6Addr::from(address.octets());
            !(v6.is_unspecified() || v6.is_multicast() || v6.is_loopback())
        }
    }
}

/// Returns the set index by Fibonacci hashing, which spreads addresses that differ only in their low bits.
fn set_of(address: Addr) -> usize {
    let bits = u128::from_be_bytes(address.octets());
    let folded = (bits >> 64) as u64 ^ bits as u64;
    let product = ((folded >> 32) as u32 ^ folded as u32).wrapping_mul(0x9e37_79b1);
    (product >> (u32::BITS - SETS.trailing_zeros())) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: Addr = Addr::from_ipv4_octets([10, 77, 0, 9]);
    const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

    fn host(bits: u32) -> Addr {
        Addr::from_ipv4_octets(bits.to_be_bytes())
    }

    fn learned_at_zero() -> Neighbors<u8> {
        let mut neighbors = Neighbors::default();
        neighbors.learn(0, CLIENT, MAC, |_| {});
        neighbors
    }

    #[test]
    fn neighbor_ages_from_known_to_stale_to_unknown() {
        let mut neighbors = learned_at_zero();
        assert_eq!(neighbors.lookup(1, CLIENT), Lookup::Known(MAC));
        assert_eq!(neighbors.lookup(STALE_US, CLIENT), Lookup::Stale(MAC));
        assert_eq!(neighbors.lookup(STALE_US + 1, CLIENT), Lookup::Known(MAC));
        assert_eq!(neighbors.lookup(STALE_US + REFRESH_US, CLIENT), Lookup::Stale(MAC));
        assert_eq!(neighbors.lookup(EXPIRE_US, CLIENT), Lookup::Unknown);
        assert_eq!(neighbors.known(), 0);
    }

    #[test]
    fn frame_source_does_not_override_a_resolved_entry() {
        let mut neighbors = learned_at_zero();
        let other = Mac([2, 0, 0, 0, 0xaa, 1]);
        assert!(!neighbors.observe(1, CLIENT, MAC, |_| {}));
        assert!(
            neighbors.observe(2, CLIENT, other, |_| {}),
            "a new source MAC must trigger a request"
        );
        assert!(
            !neighbors.observe(REFRESH_US, CLIENT, other, |_| {}),
            "the same source MAC must not trigger a second request"
        );
        assert_eq!(neighbors.lookup(REFRESH_US, CLIENT), Lookup::Known(MAC));
        neighbors.learn(REFRESH_US, CLIENT, other, |_| {});
        assert_eq!(neighbors.lookup(REFRESH_US, CLIENT), Lookup::Known(other));
    }

    #[test]
    fn observed_neighbor_is_used_and_verified() {
        let mut neighbors: Neighbors<u8> = Neighbors::default();
        assert!(neighbors.observe(1, CLIENT, MAC, |_| {}));
        assert_eq!(neighbors.lookup(1, CLIENT), Lookup::Known(MAC));
        assert!(
            !neighbors.observe(2, CLIENT, MAC, |_| {})
                && !neighbors.observe(VERIFY_INTERVAL_US, CLIENT, MAC, |_| {})
        );
        assert!(
            neighbors.observe(1 + REFRESH_US, CLIENT, MAC, |_| {}),
            "the request must be repeated if there was no reply"
        );
        let requests = (0..1_000).filter(|n| {
            neighbors.observe(2 * REFRESH_US + u64::from(*n), host(*n + 1), MAC, |_| {})
        });
        assert_eq!(requests.count(), 1, "a flood of new senders must trigger only one request");
    }

    #[test]
    fn ipv4_and_ipv6_neighbors_are_distinct() {
        let mut neighbors = learned_at_zero();
        let other: Addr = "fd77::9".parse().unwrap();
        let other_mac = Mac([2, 0, 0, 0, 0, 6]);
        neighbors.learn(0, other, other_mac, |_| {});
        assert_eq!(neighbors.lookup(1, CLIENT), Lookup::Known(MAC));
        assert_eq!(neighbors.lookup(1, other), Lookup::Known(other_mac));
        assert_eq!(neighbors.known(), 2);
        assert_eq!(neighbors.lookup(1, "fd77::8".parse().unwrap()), Lookup::Unknown);
    }

    #[test]
    fn packets_wait_in_order_until_the_neighbor_is_resolved() {
        let mut neighbors = Neighbors::default();
        assert_eq!(neighbors.wait(0, CLIENT, true, 1), Waiting::SendRequest);
        assert_eq!(neighbors.wait(0, CLIENT, true, 2), Waiting::Pending);
        let mut ready = Vec::new();
        neighbors.learn(5, CLIENT, MAC, |packet| ready.push(packet));
        assert_eq!(ready, [1, 2]);
        assert_eq!(neighbors.next_deadline_us(), None);
    }

    #[test]
    fn waiting_packets_and_queries_are_bounded() {
        let mut neighbors = Neighbors::default();
        let own = |n: &usize| neighbors.wait(0, CLIENT, false, *n) != Waiting::Dropped(*n);
        assert_eq!((0..SHARED_QUEUE_LEN).filter(own).count(), RESERVED_PER_NEIGHBOR);
        for n in RESERVED_PER_NEIGHBOR..SHARED_QUEUE_LEN {
            assert_ne!(neighbors.wait(0, CLIENT, true, n), Waiting::Dropped(n));
        }
        assert_eq!(neighbors.wait(0, CLIENT, true, 99), Waiting::Dropped(99));
        for n in 1..MAX_QUERIES {
            let other = host(u32::try_from(n).unwrap());
            assert_eq!(neighbors.wait(0, other, true, n), Waiting::SendRequest);
            for _ in 1..RESERVED_PER_NEIGHBOR {
                assert_eq!(neighbors.wait(0, other, true, n), Waiting::Pending);
            }
            assert_eq!(neighbors.wait(0, other, true, n), Waiting::Dropped(n));
        }
        assert_eq!(neighbors.wait(0, host(0x0909_0909), true, 0), Waiting::Dropped(0));
    }

    #[test]
    fn prefetch_requests_once_and_again_when_stale() {
        let mut neighbors: Neighbors<u8> = Neighbors::default();
        assert!(neighbors.prefetch(0, CLIENT) && !neighbors.prefetch(1, CLIENT));
        assert_eq!(neighbors.wait(2, CLIENT, true, 1), Waiting::Pending);
        neighbors.learn(3, CLIENT, MAC, |_| {});
        assert!(!neighbors.prefetch(4, CLIENT) && neighbors.prefetch(3 + STALE_US, CLIENT));
    }

    #[test]
    fn unresponsive_neighbor_is_retried_then_abandoned() {
        let mut neighbors = Neighbors::default();
        neighbors.wait(0, CLIENT, true, 7);
        let (mut requests, mut dropped) = (0, 0);
        while let Some(at) = neighbors.next_deadline_us() {
            neighbors.poll(at, |_| requests += 1, |packet| dropped += packet);
        }
        assert_eq!((requests, dropped), (RETRY_US.len() - 1, 7));
    }

    #[test]
    fn packet_queued_after_the_last_request_starts_a_new_round() {
        let mut neighbors = Neighbors::default();
        neighbors.wait(0, CLIENT, true, 7);
        let last = (1..RETRY_US.len()).fold(0, |_, _| {
            let at = neighbors.next_deadline_us().expect("a request should be pending");
            neighbors.poll(
                at,
                |_| {},
                |_| panic!("the packet was dropped before the last timeout"),
            );
            at
        });
        neighbors.wait(last + 1, CLIENT, true, 8);
        let given_up =
            neighbors.next_deadline_us().expect("the last request should still be pending");
        let (mut requests, mut dropped) = (0, Vec::new());
        neighbors.poll(given_up, |_| requests += 1, |packet| dropped.push(packet));
        assert_eq!((requests, dropped), (1, vec![7]));
        let mut ready = Vec::new();
        neighbors.learn(given_up + 1, CLIENT, MAC, |packet| ready.push(packet));
        assert_eq!(ready, [8]);
    }

    #[test]
    fn full_set_evicts_the_least_recently_seen_neighbor() {
        let mut neighbors = learned_at_zero();
        let same_set = (1..u32::MAX).map(host);
        let same_set = same_set.filter(|a| *a != CLIENT && set_of(*a) == set_of(CLIENT));
        for (n, other) in same_set.take(WAYS).enumerate() {
            neighbors.learn(1 + n as u64, other, MAC, |_| {});
        }
        assert_eq!(neighbors.known(), WAYS);
        assert_eq!(neighbors.lookup(10, CLIENT), Lookup::Unknown);
    }

    #[test]
    fn non_unicast_addresses_are_not_learned() {
        let mut neighbors = Neighbors::<u8>::default();
        neighbors.learn(0, CLIENT, Mac([0xff; 6]), |_| {});
        for invalid in ["255.255.255.255", "0.0.0.0", "::", "::1", "ff02::1"] {
            neighbors.learn(0, invalid.parse().unwrap(), MAC, |_| {});
        }
        assert_eq!(neighbors.known(), 0);
    }
}
