//! The SYN of a backend leg that may be [bound late](crate::forwarded). It offers only what the
//! client has negotiated, because the two endpoints will send segments to each other.
//!
//! A field for this would enlarge every slot. The offer is therefore in the flags [`TcbFlags::OFFER`],
//! and its MSS in [`Tcb::rcv_mss`], which has no other use before the SYN-ACK.

use crate::settings::ProxyHeader;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::wire::tcp::Options;

/// Gives a leg that has not sent its SYN the options of `client`. The leg has queued `header`.
pub(crate) fn make(leg: &mut Tcb, client: &Tcb, header: ProxyHeader) {
    leg.rcv_scale = client.snd_scale;
    leg.rcv_mss = client.negotiated_mss();
    leg.set_to(TcbFlags::ECN, client.has(TcbFlags::ECN));

    leg.set(TcbFlags::BINDABLE);
    leg.set_to(TcbFlags::OFFERS_SACK, client.has(TcbFlags::SACK));
    leg.set_to(TcbFlags::OFFERS_TIMESTAMPS, client.has(TcbFlags::TIMESTAMPS));
    leg.set_to(TcbFlags::BINARY_HEADER, header == ProxyHeader::V2);
}

/// Removes from the options of a leg's SYN what its client lacks.
#[inline]
pub(super) fn restrict(leg: &Tcb, options: &mut Options) {
    if leg.has(TcbFlags::BINDABLE) {
        options.mss = options.mss.min(Some(leg.rcv_mss));
        options.sack_permitted &= leg.has(TcbFlags::OFFERS_SACK);
        options.timestamps = options.timestamps.filter(|_| leg.has(TcbFlags::OFFERS_TIMESTAMPS));
    }
}

/// Ends a leg's offer, if it has made one, and returns the version of the header that it has queued.
pub(crate) fn take(leg: &mut Tcb) -> Option<ProxyHeader> {
    if !leg.has(TcbFlags::BINDABLE) {
        return None;
    }

    let version = if leg.has(TcbFlags::BINARY_HEADER) { ProxyHeader::V2 } else { ProxyHeader::V1 };
    leg.clear(TcbFlags::OFFER);
    leg.rcv_mss = 0;
    Some(if leg.send.is_empty() { ProxyHeader::None } else { version })
}
