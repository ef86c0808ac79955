//! The MAC addresses of the neighbours on one port (RFC 826, RFC 4861), with ageing as in RFC 4861
//! 7.3: a recent entry is used at once, an old one is used while the node asks for it again.
//!
//! ARP and neighbour discovery decide where a host is. The source of its frames does not: bonded
//! cards and routers with a virtual address may send from another MAC than they receive with. It
//! counts only while nothing better is known.
//!
//! Bounded twice: known neighbours are in a set-associative table that drops the least recent one,
//! and packets for unknown ones wait in a queue with a place for each neighbour.

use std::net::Ipv6Addr;

use engine::addr::Addr;
use engine::wire::ethernet::Mac;

/// Known neighbours of a port at most: `SETS * WAYS`.
const SETS: usize = 4096;
const WAYS: usize = 4;
/// Neighbours that are being asked for at once.
const ASKED: usize = 256;
/// Packets that wait at once, for whichever neighbours: many clients may want a server that is new.
const WAITING: usize = 1024;
/// Packets of one neighbour that may wait even then, so that a dead one does not take all the room.
/// Of the node's own no more wait at any time: nobody needs old heartbeats.
const WAITING_ANYWAY: usize = 4;
/// Packets that wait at most.
pub const MOST_WAITING: usize = WAITING + ASKED * WAITING_ANYWAY;
/// After so long without a frame from it, a neighbour is asked again when it is used.
const STALE_US: u64 = 30_000_000;
/// After so long without a frame from it, a neighbour counts as unknown.
const EXPIRE_US: u64 = 300_000_000;
/// Time between two questions about a stale neighbour that is still in use.
const REFRESH_US: u64 = 1_000_000;
/// Interval between requests for neighbours known only from their frames. A flood of forged senders must not cause a
/// flood of requests.
const DOUBT_US: u64 = 10_000;
/// When an unknown neighbour is asked for again, counted from the question before. Dense at the
/// start: after a takeover clients wait for exactly this.
const RETRY_US: [u64; 5] = [5_000, 20_000, 75_000, 200_000, 500_000];

/// What the table knows of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// Use it.
    Known(Mac),
    /// Use it, and ask again.
    Stale(Mac),
    /// Ask.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// `FREE_ADDRESS` marks a free place.
    address: Addr,
    mac: Mac,
    /// ARP or neighbour discovery named the MAC; else it is the source of a frame.
    resolved: bool,
    /// Another MAC that frames came from, and for which the neighbour was asked again.
    other: Mac,
    heard_us: u64,
    asked_us: u64,
}

/// `::`, which nobody has.
const FREE_ADDRESS: Addr = Addr::from_octets([0; 16]);
const NO_MAC: Mac = Mac([0; 6]);
const FREE: Entry = Entry {
    address: FREE_ADDRESS,
    mac: NO_MAC,
    resolved: false,
    other: NO_MAC,
    heard_us: 0,
    asked_us: 0,
};

#[derive(Debug)]
struct Question {
    address: Addr,
    asked_us: u64,
    retries: usize,
}

#[derive(Debug)]
struct Waits<F> {
    address: Addr,
    since_us: u64,
    packet: F,
}

/// What became of a packet for an unknown neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiting<F> {
    /// It waits; nobody has asked yet, so ask now.
    Ask,
    /// It waits for an answer that is under way.
    Asked,
    /// No room: here it is again.
    Dropped(F),
}

/// The neighbours of one port.
#[derive(Debug)]
pub struct Neighbours<F> {
    sets: Box<[[Entry; WAYS]]>,
    questions: Vec<Question>,
    /// Packets for those that are asked for, the oldest first.
    waiting: Vec<Waits<F>>,
    /// When a neighbour was last asked for since only its frames were seen.
    doubted_us: Option<u64>,
}

impl<F> Default for Neighbours<F> {
    fn default() -> Self {
        Neighbours {
            sets: vec![[FREE; WAYS]; SETS].into_boxed_slice(),
            questions: Vec::with_capacity(ASKED),
            waiting: Vec::with_capacity(MOST_WAITING),
            doubted_us: None,
        }
    }
}

