//! The *early* commit rule (`swfr`): payload is sent before the log is confirmed, and only acknowledgments are gated.
//!
//! This module records what was last sent to each client. A packet with payload is sent immediately, but with the
//! previously sent acknowledgment number, window and ECN echo instead of the shard's current values. New values follow
//! in a separate segment, which is held in the gate. Later payload may overtake that segment, so on release it is given
//! the next sequence number after all sent data, and the latest timestamp. SYN, FIN and RST segments are always gated.
//!
//! `engine/src/tcp/inherited.rs` implements the takeover side. The new primary continues shard time from the value that
//! the old primary's clock would have reached, so timestamps never go backward. It cannot predict a jump of that clock,
//! so after a possible jump, payload is gated until the backups have the new time.

use engine::egress::Outgoing;
use engine::seq::SeqNumber;
use engine::settings::{CommitRule, Settings};
use engine::time::Instant;
use engine::wire::edit::{self, Acknowledgment};
use engine::wire::tcp::Flags;

/// What was last sent on a slot's connection. Valid only for that connection and the current active period.
#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    opened_us: u32,
    /// The active period that the entry belongs to; 0 means that nothing has been sent.
    period: u16,
    acked: Acknowledgment,
    /// The latest acknowledgment that has been queued in the gate.
    queued: Acknowledgment,
    /// The sequence number after the last byte sent.
    sent: SeqNumber,
    tsval: Option<u32>,
}

/// Records what was last sent on each connection of a shard.
#[derive(Debug)]
pub(crate) struct LastSent {
    entries: Box<[Entry]>,
    period: u16,
    /// All packets are gated until this shard time has been replicated.
    awaited_time: Option<Instant>,
}

/// The header fields of a packet that must be recorded when the packet is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketInfo {
    slot: u32,
    opened_us: u32,
    /// The acknowledgment fields. The window is always in scaled form, even for a SYN.
    acked: Acknowledgment,
    seq: SeqNumber,
    /// The TSval, if the connection is established.
    tsval: Option<u32>,
    len: u16,
    /// Index of the packet's shard among the worker's shards.
    shard: u16,
    /// On release, the packet is given the next sequence number after all sent data.
    resequence: bool,
    /// The packet has the ACK flag and is not a RST.
    has_ack: bool,
}

impl PacketInfo {
    /// Extracts the fields of a packet from the shard at index `shard`. Returns `None` unless the early rule applies.
    pub fn of(packet: &Outgoing<'_>, shard: usize) -> Option<PacketInfo> {
        let connection = packet.early_commit?;
        let ip_len = usize::from(packet.ip_header_len);
        let flags = edit::flags(packet.header, ip_len);
        let mut acked = edit::acknowledgment(packet.header, ip_len);
        if flags.contains(Flags::SYN) {
            // In a SYN, the window is not scaled (RFC 7323 2.2), and ECE is not a congestion echo (RFC 3168 6.1.1.1).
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

    pub fn shard(&self) -> usize {
        self.shard.into()
    }

    /// Returns the sequence number after the payload. SYN and FIN are not counted, as nothing here depends on them.
    fn end(&self) -> SeqNumber {
        self.seq + u32::from(self.len)
    }
}

/// Header updates for a packet that was overtaken by later packets of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HeaderUpdate {
    pub seq: SeqNumber,
    /// The new TSval, if the packet has timestamps. It must not go backward (RFC 7323 5.3).
    pub tsval: Option<u32>,
}

/// When and how a packet is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SendDecision {
    /// After the log has been confirmed.
    Later(PacketInfo),
    /// Immediately, with the previous acknowledgment. A newer acknowledgment follows later in a separate segment.
    Now { acked: Acknowledgment, ack_update: Option<PacketInfo> },
}

impl LastSent {
    /// Creates the table for a shard. Allocates nothing if no service uses the early rule.
    pub fn new(config: &Settings) -> LastSent {
        let is_used = config.services.iter().any(|service| service.commit == CommitRule::Early);
        let slots = if is_used { config.max_connections as usize } else { 0 };
        let entries = vec![Entry::default(); slots].into_boxed_slice();
        LastSent { entries, period: 1, awaited_time: None }
    }

    #[inline]
    pub fn is_enabled(&self) -> bool {
        !self.entries.is_empty()
    }

