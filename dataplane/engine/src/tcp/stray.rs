//! The response to a segment that belongs to no connection.

use super::Context;
use crate::egress::{Egress, Outgoing};
use crate::seq::SeqNumber;
use crate::settings::CommitRule;
use crate::wire::segment::{
    MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len, set_ttl_and_dscp,
};
use crate::wire::tcp::{Flags, Options};

/// Sends a RST in response to an unmatched segment (RFC 9293 3.10.7.1) or an invalid ACK during the handshake.
pub(crate) fn reset<E: Egress>(
    cx: Context<'_>,
    segment: &Segment<'_>,
    egress: &mut E,
    budget: &mut u32,
) {
    if segment.flags.rst() || *budget == 0 {
        cx.shared.counters.strays_dropped += 1;
        return;
    }
    *budget -= 1;
    cx.shared.counters.stray_resets_sent += 1;
    cx.shared.counters.packets_out += 1;
    let (seq, ack, flags) = if segment.flags.ack() {
        (segment.ack, SeqNumber(0), Flags::RST)
    } else {
        (SeqNumber(0), segment.seq + segment.len_seq(), Flags::RST | Flags::ACK)
    };
    let options = Options::default();
    let header = SegmentHeader { flow: segment.flow, seq, ack, flags, window: 0, options };
    let mut bytes = [0; MAX_HEADER_LEN];
    let len = header.emit(0, &mut bytes);
    set_ttl_and_dscp(&mut bytes, cx.config.tcp.ttl, 0);
    cx.shared.digest.fold_bytes(&bytes[..len]);
    let service = cx.config.service_at(segment.flow.local);
    let service = service.map(|index| &cx.config.services[usize::from(index)]);
    egress.emit(&Outgoing {
        remote: segment.flow.remote.addr,
        header: &bytes[..len],
        ip_header_len: ip_header_len(segment.flow.local.addr) as u8,
        payload: &[],
        payload_len: 0,
        early_commit: None,
        quorum: service.is_some_and(|service| service.commit == CommitRule::Majority),
    });
}