impl<F> Neighbours<F> {
    /// What is known of `address`. A stale answer counts as asked, so that it is given once in a while only.
    pub fn lookup(&mut self, now_us: u64, address: Addr) -> Lookup {
        let set = &mut self.sets[set_of(address)];
        let Some(entry) = set.iter_mut().find(|entry| entry.address == address) else {
            return Lookup::Unknown;
        };
        let silent_us = now_us.saturating_sub(entry.heard_us);
        if silent_us >= EXPIRE_US {
            *entry = FREE;
            return Lookup::Unknown;
        }
        if silent_us >= STALE_US && now_us.saturating_sub(entry.asked_us) >= REFRESH_US {
            entry.asked_us = now_us;
            return Lookup::Stale(entry.mac);
        }
        Lookup::Known(entry.mac)
    }

    /// Notes that `address` has `mac` by ARP or neighbour discovery, and hands packets that waited for it
    /// to `ready`. Addresses and MACs that can't be a single host's are ignored.
    pub fn learn(&mut self, now_us: u64, address: Addr, mac: Mac, ready: impl FnMut(F)) {
        self.enter(Entry { address, mac, resolved: true, heard_us: now_us, ..FREE }, ready);
    }

    /// Notes that a frame of `address` came from `mac`, as [`learn`](Self::learn) does if nothing better is
    /// known. Says whether to ask for the address.
    pub fn see(&mut self, now_us: u64, address: Addr, mac: Mac, ready: impl FnMut(F)) -> bool {
        let may_ask = self.doubted_us.is_none_or(|at| now_us.saturating_sub(at) >= DOUBT_US);
        let set = &mut self.sets[set_of(address)];
        let known = set.iter_mut().find(|entry| entry.address == address);
        let asks = match known {
            Some(entry) if entry.resolved && entry.mac == mac => {
                (entry.heard_us, entry.asked_us) = (now_us, 0);
                return false;
            }
            Some(entry) if entry.resolved && now_us.saturating_sub(entry.heard_us) < EXPIRE_US => {
                let asks = may_ask && entry.other != mac;
                if asks {
                    entry.other = mac;
                }
                asks
            }
            known => {
                let asked_us = known.map_or(0, |entry| entry.asked_us);
                let due = asked_us == 0 || now_us.saturating_sub(asked_us) >= REFRESH_US;
                let asks = may_ask && due;
                let asked_us = if asks { now_us } else { asked_us };
                self.enter(Entry { address, mac, heard_us: now_us, asked_us, ..FREE }, ready);
                asks
            }
        };
        if asks {
            self.doubted_us = Some(now_us);
        }
        asks
    }

    fn enter(&mut self, entry: Entry, ready: impl FnMut(F)) {
        let (address, mac) = (entry.address, entry.mac);
        if !is_a_hosts(address) || !mac.is_unicast() || mac == NO_MAC {
            return;
        }
        let set = &mut self.sets[set_of(address)];
        let place = set.iter().position(|entry| entry.address == address).or_else(|| {
            (0..WAYS).min_by_key(|&way| match set[way].address {
                FREE_ADDRESS => 0,
                _ => set[way].heard_us.saturating_add(1),
            })
        });
        if let Some(way) = place {
            set[way] = entry;
        }
        if self.questions.is_empty() {
            return;
        }
        if let Some(at) = self.questions.iter().position(|q| q.address == address) {
            self.questions.swap_remove(at);
            let theirs = self.waiting.extract_if(.., |waits| waits.address == address);
            theirs.map(|waits| waits.packet).for_each(ready);
        }
    }

    /// The MAC address that `address` has as far as is known. Says nothing of how old that is.
    pub fn known_mac(&self, address: Addr) -> Option<Mac> {
        let set = &self.sets[set_of(address)];
        set.iter().find(|entry| entry.address == address).map(|entry| entry.mac)
    }