    /// Starts a new active period. This invalidates all entries, because other nodes have been active in the meantime.
    pub fn begin(&mut self) {
        self.awaited_time = None;
        self.period = self.period.checked_add(1).unwrap_or_else(|| {
            self.entries.fill(Entry::default());
            1
        });
    }

    pub fn gate_until_replicated(&mut self, time: Instant) {
        self.awaited_time = Some(time);
    }

    pub fn set_replicated_time(&mut self, time: Instant) {
        self.awaited_time.take_if(|awaited| *awaited <= time);
    }

    fn entry(&mut self, info: &PacketInfo) -> Option<&mut Entry> {
        let period = self.period;
        let entry = self.entries.get_mut(info.slot as usize)?;
        (entry.period == period && entry.opened_us == info.opened_us).then_some(entry)
    }

    /// Decides when to send a packet that depends on unconfirmed input.
    pub fn decide(&mut self, packet: &Outgoing<'_>, mut info: PacketInfo) -> SendDecision {
        let flags = edit::flags(packet.header, packet.ip_header_len.into());
        // SYN, FIN and RST are gated, because they depend on more than the client's bytes.
        let early = info.len > 0
            && !flags.intersects(Flags::SYN | Flags::FIN | Flags::RST)
            && self.awaited_time.is_none();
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

    /// Records that a packet is being sent. Returns the header updates that it needs, if any.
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
    use engine::egress::ConnectionKey;
    use engine::settings::{ServiceKind, ServiceSettings};
    use engine::wire::segment::{MAX_HEADER_LEN, SegmentHeader};
    use engine::wire::tcp::{Options, Timestamps};

    use super::*;

    const CONNECTION: ConnectionKey = ConnectionKey { slot: 3, opened_us: 77, window_shift: 3 };

    fn last_sent(commit: CommitRule) -> LastSent {
        let service =
            ServiceSettings::new("echo", 7, ServiceKind::Echo).with(|it| it.commit = commit);
        let builder =
            Settings::builder().with(|it| (it.max_connections, it.services) = (8, vec![service]));
        LastSent::new(&builder.build().unwrap())
    }

    /// A packet as emitted by a shard.
    struct Packet {
        header: Vec<u8>,
        len: u16,
        connection: ConnectionKey,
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
                early_commit: Some(self.connection),
                quorum: false,
            }
        }

        fn info(&self) -> PacketInfo {
            PacketInfo::of(&self.outgoing(), 0).expect("the packet should use the early rule")
        }

