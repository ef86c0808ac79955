//! Commit rule `swfr`: payload leaves before its log is confirmed; only what acknowledges waits.
//!
//! This file keeps what each client was sent last. A packet with payload leaves at once, with that
//! acknowledgment, window and congestion echo in place of the shard's. What is new of these follows
//! in a segment of its own, which waits in the gate. Later payload may overtake it, so at its
//! release it gets the sequence number behind all that was sent, and the newest timestamp. SYN, FIN
//! and RST wait as ever.
//!
//! `engine/src/tcp/inherited.rs` has the other half: what a node does that takes over. Its shard time
//! continues from what the former primary's clock would show by now, so timestamps never go back.

use engine::config::{CommitRule, Config};
use engine::egress::Outgoing;
use engine::seq::SeqNumber;
use engine::wire::edit::{self, Acknowledgment};
use engine::wire::tcp::Flags;

/// What a slot's connection sent last. Valid only for this connection and this period of serving.
#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    opened_us: u32,
    /// The period of serving; 0: nothing was sent.
    serving: u16,
    acked: Acknowledgment,
    /// The newest among what waits.
    queued: Acknowledgment,
    /// Behind the last byte that left.
    sent: SeqNumber,
    /// The newest TSval that left.
    clock: Option<u32>,
}

/// What each connection of a shard sent last.
#[derive(Debug)]
pub(crate) struct LastSent {
    entries: Box<[Entry]>,
    serving: u16,
}

/// What a packet tells a client once it leaves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketNote {
    slot: u32,
    opened_us: u32,
    /// The window as in a segment that is no SYN.
    acked: Acknowledgment,
    seq: SeqNumber,
    /// TSval of an established connection.
    clock: Option<u32>,
    len: u16,
    /// The place of its shard among the worker's.
    shard: u16,
    /// At its release it gets the sequence number behind all that was sent.
    follows: bool,
    /// It acknowledges something.
    has_ack: bool,
}

impl PacketNote {
    /// Of a packet of the worker's shard at this place, if its connection has this rule.
    pub fn of(packet: &Outgoing<'_>, shard: usize) -> Option<PacketNote> {
        let place = packet.swfr?;
        let ip_len = usize::from(packet.ip_header_len);
        let flags = edit::flags(packet.header, ip_len);
        let mut acked = edit::acknowledgment(packet.header, ip_len);
        if flags.contains(Flags::SYN) {
            // RFC 7323 2.2: its window is not scaled; RFC 3168 6.1.1.1: its ECE is no echo.
            acked.window = acked.window.div_ceil(1 << place.window_shift.min(15));
            acked.echoes_mark = false;
        }
        Some(PacketNote {
            slot: place.slot,
            opened_us: place.opened_us,
            acked,
            seq: edit::seq(packet.header, ip_len),
            clock: edit::clock(packet.header, ip_len),
            len: packet.payload_len,
            shard: shard as u16,
            follows: false,
            has_ack: flags.contains(Flags::ACK) && !flags.contains(Flags::RST),
        })
    }

    /// The place of its shard among the worker's.
    pub fn shard(&self) -> usize {
        self.shard.into()
    }

    /// Behind its last byte. A SYN and a FIN take a number too, but nothing goes by them.
    fn end(&self) -> SeqNumber {
        self.seq + u32::from(self.len)
    }
}

/// Changes to a packet that others of its connection overtook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Amendment {
    /// Its number.
    pub seq: SeqNumber,
    /// Its TSval, where it has one: it must not go back (RFC 7323 5.3).
    pub clock: Option<u32>,
}

/// How a packet is to leave.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Leave {
    /// When the log is safe.
    Later(PacketNote),
    /// Now, with the previous acknowledgment. A newer one follows later in its own segment.
    Now { acked: Acknowledgment, news: Option<PacketNote> },
}

impl LastSent {
    /// For a shard of this configuration. Costs nothing where no service has the rule.
    pub fn new(config: &Config) -> LastSent {
        let any = config.services.iter().any(|service| service.commit == CommitRule::Early);
        let slots = if any { config.max_connections as usize } else { 0 };
        LastSent { entries: vec![Entry::default(); slots].into_boxed_slice(), serving: 1 }
    }

    /// Whether there is any use for it.
    #[inline]
    pub fn is_on(&self) -> bool {
        !self.entries.is_empty()
    }

    /// The node begins to serve. Old entries are void, since other nodes have served meanwhile.
    pub fn begin(&mut self) {
        self.serving = self.serving.checked_add(1).unwrap_or_else(|| {
            self.entries.fill(Entry::default());
            1
        });
    }

    fn entry(&mut self, note: &PacketNote) -> Option<&mut Entry> {
        let serving = self.serving;
        let entry = self.entries.get_mut(note.slot as usize)?;
        (entry.serving == serving && entry.opened_us == note.opened_us).then_some(entry)
    }

