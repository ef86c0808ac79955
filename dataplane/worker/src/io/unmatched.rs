//! Finds the routed connections that a host has mistaken for a node's.
//!
//! A host takes all packets from a transparent backend's address and port to the node, unless it has seen the other end
//! of their connection. After a failover or a firewall reload it has not, and the receiver of a download sends nothing
//! until it gets more data. The node therefore sends it a keepalive probe (RFC 9293 3.8.4) in the backend's name, and
//! the host learns the connection from the reply.
//!
//! Late segments of the node's own connections must not reach their clients. So a probe carries no data, and it
//! follows only a retransmission.

use engine::addr::Flow;
use engine::wire::segment::{Segment, SegmentHeader};
use engine::wire::tcp::{Flags, Options};

const ENTRIES: usize = 1024;
/// Linux waits at least 200 ms before it retransmits.
const MIN_AGE_US: u64 = 150_000;
/// Connections that share an entry take turns, instead of evicting each other at every retransmission.
const PROTECTED_US: u64 = 1_000_000;

/// The connections whose backends have recently sent unmatched data.
pub(crate) struct UnmatchedSenders {
    entries: Box<[Option<Sighting>; ENTRIES]>,
}

#[derive(Clone, Copy)]
struct Sighting {
    key: u32,
    since_us: u64,
}

impl Default for UnmatchedSenders {
    fn default() -> UnmatchedSenders {
        UnmatchedSenders { entries: Box::new([None; ENTRIES]) }
    }
}

impl UnmatchedSenders {
    /// Records a backend's segment that matches no connection. Returns a probe if the backend keeps sending.
    pub fn probe_for(&mut self, now_us: u64, segment: &Segment<'_>) -> Option<SegmentHeader> {
        let Segment { flow, flags, .. } = *segment;
        if segment.len_seq() == 0 || !flags.ack() || flags.syn() || flags.rst() {
            return None;
        }

        // The ACK number stays the same while the other end is silent, and differs after a reuse of the ports.
        let key = segment.hash ^ segment.ack.0;
        let entry = &mut self.entries[key as usize % ENTRIES];
        match entry.map(|seen| (seen.key == key, now_us.saturating_sub(seen.since_us))) {
            Some((true, MIN_AGE_US..)) => *entry = None,
            Some((_, ..PROTECTED_US)) => return None,
            _ => {
                *entry = Some(Sighting { key, since_us: now_us });
                return None;
            }
        }

        Some(SegmentHeader {
            flow: Flow { local: flow.remote, remote: flow.local },
            seq: segment.seq - 1,
            ack: segment.ack,
            flags: Flags::ACK,
            window: segment.window,
            options: Options { timestamps: segment.options.timestamps, ..Options::default() },
        })
    }
}

#[cfg(test)]
mod tests {
    use engine::addr::{Addr, Endpoint};
    use engine::seq::SeqNumber;
    use engine::wire::Checksums;

    use super::*;

    fn download() -> Flow {
        let endpoint = |addr, port| Endpoint { addr: Addr::from_ipv4_octets(addr), port };
        Flow { local: endpoint([192, 0, 2, 21], 80), remote: endpoint([10, 9, 0, 50], 40_000) }
    }

    /// Passes a segment of the backend with `len` bytes of data.
    fn receive(
        senders: &mut UnmatchedSenders,
        now_ms: u64,
        (flags, len): (Flags, u16),
        ack: u32,
    ) -> Option<SegmentHeader> {
        let (seq, ack, options) = (SeqNumber(1000), SeqNumber(ack), Options::default());
        let header = SegmentHeader { flow: download(), seq, ack, flags, window: 7, options };
        let mut packet = [0; 100];
        header.emit(len, &mut packet);

        let segment = Segment::parse(&packet, Checksums::Trusted).unwrap();
        senders.probe_for(now_ms * 1000, &segment)
    }

    const DATA: (Flags, u16) = (Flags::ACK, 10);

    #[test]
    fn retransmission_is_followed_by_a_probe_but_a_late_burst_is_not() {
        let senders = &mut UnmatchedSenders::default();
        for now_ms in [0, 1, 100] {
            assert!(receive(senders, now_ms, DATA, 5).is_none());
        }

        let probe = receive(senders, 200, DATA, 5).unwrap();
        assert_eq!((probe.flow, probe.flags, probe.window), (download(), Flags::ACK, 7));
        assert_eq!((probe.seq, probe.ack), (SeqNumber(999), SeqNumber(5)));

        assert!(receive(senders, 201, DATA, 5).is_none());
        assert!(receive(senders, 120_000, DATA, 5).is_some());
    }

    #[test]
    fn only_data_and_fins_are_followed_by_a_probe() {
        for (flags, len, expected) in [
            (Flags::ACK | Flags::FIN, 0, true),
            (Flags::ACK, 0, false),
            (Flags::ACK | Flags::SYN, 0, false),
            (Flags::ACK | Flags::RST, 10, false),
        ] {
            let senders = &mut UnmatchedSenders::default();
            receive(senders, 0, (flags, len), 5);
            assert_eq!(receive(senders, 200, (flags, len), 5).is_some(), expected, "{flags:?}");
        }
    }

    #[test]
    fn connections_that_share_an_entry_take_turns() {
        let senders = &mut UnmatchedSenders::default();
        let mut round = |now_ms| {
            [5, 5 + ENTRIES as u32].map(|ack| receive(senders, now_ms, DATA, ack).is_some())
        };

        assert_eq!(round(0), [false, false]);
        assert_eq!(round(200), [true, false]);
        assert_eq!(round(600), [false, true]);
    }
}