        fn decide(&self, sent: &mut LastSent) -> SendDecision {
            sent.decide(&self.outgoing(), self.info())
        }
    }

    fn expect_later(decision: SendDecision) -> PacketInfo {
        let SendDecision::Later(info) = decision else { panic!("{decision:?}") };
        info
    }

    #[track_caller]
    fn expect_now(decision: SendDecision) -> (Acknowledgment, Option<PacketInfo>) {
        let SendDecision::Now { acked, ack_update } = decision else { panic!("{decision:?}") };
        (acked, ack_update)
    }

    /// Returns the state after a SYN-ACK has been sent. The local ISN is 100, and the client's is 500.
    fn opened() -> LastSent {
        let mut sent = last_sent(CommitRule::Early);
        let info = expect_later(packet(100, 0, 501, Flags::SYN | Flags::ACK).decide(&mut sent));
        assert_eq!(sent.record_sent(&info), None);
        sent
    }

    #[test]
    fn payload_is_sent_with_old_ack_and_new_ack_follows_once() {
        let mut sent = opened();
        let (acked, ack_update) = expect_now(packet(101, 6, 507, Flags::ACK).decide(&mut sent));
        assert_eq!(acked.ack, SeqNumber(501));
        let ack_update = ack_update.expect("ACK 507 should be queued as an update");
        // The same step emits another packet.
        let (acked, second_update) = expect_now(packet(107, 9, 507, Flags::ACK).decide(&mut sent));
        assert_eq!((acked.ack, second_update.is_none()), (SeqNumber(501), true));
        // The update is resequenced after all sent data, because the client would reject an older sequence number.
        assert_eq!(
            sent.record_sent(&ack_update),
            Some(HeaderUpdate { seq: SeqNumber(116), tsval: None })
        );
        let (acked, ack_update) = expect_now(packet(116, 1, 507, Flags::ACK).decide(&mut sent));
        assert_eq!((acked.ack, ack_update.is_none()), (SeqNumber(507), true));
    }

    #[test]
    fn gated_pure_ack_is_resequenced_after_sent_data() {
        let mut sent = opened();
        let gated = expect_later(packet(101, 0, 507, Flags::ACK).decide(&mut sent));
        let (acked, ack_update) = expect_now(packet(101, 50, 507, Flags::ACK).decide(&mut sent));
        assert_eq!((acked.ack, ack_update.is_none()), (SeqNumber(501), true));
        assert_eq!(
            sent.record_sent(&gated),
            Some(HeaderUpdate { seq: SeqNumber(151), tsval: None })
        );
        // A probe's sequence number is deliberately old and must not be changed.
        let probe = expect_later(packet(100, 0, 507, Flags::ACK).decide(&mut sent));
        assert_eq!(sent.record_sent(&probe), None);
    }

    #[test]
    fn first_packet_of_a_connection_is_never_sent_early() {
        let mut sent = last_sent(CommitRule::Early);
        let info = expect_later(packet(101, 6, 507, Flags::ACK).decide(&mut sent));
        sent.record_sent(&info);
        expect_now(packet(107, 6, 507, Flags::ACK).decide(&mut sent));
        // A new connection reuses the slot.
        let mut other = packet(9_000, 6, 77, Flags::ACK);
        other.connection.opened_us += 1;
        expect_later(other.decide(&mut sent));
        // A new active period invalidates the entry.
        sent.begin();
        expect_later(packet(113, 6, 507, Flags::ACK).decide(&mut sent));
    }

    #[test]
    fn payload_is_gated_until_a_clock_jump_is_replicated() {
        let mut sent = opened();
        sent.gate_until_replicated(Instant::from_micros(900));
        sent.set_replicated_time(Instant::from_micros(899));
        expect_later(packet(101, 6, 507, Flags::ACK).decide(&mut sent));
        sent.set_replicated_time(Instant::from_micros(900));
        let (acked, _) = expect_now(packet(107, 6, 507, Flags::ACK).decide(&mut sent));
        assert_eq!(acked.ack, SeqNumber(501));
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
        // The acknowledgment and window of a RST are not recorded.
        let info = packet(101, 0, 900, Flags::RST | Flags::ACK).info();
        sent.record_sent(&info);
        let (acked, _) = expect_now(packet(101, 6, 507, Flags::ACK).decide(&mut sent));
        assert_eq!(acked.ack, SeqNumber(501));
    }

    #[test]
    fn gated_packet_tsval_never_goes_backward() {
        let stamp = |value| Some(Timestamps { value, echo: 1 });
        let mut sent = opened();
        let fin = Flags::FIN | Flags::ACK;
        let gated = expect_later(stamped(110, 5, 507, fin, stamp(u32::MAX)).decide(&mut sent));
        stamped(101, 9, 507, Flags::ACK, stamp(2)).decide(&mut sent);
        let update = sent
            .record_sent(&gated)
            .expect("TSval 2 should be newer than u32::MAX after wraparound");
        assert_eq!(update, HeaderUpdate { seq: SeqNumber(110), tsval: Some(2) });
    }

    #[test]
    fn ecn_echo_is_sent_only_after_release() {
        let mut sent = opened();
        let echo = Flags::ACK | Flags::ECE;
        let (acked, ack_update) = expect_now(packet(101, 6, 501, echo).decide(&mut sent));
        assert!(!acked.echoes_mark);
        let ack_update = ack_update.expect("the ECN echo should be queued as an update");
        sent.record_sent(&ack_update);
        let (acked, ack_update) = expect_now(packet(107, 6, 501, echo).decide(&mut sent));
        assert!(acked.echoes_mark && ack_update.is_none());
    }

    #[test]
    fn syn_window_is_converted_to_scaled_form() {
        let mut sent = opened();
        let decision = packet(101, 6, 501, Flags::ACK).decide(&mut sent);
        let (acked, _) = expect_now(decision);
        assert_eq!(acked.window, 1000_u16.div_ceil(1 << 3));
    }

    #[test]
    fn table_is_disabled_for_other_commit_rules() {
        assert!(!last_sent(CommitRule::All).is_enabled());
        assert!(last_sent(CommitRule::Early).is_enabled());
    }
}