    /// Decides for a packet that follows from input which is not safe yet.
    pub fn decide(&mut self, packet: &Outgoing<'_>, mut note: PacketNote) -> Leave {
        let flags = edit::flags(packet.header, packet.ip_header_len.into());
        // SYN, FIN and RST wait: they depend on more than the client's bytes.
        let early = note.len > 0 && !flags.intersects(Flags::SYN | Flags::FIN | Flags::RST);
        let Some(entry) = self.entry(&note) else { return Leave::Later(note) };
        if !early {
            let bare = note.len == 0 && flags.without(Flags::ECE) == Flags::ACK;
            note.follows = bare && note.seq.ge(entry.sent);
            entry.queued = note.acked;
            return Leave::Later(note);
        }
        entry.note(&note);
        let news = note.acked != std::mem::replace(&mut entry.queued, note.acked);
        let news = news.then_some(PacketNote { seq: note.end(), len: 0, follows: true, ..note });
        Leave::Now { acked: entry.acked, news }
    }

    /// Records that a packet leaves. Returns the changes that it needs, if any.
    pub fn left(&mut self, note: &PacketNote) -> Option<Amendment> {
        if !note.has_ack {
            return None;
        }
        let serving = self.serving;
        let Some(entry) = self.entry(note) else {
            let PacketNote { opened_us, acked, clock, .. } = *note;
            let first = Entry { opened_us, serving, acked, queued: acked, sent: note.end(), clock };
            if let Some(entry) = self.entries.get_mut(note.slot as usize) {
                *entry = first;
            }
            return None;
        };
        entry.acked = note.acked;
        entry.note(note);
        let seq = if note.follows { entry.sent } else { note.seq };
        let amended = Amendment { seq, clock: entry.clock };
        (amended != Amendment { seq: note.seq, clock: note.clock }).then_some(amended)
    }
}

impl Entry {
    /// A packet leaves.
    fn note(&mut self, note: &PacketNote) {
        if note.end().gt(self.sent) {
            self.sent = note.end();
        }
        let is_later = |than: u32| note.clock.is_some_and(|at| SeqNumber(at).gt(SeqNumber(than)));
        if self.clock.is_none_or(is_later) {
            self.clock = note.clock.or(self.clock);
        }
    }
}

#[cfg(test)]
mod tests {
    use engine::addr::{Addr, Endpoint, Flow};
    use engine::config::{ServiceConfig, ServiceKind};
    use engine::egress::Place;
    use engine::wire::segment::{MAX_HEADER_LEN, SegmentHeader};
    use engine::wire::tcp::{Options, Timestamps};

    use super::*;

    const PLACE: Place = Place { slot: 3, opened_us: 77, window_shift: 3 };

    fn sent(commit: CommitRule) -> LastSent {
        let service = ServiceConfig { commit, ..ServiceConfig::new("echo", 7, ServiceKind::Echo) };
        LastSent::new(&Config { max_connections: 8, services: vec![service], ..Config::default() })
    }

    /// A packet as a shard emits it.
    struct Packet {
        header: Vec<u8>,
        len: u16,
        place: Place,
    }

    fn packet(seq: u32, len: u16, ack: u32, flags: Flags) -> Packet {
        stamped(seq, len, ack, flags, None)
    }

    fn stamped(
        seq: u32,
        len: u16,
        ack: u32,
        flags: Flags,
        timestamps: Option<Timestamps>,
    ) -> Packet {
        let endpoint =
            |last, port| Endpoint { addr: Addr::from_ipv4_octets([10, 0, 0, last]), port };
        let flow = Flow { local: endpoint(1, 7), remote: endpoint(2, 4000) };
        let header = SegmentHeader {
            flow,
            seq: SeqNumber(seq),
            ack: SeqNumber(ack),
            flags,
            window: 1000,
            options: Options { timestamps, ..Options::default() },
        };
        let mut bytes = [0; MAX_HEADER_LEN];
        let header_len = header.emit(len, &mut bytes);
        Packet { header: bytes[..header_len].to_vec(), len, place: PLACE }
    }

    impl Packet {
        fn outgoing(&self) -> Outgoing<'_> {
            Outgoing {
                remote: Addr::from_ipv4_octets([10, 0, 0, 2]),
                header: &self.header,
                ip_header_len: 20,
                payload: &[],
                payload_len: self.len,
                swfr: Some(self.place),
                quorum: false,
            }
        }

        fn note(&self) -> PacketNote {
            PacketNote::of(&self.outgoing(), 0).expect("it has the rule")
        }

