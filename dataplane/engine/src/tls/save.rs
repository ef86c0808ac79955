//! TLS sessions in snapshots, and the invariants that a restored session must satisfy.

use super::table::Phase;
use crate::connections::Slots;
use crate::settings::Settings;
use crate::snapshot::{Reader, SnapshotError, Writer, ensure};
use crate::tcp::Shared;
use crate::tcp::tcb::{Tcb, TcbFlags};

/// Checks that a connection matches its session.
pub(crate) fn check_session(id: u32, tcb: &Tcb, shared: &Shared) -> Result<(), &'static str> {
    let (is_handshaking, is_open) = (tcb.has(TcbFlags::HANDSHAKING), tcb.has(TcbFlags::TLS));
    let is_valid = match shared.tls.get(id).map(|session| &session.phase) {
        None | Some(Phase::Ended) => !is_open && tcb.framing == 0,
        Some(Phase::Handshaking(handshake)) => {
            is_handshaking
                && !is_open
                && tcb.framing == 0
                && handshake.processed as usize <= tcb.recv.len()
                && (handshake.began_at.is_none() || tcb.has(TcbFlags::ACCEPTED))
        }
        Some(Phase::Established(_, outbound)) => {
            let (queued, is_closing) = (tcb.send.len(), tcb.has(TcbFlags::CLOSING));
            is_open
                && !tcb.has(TcbFlags::HANDSHAKING | TcbFlags::AHEAD | TcbFlags::SYN_UNACKED)
                && outbound.matches(queued, tcb.queue_sent().into())
                && (outbound.framed_len()..=outbound.wire_len(queued, is_closing))
                    .contains(&tcb.queue_len())
        }
    };
    ensure(is_valid, "TLS session")
}

pub(crate) fn check_table(slots: &Slots, shared: &Shared) -> Result<(), &'static str> {
    let has_connections = shared.tls.live().all(|(id, _)| slots.tcb(id).is_some());
    ensure(has_connections && shared.tls.owns_all_records(), "set of TLS sessions")
}

pub(crate) fn save_keys(shared: &Shared, out: &mut Writer<'_>) {
    shared.tls.save_shared(out);
    out.u32(shared.tls.live().count() as u32);
}

pub(crate) fn save_session(id: u32, slots: &Slots, shared: &Shared, out: &mut Writer<'_>) {
    let Some((session, tcb)) = shared.tls.get(id).zip(slots.tcb(id)) else { return };
    out.u32(id);
    out.u8((tcb.flags.bits() >> u32::BITS) as u8);
    out.u64(tcb.framing);
    shared.tls.save_session(session, &shared.buffers.blocks, out);
}

/// Returns the number of sessions that follow.
pub(crate) fn restore_keys(
    config: &Settings,
    shared: &mut Shared,
    input: &mut Reader<'_>,
) -> Result<u32, SnapshotError> {
    shared.tls.reserve(config);
    shared.tls.restore_shared(input)?;
    input.u32("TLS session count")
}

pub(crate) fn restore_session(
    slots: &mut Slots,
    shared: &mut Shared,
    input: &mut Reader<'_>,
) -> Result<(), SnapshotError> {
    let (sessions, pool) = (&mut shared.tls, &mut shared.buffers.blocks);
    let id = input.u32("TLS session slot")?;
    let tcb =
        slots.tcb_mut(id).filter(|tcb| !tcb.has(TcbFlags::ACTIVE) && sessions.get(id).is_none());
    let tcb = tcb.ok_or_else(|| input.invalid("TLS session slot", id.into()))?;
    tcb.slot = id;
    tcb.set(TcbFlags::from_bits_truncate(u64::from(input.u8("TLS flags")?) << u32::BITS));
    tcb.framing = input.u64("TLS framing")?;
    pool.charge_to(tcb.service);
    sessions.restore_session(id, pool, input)
}