    /// Lets a packet, of the `service` or the node's own, wait for `address` to become known.
    pub fn wait(&mut self, now_us: u64, address: Addr, service: bool, packet: F) -> Waiting<F> {
        let asked = self.questions.iter().any(|question| question.address == address);
        let mut theirs = self.waiting.iter().filter(|waits| waits.address == address);
        let scarce = !service || self.waiting.len() >= WAITING;
        let full = scarce && theirs.nth(WAITING_ANYWAY - 1).is_some();
        if full || !asked && self.questions.len() == ASKED {
            return Waiting::Dropped(packet);
        }
        self.waiting.push(Waits { address, since_us: now_us, packet });
        if asked {
            return Waiting::Asked;
        }
        self.questions.push(Question { address, asked_us: now_us, retries: 0 });
        Waiting::Ask
    }

    /// Says whether to ask for `address`, which will be needed: nothing waits for it yet.
    pub fn want(&mut self, now_us: u64, address: Addr) -> bool {
        match self.lookup(now_us, address) {
            Lookup::Known(_) => false,
            Lookup::Stale(_) => true,
            Lookup::Unknown => {
                let asked = self.questions.iter().any(|q| q.address == address);
                if asked || self.questions.len() == ASKED {
                    return false;
                }
                self.questions.push(Question { address, asked_us: now_us, retries: 0 });
                true
            }
        }
    }

    /// Asks again where an answer is late, and gives up where none came: the packets for that neighbour
    /// are `dropped`. Those that came since the last question wait for the next.
    pub fn poll(&mut self, now_us: u64, mut ask: impl FnMut(Addr), mut dropped: impl FnMut(F)) {
        let mut at = 0;
        while at < self.questions.len() {
            let question = &mut self.questions[at];
            if now_us.saturating_sub(question.asked_us) < RETRY_US[question.retries] {
                at += 1;
                continue;
            }
            question.retries += 1;
            if question.retries == RETRY_US.len() {
                let Question { address, asked_us, .. } = *question;
                let theirs = |waits: &Waits<F>| waits.address == address;
                let late = |waits: &mut Waits<F>| theirs(waits) && waits.since_us <= asked_us;
                self.waiting.extract_if(.., late).for_each(|waits| dropped(waits.packet));
                if !self.waiting.iter().any(theirs) {
                    self.questions.swap_remove(at);
                    continue;
                }
                question.retries = 0;
            }
            question.asked_us = now_us;
            ask(question.address);
            at += 1;
        }
    }

    /// Drops the waiting packets that `keep` rejects, and returns their number.
    pub fn keep_waiting(&mut self, mut keep: impl FnMut(&F) -> bool) -> usize {
        let before = self.waiting.len();
        self.waiting.retain(|waits| keep(&waits.packet));
        before - self.waiting.len()
    }

    /// When [`Neighbours::poll`] has something to do next.
    pub fn next_deadline_us(&self) -> Option<u64> {
        self.questions.iter().map(|q| q.asked_us.saturating_add(RETRY_US[q.retries])).min()
    }

    /// How many neighbours are known, stale ones included. Walks the table.
    pub fn known(&self) -> usize {
        self.sets.iter().flatten().filter(|entry| entry.address != FREE_ADDRESS).count()
    }
}

/// Whether a single host can have this address.
fn is_a_hosts(address: Addr) -> bool {
    match address.as_ipv4() {
        Some(v4) => !(v4.is_unspecified() || v4.is_multicast() || v4.is_broadcast()),
        None => {
            let v6 = Ipv6Addr::from(address.octets());
            !(v6.is_unspecified() || v6.is_multicast() || v6.is_loopback())
        }
    }
}

