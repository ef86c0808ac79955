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
    period: u16,
    acked: Acknowledgment,
    /// The newest among what waits.
    queued: Acknowledgment,
    /// Behind the last byte that left.
    sent: SeqNumber,
    /// The newest TSval that left.
    tsval: Option<u32>,
}

/// What each connection of a shard sent last.
#[derive(Debug)]
pub(crate) struct LastSent {
    entries: Box<[Entry]>,
    period: u16,
}

/// What a packet tells a client once it leaves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketInfo {
    slot: u32,
    opened_us: u32,
    /// The window as in a segment that is no SYN.
    acked: Acknowledgment,
    seq: SeqNumber,
    /// TSval of an established connection.
    tsval: Option<u32>,
    len: u16,
    /// The place of its shard among the worker's.
    shard: u16,
    /// At its release it gets the sequence number behind all that was sent.
    resequence: bool,
    /// It acknowledges something.
    has_ack: bool,
}

impl PacketInfo {
    /// Of a packet of the worker's shard at this place, if its connection has this rule.
    pub fn of(packet: &Outgoing<'_>, shard: usize) -> Option<PacketInfo> {
        let connection = packet.swfr?;
        let ip_len = usize::from(packet.ip_header_len);
        let flags = edit::flags(packet.header, ip_len);
        let mut acked = edit::acknowledgment(packet.header, ip_len);
        if flags.contains(Flags::SYN) {
            // RFC 7323 2.2: its window is not scaled; RFC 3168 6.1.1.1: its ECE is no echo.
            acked.window = acked.window.div_ceil(1 << connection.window_shift.min(15));
            acked.echoes_mark = false;
        }
        Some(PacketInfo {
            slot: connection.slot,
            opened_us: connection.opened_us,
            acked,
            seq: edit::seq(packet.header, ip_len),
            tsval: edit::clock(packet.header, ip_len),
            len: packet.payload_len,
            shard: shard as u16,
            resequence: false,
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
pub(crate) struct HeaderUpdate {
    /// Its number.
    pub seq: SeqNumber,
    /// Its TSval, where it has one: it must not go back (RFC 7323 5.3).
    pub tsval: Option<u32>,
}

/// How a packet is to leave.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SendDecision {
    /// When the log is safe.
    Later(PacketInfo),
    /// Now, with the previous acknowledgment. A newer one follows later in its own segment.
    Now { acked: Acknowledgment, ack_update: Option<PacketInfo> },
}

impl LastSent {
    /// For a shard of this configuration. Costs nothing where no service has the rule.
    pub fn new(config: &Config) -> LastSent {
        let is_used = config.services.iter().any(|service| service.commit == CommitRule::Early);
        let slots = if is_used { config.max_connections as usize } else { 0 };
        LastSent { entries: vec![Entry::default(); slots].into_boxed_slice(), period: 1 }
    }

    /// Whether there is any use for it.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        !self.entries.is_empty()
    }

    /// The node begins to serve. Old entries are void, since other nodes have served meanwhile.
    pub fn begin(&mut self) {
        self.period = self.period.checked_add(1).unwrap_or_else(|| {
            self.entries.fill(Entry::default());
            1
        });
    }

    fn entry(&mut self, info: &PacketInfo) -> Option<&mut Entry> {
        let period = self.period;
        let entry = self.entries.get_mut(info.slot as usize)?;
        (entry.period == period && entry.opened_us == info.opened_us).then_some(entry)
    }

    /// Decides for a packet that follows from input which is not safe yet.
    pub fn decide(&mut self, packet: &Outgoing<'_>, mut info: PacketInfo) -> SendDecision {
        let flags = edit::flags(packet.header, packet.ip_header_len.into());
        // SYN, FIN and RST wait: they depend on more than the client's bytes.
        let early = info.len > 0 && !flags.intersects(Flags::SYN | Flags::FIN | Flags::RST);
        let Some(entry) = self.entry(&info) else { return SendDecision::Later(info) };
        if !early {
            let bare = info.len == 0 && flags.without(Flags::ECE) == Flags::ACK;
            info.resequence = bare && info.seq.ge(entry.sent);
            entry.queued = info.acked;
            return SendDecision::Later(info);
        }
        entry.record(&info);
        let ack_update = info.acked != std::mem::replace(&mut entry.queued, info.acked);
        let ack_update =
            ack_update.then_some(PacketInfo { seq: info.end(), len: 0, resequence: true, ..info });
        SendDecision::Now { acked: entry.acked, ack_update }
    }

    /// Records that a packet leaves. Returns the changes that it needs, if any.
    pub fn record_sent(&mut self, info: &PacketInfo) -> Option<HeaderUpdate> {
        if !info.has_ack {
            return None;
        }
        let period = self.period;
        let Some(entry) = self.entry(info) else {
            let PacketInfo { opened_us, acked, tsval, .. } = *info;
            let first = Entry { opened_us, period, acked, queued: acked, sent: info.end(), tsval };
            if let Some(entry) = self.entries.get_mut(info.slot as usize) {
                *entry = first;
            }
            return None;
        };
        entry.acked = info.acked;
        entry.record(info);
        let seq = if info.resequence { entry.sent } else { info.seq };
        let update = HeaderUpdate { seq, tsval: entry.tsval };
        (update != HeaderUpdate { seq: info.seq, tsval: info.tsval }).then_some(update)
    }
}

impl Entry {
    /// A packet leaves.
    fn record(&mut self, record: &PacketInfo) {
        if record.end().gt(self.sent) {
            self.sent = record.end();
        }
        let is_later =
            |previous: u32| record.tsval.is_some_and(|at| SeqNumber(at).gt(SeqNumber(previous)));
        if self.tsval.is_none_or(is_later) {
            self.tsval = record.tsval.or(self.tsval);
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

    const CONNECTION: Place = Place { slot: 3, opened_us: 77, window_shift: 3 };

    fn last_sent(commit: CommitRule) -> LastSent {
        let service = ServiceConfig { commit, ..ServiceConfig::new("echo", 7, ServiceKind::Echo) };
        LastSent::new(&Config { max_connections: 8, services: vec![service], ..Config::default() })
    }

    /// A packet as a shard emits it.
    struct Packet {
        header: Vec<u8>,
        len: u16,
        connection: Place,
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
        Packet { header: bytes[..header_len].to_vec(), len, connection: CONNECTION }
    }

    impl Packet {
        fn outgoing(&self) -> Outgoing<'_> {
            Outgoing {
                remote: Addr::from_ipv4_octets([10, 0, 0, 2]),
                header: &self.header,
                ip_header_len: 20,
                payload: &[],
                payload_len: self.len,
                swfr: Some(self.connection),
                quorum: false,
            }
        }

        fn info(&self) -> PacketInfo {
            PacketInfo::of(&self.outgoing(), 0).expect("it has the rule")
        }

        fn decide(&self, sent: &mut LastSent) -> SendDecision {
            sent.decide(&self.outgoing(), self.info())
        }
    }

    fn expect_later(decision: SendDecision) -> PacketInfo {
        let SendDecision::Later(info) = decision else { panic!("{decision:?}") };
        info
    }

    /// A SYN-ACK has left: ISN 100, the client's 500.
    fn opened() -> LastSent {
        let mut sent = last_sent(CommitRule::Early);
        let info = expect_later(packet(100, 0, 501, Flags::SYN | Flags::ACK).decide(&mut sent));
        assert_eq!(sent.record_sent(&info), None);
        sent
    }

    #[test]
    fn payload_is_sent_with_old_ack_and_new_ack_follows_once() {
        let mut sent = opened();
        let SendDecision::Now { acked, ack_update } =
            packet(101, 6, 507, Flags::ACK).decide(&mut sent)
        else {
            panic!("it has to leave")
        };
        assert_eq!(acked.ack, SeqNumber(501));
        let ack_update = ack_update.expect("507 is new");
        // More of the same step.
        let SendDecision::Now { acked, ack_update: second_update } =
            packet(107, 9, 507, Flags::ACK).decide(&mut sent)
        else {
            panic!("it has to leave")
        };
        assert_eq!((acked.ack, second_update.is_none()), (SeqNumber(501), true));
        // The news come behind all that has left: at an older place the client would refuse them.
        assert_eq!(
            sent.record_sent(&ack_update),
            Some(HeaderUpdate { seq: SeqNumber(116), tsval: None })
        );
        let SendDecision::Now { acked, ack_update } =
            packet(116, 1, 507, Flags::ACK).decide(&mut sent)
        else {
            panic!("it has to leave")
        };
        assert_eq!((acked.ack, ack_update.is_none()), (SeqNumber(507), true));
    }

    #[test]
    fn gated_pure_ack_is_resequenced_after_sent_data() {
        let mut sent = opened();
        let gated = expect_later(packet(101, 0, 507, Flags::ACK).decide(&mut sent));
        let SendDecision::Now { acked, ack_update } =
            packet(101, 50, 507, Flags::ACK).decide(&mut sent)
        else {
            panic!("it has to leave")
        };
        assert_eq!((acked.ack, ack_update.is_none()), (SeqNumber(501), true));
        assert_eq!(
            sent.record_sent(&gated),
            Some(HeaderUpdate { seq: SeqNumber(151), tsval: None })
        );
        // A probe has its number for a reason.
        let probe = expect_later(packet(100, 0, 507, Flags::ACK).decide(&mut sent));
        assert_eq!(sent.record_sent(&probe), None);
    }

    #[test]
    fn first_packet_of_a_connection_is_never_sent_early() {
        let mut sent = last_sent(CommitRule::Early);
        let info = expect_later(packet(101, 6, 507, Flags::ACK).decide(&mut sent));
        sent.record_sent(&info);
        assert!(matches!(
            packet(107, 6, 507, Flags::ACK).decide(&mut sent),
            SendDecision::Now { .. }
        ));
        // Its successor in the slot.
        let mut other = packet(9_000, 6, 77, Flags::ACK);
        other.connection.opened_us += 1;
        expect_later(other.decide(&mut sent));
        // Another time of serving.
        sent.begin();
        expect_later(packet(113, 6, 507, Flags::ACK).decide(&mut sent));
    }

    #[test]
    fn syn_fin_and_rst_are_gated() {
        let mut sent = opened();
        for flags in [Flags::FIN | Flags::ACK, Flags::RST | Flags::ACK, Flags::SYN | Flags::ACK] {
            for len in [0, 6] {
                let info = expect_later(packet(101, len, 507, flags).decide(&mut sent));
                assert!(!info.resequence);
            }
        }
        // What a RST says of the window is nothing that was told.
        let info = packet(101, 0, 900, Flags::RST | Flags::ACK).info();
        sent.record_sent(&info);
        let SendDecision::Now { acked, .. } = packet(101, 6, 507, Flags::ACK).decide(&mut sent)
        else {
            panic!("it has to leave")
        };
        assert_eq!(acked.ack, SeqNumber(501));
    }

    #[test]
    fn gated_packet_tsval_never_goes_backward() {
        let stamp = |value| Some(Timestamps { value, echo: 1 });
        let mut sent = opened();
        let fin = Flags::FIN | Flags::ACK;
        let gated = expect_later(stamped(110, 5, 507, fin, stamp(u32::MAX)).decide(&mut sent));
        stamped(101, 9, 507, Flags::ACK, stamp(2)).decide(&mut sent);
        let update = sent.record_sent(&gated).expect("2 is later, round the corner");
        assert_eq!(update, HeaderUpdate { seq: SeqNumber(110), tsval: Some(2) });
    }

    #[test]
    fn ecn_echo_is_sent_only_after_release() {
        let mut sent = opened();
        let echo = Flags::ACK | Flags::ECE;
        let SendDecision::Now { acked, ack_update } = packet(101, 6, 501, echo).decide(&mut sent)
        else {
            panic!("it has to leave")
        };
        assert!(!acked.echoes_mark);
        let ack_update = ack_update.expect("the echo is new");
        sent.record_sent(&ack_update);
        let SendDecision::Now { acked, ack_update } = packet(107, 6, 501, echo).decide(&mut sent)
        else {
            panic!("it has to leave")
        };
        assert!(acked.echoes_mark && ack_update.is_none());
    }

    #[test]
    fn syn_window_is_converted_to_scaled_form() {
        let mut sent = opened();
        let decision = packet(101, 6, 501, Flags::ACK).decide(&mut sent);
        let SendDecision::Now { acked, .. } = decision else { panic!("it has to leave") };
        assert_eq!(acked.window, 1000_u16.div_ceil(1 << 3));
    }

    #[test]
    fn table_is_disabled_for_other_commit_rules() {
        assert!(!last_sent(CommitRule::All).is_enabled());
        assert!(last_sent(CommitRule::Early).is_enabled());
    }
}