        fn decide(&self, sent: &mut LastSent) -> Leave {
            sent.decide(&self.outgoing(), self.note())
        }
    }

    fn later(leave: Leave) -> PacketNote {
        let Leave::Later(note) = leave else { panic!("{leave:?}") };
        note
    }

    /// A SYN-ACK has left: ISN 100, the client's 500.
    fn opened() -> LastSent {
        let mut sent = sent(CommitRule::Early);
        let note = later(packet(100, 0, 501, Flags::SYN | Flags::ACK).decide(&mut sent));
        assert_eq!(sent.left(&note), None);
        sent
    }

    #[test]
    fn payload_leaves_with_what_was_told_and_the_news_follow_once() {
        let mut sent = opened();
        let Leave::Now { acked, news } = packet(101, 6, 507, Flags::ACK).decide(&mut sent) else {
            panic!("it has to leave")
        };
        assert_eq!(acked.ack, SeqNumber(501));
        let news = news.expect("507 is new");
        // More of the same step.
        let Leave::Now { acked, news: none } = packet(107, 9, 507, Flags::ACK).decide(&mut sent)
        else {
            panic!("it has to leave")
        };
        assert_eq!((acked.ack, none.is_none()), (SeqNumber(501), true));
        // The news come behind all that has left: at an older place the client would refuse them.
        assert_eq!(sent.left(&news), Some(Amendment { seq: SeqNumber(116), clock: None }));
        let Leave::Now { acked, news } = packet(116, 1, 507, Flags::ACK).decide(&mut sent) else {
            panic!("it has to leave")
        };
        assert_eq!((acked.ack, news.is_none()), (SeqNumber(507), true));
    }

    #[test]
    fn bare_acknowledgment_that_waited_follows_what_has_left_meanwhile() {
        let mut sent = opened();
        let waits = later(packet(101, 0, 507, Flags::ACK).decide(&mut sent));
        let Leave::Now { acked, news } = packet(101, 50, 507, Flags::ACK).decide(&mut sent) else {
            panic!("it has to leave")
        };
        assert_eq!((acked.ack, news.is_none()), (SeqNumber(501), true));
        assert_eq!(sent.left(&waits), Some(Amendment { seq: SeqNumber(151), clock: None }));
        // A probe has its number for a reason.
        let probe = later(packet(100, 0, 507, Flags::ACK).decide(&mut sent));
        assert_eq!(sent.left(&probe), None);
    }

    #[test]
    fn nothing_leaves_early_of_a_connection_of_which_nothing_was_told() {
        let mut sent = sent(CommitRule::Early);
        let note = later(packet(101, 6, 507, Flags::ACK).decide(&mut sent));
        sent.left(&note);
        assert!(matches!(packet(107, 6, 507, Flags::ACK).decide(&mut sent), Leave::Now { .. }));
        // Its successor in the slot.
        let mut other = packet(9_000, 6, 77, Flags::ACK);
        other.place.opened_us += 1;
        later(other.decide(&mut sent));
        // Another time of serving.
        sent.begin();
        later(packet(113, 6, 507, Flags::ACK).decide(&mut sent));
    }

    #[test]
    fn beginnings_ends_and_resets_wait() {
        let mut sent = opened();
        for flags in [Flags::FIN | Flags::ACK, Flags::RST | Flags::ACK, Flags::SYN | Flags::ACK] {
            for len in [0, 6] {
                let note = later(packet(101, len, 507, flags).decide(&mut sent));
                assert!(!note.follows);
            }
        }
        // What a RST says of the window is nothing that was told.
        let note = packet(101, 0, 900, Flags::RST | Flags::ACK).note();
        sent.left(&note);
        let Leave::Now { acked, .. } = packet(101, 6, 507, Flags::ACK).decide(&mut sent) else {
            panic!("it has to leave")
        };
        assert_eq!(acked.ack, SeqNumber(501));
    }

    #[test]
    fn clock_of_what_waited_is_no_older_than_what_has_left() {
        let stamp = |value| Some(Timestamps { value, echo: 1 });
        let mut sent = opened();
        let fin = Flags::FIN | Flags::ACK;
        let waits = later(stamped(110, 5, 507, fin, stamp(u32::MAX)).decide(&mut sent));
        stamped(101, 9, 507, Flags::ACK, stamp(2)).decide(&mut sent);
        let amendment = sent.left(&waits).expect("2 is later, round the corner");
        assert_eq!(amendment, Amendment { seq: SeqNumber(110), clock: Some(2) });
    }

    #[test]
    fn mark_is_echoed_in_its_turn() {
        let mut sent = opened();
        let echo = Flags::ACK | Flags::ECE;
        let Leave::Now { acked, news } = packet(101, 6, 501, echo).decide(&mut sent) else {
            panic!("it has to leave")
        };
        assert!(!acked.echoes_mark);
        let news = news.expect("the echo is new");
        sent.left(&news);
        let Leave::Now { acked, news } = packet(107, 6, 501, echo).decide(&mut sent) else {
            panic!("it has to leave")
        };
        assert!(acked.echoes_mark && news.is_none());
    }

    #[test]
    fn window_of_a_syn_is_told_as_the_client_will_read_it() {
        let mut sent = opened();
        let leave = packet(101, 6, 501, Flags::ACK).decide(&mut sent);
        let Leave::Now { acked, .. } = leave else { panic!("it has to leave") };
        assert_eq!(acked.window, 1000_u16.div_ceil(1 << 3));
    }

    #[test]
    fn other_rules_cost_nothing() {
        assert!(!sent(CommitRule::All).is_on());
        assert!(sent(CommitRule::Early).is_on());
    }
}