/// Fibonacci hashing: neighbours of one subnet differ in the low bits, the product spreads them.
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

    fn heard_at_zero() -> Neighbours<u8> {
        let mut neighbours = Neighbours::default();
        neighbours.learn(0, CLIENT, MAC, |_| {});
        neighbours
    }

    #[test]
    fn neighbour_ages_from_known_over_stale_to_unknown() {
        let mut neighbours = heard_at_zero();
        assert_eq!(neighbours.lookup(1, CLIENT), Lookup::Known(MAC));
        assert_eq!(neighbours.lookup(STALE_US, CLIENT), Lookup::Stale(MAC));
        assert_eq!(neighbours.lookup(STALE_US + 1, CLIENT), Lookup::Known(MAC));
        assert_eq!(neighbours.lookup(STALE_US + REFRESH_US, CLIENT), Lookup::Stale(MAC));
        assert_eq!(neighbours.lookup(EXPIRE_US, CLIENT), Lookup::Unknown);
        assert_eq!(neighbours.known(), 0);
    }

    #[test]
    fn frames_do_not_move_a_neighbour_that_arp_has_named() {
        let mut neighbours = heard_at_zero();
        let other = Mac([2, 0, 0, 0, 0xaa, 1]);
        assert!(!neighbours.see(1, CLIENT, MAC, |_| {}));
        assert!(neighbours.see(2, CLIENT, other, |_| {}), "ask: it may have moved");
        assert!(!neighbours.see(REFRESH_US, CLIENT, other, |_| {}), "once is enough");
        assert_eq!(neighbours.lookup(REFRESH_US, CLIENT), Lookup::Known(MAC));
        neighbours.learn(REFRESH_US, CLIENT, other, |_| {});
        assert_eq!(neighbours.lookup(REFRESH_US, CLIENT), Lookup::Known(other));
    }

    #[test]
    fn neighbour_of_which_only_frames_were_seen_is_used_and_asked_for() {
        let mut neighbours: Neighbours<u8> = Neighbours::default();
        assert!(neighbours.see(1, CLIENT, MAC, |_| {}));
        assert_eq!(neighbours.lookup(1, CLIENT), Lookup::Known(MAC));
        assert!(
            !neighbours.see(2, CLIENT, MAC, |_| {})
                && !neighbours.see(DOUBT_US, CLIENT, MAC, |_| {})
        );
        assert!(neighbours.see(1 + REFRESH_US, CLIENT, MAC, |_| {}), "no answer came");
        let strangers = (0..1_000)
            .filter(|n| neighbours.see(2 * REFRESH_US + u64::from(*n), host(*n + 1), MAC, |_| {}));
        assert_eq!(strangers.count(), 1, "a flood is no reason to ask everybody");
    }

    #[test]
    fn neighbours_of_both_ip_versions_are_told_apart() {
        let mut neighbours = heard_at_zero();
        let other: Addr = "fd77::9".parse().unwrap();
        let other_mac = Mac([2, 0, 0, 0, 0, 6]);
        neighbours.learn(0, other, other_mac, |_| {});
        assert_eq!(neighbours.lookup(1, CLIENT), Lookup::Known(MAC));
        assert_eq!(neighbours.lookup(1, other), Lookup::Known(other_mac));
        assert_eq!(neighbours.known(), 2);
        assert_eq!(neighbours.lookup(1, "fd77::8".parse().unwrap()), Lookup::Unknown);
    }

    #[test]
    fn packets_wait_in_order_until_the_neighbour_is_heard() {
        let mut neighbours = Neighbours::default();
        assert_eq!(neighbours.wait(0, CLIENT, true, 1), Waiting::Ask);
        assert_eq!(neighbours.wait(0, CLIENT, true, 2), Waiting::Asked);
        let mut ready = Vec::new();
        neighbours.learn(5, CLIENT, MAC, |packet| ready.push(packet));
        assert_eq!(ready, [1, 2]);
        assert_eq!(neighbours.next_deadline_us(), None);
    }

    #[test]
    fn waiting_packets_and_questions_are_bounded() {
        let mut neighbours = Neighbours::default();
        let own = |n: &usize| neighbours.wait(0, CLIENT, false, *n) != Waiting::Dropped(*n);
        assert_eq!((0..WAITING).filter(own).count(), WAITING_ANYWAY);
        for n in WAITING_ANYWAY..WAITING {
            assert_ne!(neighbours.wait(0, CLIENT, true, n), Waiting::Dropped(n));
        }
        assert_eq!(neighbours.wait(0, CLIENT, true, 99), Waiting::Dropped(99));
        for n in 1..ASKED {
            let other = host(u32::try_from(n).unwrap());
            assert_eq!(neighbours.wait(0, other, true, n), Waiting::Ask);
            for _ in 1..WAITING_ANYWAY {
                assert_eq!(neighbours.wait(0, other, true, n), Waiting::Asked);
            }
            assert_eq!(neighbours.wait(0, other, true, n), Waiting::Dropped(n));
        }
        assert_eq!(neighbours.wait(0, host(0x0909_0909), true, 0), Waiting::Dropped(0));
    }

    #[test]
    fn wanted_neighbour_is_asked_for_once_and_again_when_stale() {
        let mut neighbours: Neighbours<u8> = Neighbours::default();
        assert!(neighbours.want(0, CLIENT) && !neighbours.want(1, CLIENT));
        assert_eq!(neighbours.wait(2, CLIENT, true, 1), Waiting::Asked);
        neighbours.learn(3, CLIENT, MAC, |_| {});
        assert!(!neighbours.want(4, CLIENT) && neighbours.want(3 + STALE_US, CLIENT));
    }

    #[test]
    fn silent_neighbour_is_asked_a_few_times_and_given_up() {
        let mut neighbours = Neighbours::default();
        neighbours.wait(0, CLIENT, true, 7);
        let (mut asked, mut dropped) = (0, 0);
        while let Some(at) = neighbours.next_deadline_us() {
            neighbours.poll(at, |_| asked += 1, |packet| dropped += packet);
        }
        assert_eq!((asked, dropped), (RETRY_US.len() - 1, 7));
    }

    #[test]
    fn packet_that_came_since_the_last_question_waits_for_another() {
        let mut neighbours = Neighbours::default();
        neighbours.wait(0, CLIENT, true, 7);
        let last = (1..RETRY_US.len()).fold(0, |_, _| {
            let at = neighbours.next_deadline_us().expect("it is asked for");
            neighbours.poll(at, |_| {}, |_| panic!("it may still answer"));
            at
        });
        neighbours.wait(last + 1, CLIENT, true, 8);
        let given_up = neighbours.next_deadline_us().expect("it is waited for");
        let (mut asked, mut dropped) = (0, Vec::new());
        neighbours.poll(given_up, |_| asked += 1, |packet| dropped.push(packet));
        assert_eq!((asked, dropped), (1, vec![7]));
        let mut ready = Vec::new();
        neighbours.learn(given_up + 1, CLIENT, MAC, |packet| ready.push(packet));
        assert_eq!(ready, [8]);
    }

    #[test]
    fn full_set_forgets_the_neighbour_heard_longest_ago() {
        let mut neighbours = heard_at_zero();
        let same_set = (1..u32::MAX).map(host);
        let same_set = same_set.filter(|a| *a != CLIENT && set_of(*a) == set_of(CLIENT));
        for (n, other) in same_set.take(WAYS).enumerate() {
            neighbours.learn(1 + n as u64, other, MAC, |_| {});
        }
        assert_eq!(neighbours.known(), WAYS);
        assert_eq!(neighbours.lookup(10, CLIENT), Lookup::Unknown);
    }

    #[test]
    fn group_addresses_are_not_learnt() {
        let mut neighbours = Neighbours::<u8>::default();
        neighbours.learn(0, CLIENT, Mac([0xff; 6]), |_| {});
        for nobody in ["255.255.255.255", "0.0.0.0", "::", "::1", "ff02::1"] {
            neighbours.learn(0, nobody.parse().unwrap(), MAC, |_| {});
        }
        assert_eq!(neighbours.known(), 0);
    }
}
