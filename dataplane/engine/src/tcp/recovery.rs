//! Loss recovery: its phases (RFC 6675, or RFC 6582 without SACK), its sending rate (RFC 9937), and
//! undoing it when spurious (RFC 3522, RFC 5682, RFC 2883).

use crate::seq::SeqNumber;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, inherited};

/// Duplicate acknowledgments that mean loss to a peer without SACK (RFC 5681 3.2).
pub(crate) const DUP_ACKS: u8 = 3;

/// The phase of loss recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Nothing known to be lost.
    Open,
    /// Fast recovery: loss means congestion, the window shrinks in proportion.
    Recovery,
    /// After a timeout: slow start from one segment.
    Loss,
    /// Retransmitting after a takeover or an MTU change. The window stays: this is not congestion.
    Repair,
    /// The peer sent ECE (RFC 3168 6.1.2). The window shrinks as in fast recovery.
    Reduced,
}

/// The variables of proportional rate reduction (RFC 9937 5), in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProportionalRate {
    /// Delivered since the recovery began.
    pub delivered: u32,
    /// Sent since then.
    pub sent: u32,
    /// In flight when it began (RecoverFS).
    pub flight: u32,
}

impl ProportionalRate {
    /// The window after `delivered` more bytes (RFC 9937 6). `safe` is the RFC's SafeACK.
    pub(crate) fn window(
        &mut self,
        delivered: u32,
        pipe: u32,
        ssthresh: u32,
        mss: u16,
        safe: bool,
    ) -> u32 {
        self.delivered = self.delivered.saturating_add(delivered);
        let allowance = if pipe > ssthresh {
            let target = u64::from(self.delivered) * u64::from(ssthresh);
            let target = target.div_ceil(u64::from(self.flight.max(1)));
            u32::try_from(target).unwrap_or(u32::MAX).saturating_sub(self.sent)
        } else {
            // What was delivered, and a segment more if it went well.
            let bonus = if safe { u32::from(mss) } else { 0 };
            let bound =
                self.delivered.saturating_sub(self.sent).max(delivered).saturating_add(bonus);
            bound.min(ssthresh - pipe)
        };
        // The first retransmission leaves at once (RFC 6675 5 step 4.3).
        let first = if self.sent == 0 { u32::from(mss) } else { 0 };
        pipe.saturating_add(allowance.max(first))
    }
}

/// The state of F-RTO (RFC 5682 2.1), which detects spurious timeouts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Frto {
    /// Not in progress.
    #[default]
    Off,
    /// Waiting for the ACK of the first retransmission.
    First,
    /// That ACK advanced, so new data is sent instead of retransmissions.
    Second,
}

/// The state of loss recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Recovery {
    pub phase: Phase,
    /// Duplicate acknowledgments in a row; only without SACK.
    pub dup_acks: u8,
    pub frto: Frto,
    /// Retransmissions since the last reduction that no D-SACK has covered, or `TOO_MANY` or `NO_UNDO`.
    retransmits: u8,
    /// The phase ends when this is acknowledged (RecoveryPoint of RFC 6675).
    pub point: SeqNumber,
    /// Our timestamp clock at the first of these retransmissions (RetransmitTS of RFC 3522 3.2).
    retransmit_ts: u32,
    /// Valid only during a reduction.
    pub rate: ProportionalRate,
}

/// Too many retransmissions to count.
const TOO_MANY: u8 = 254;
/// The last reduction can't be undone, or was.
const NO_UNDO: u8 = 255;

impl Recovery {
    /// Nothing lost, and `iss` the first number to be sent.
    pub(crate) fn new(iss: SeqNumber) -> Recovery {
        Recovery {
            phase: Phase::Open,
            dup_acks: 0,
            frto: Frto::Off,
            retransmits: NO_UNDO,
            point: iss,
            retransmit_ts: 0,
            rate: ProportionalRate::default(),
        }
    }

    /// Nothing is known to be lost.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Reduced)
    }

    /// The window shrinks in proportion to what arrives.
    #[inline]
    pub(crate) fn is_reducing(&self) -> bool {
        matches!(self.phase, Phase::Recovery | Phase::Reduced)
    }

    /// Counts sequence numbers as sent.
    #[inline]
    pub(crate) fn sent(&mut self, seq_len: u16) {
        if self.is_reducing() {
            self.rate.sent = self.rate.sent.saturating_add(seq_len.into());
        }
    }

    /// Starts watching for evidence that the reduction is spurious.
    fn enable_undo(&mut self) {
        self.retransmits = 0;
    }

    /// A segment was sent again, when our timestamp clock was `clock`.
    pub(crate) fn on_retransmit(&mut self, clock: u32) {
        if self.retransmits == NO_UNDO || !matches!(self.phase, Phase::Recovery | Phase::Loss) {
            return;
        }
        if self.retransmits == 0 {
            self.retransmit_ts = clock;
        }
        self.retransmits = (self.retransmits + 1).min(TOO_MANY);
    }

    /// RFC 3522 3.2 (Eifel): the acknowledgment of a segment that was sent twice echoes a timestamp
    /// from before the first retransmission, so it is the original's.
    pub(crate) fn is_echo_of_original(&self, echo: u32) -> bool {
        (1..=TOO_MANY).contains(&self.retransmits)
            && echo != 0
            && (echo.wrapping_sub(self.retransmit_ts) as i32) < 0
    }

    /// Counts a D-SACK. Returns whether all retransmissions have now proved spurious.
    pub(crate) fn on_dsack(&mut self) -> bool {
        if !(1..TOO_MANY).contains(&self.retransmits) {
            return false;
        }
        self.retransmits -= 1;
        self.retransmits == 0
    }
}

/// Lowers the window for something that means congestion, and enters `phase`: [`Phase::Recovery`]
/// or [`Phase::Reduced`].
pub(crate) fn reduce(tcb: &mut Tcb, phase: Phase) {
    // RFC 6675 5 step 4.
    let flight = tcb.flight();
    tcb.congestion.lost(flight, tcb.mss);
    tcb.recovery.phase = phase;
    tcb.recovery.rate = ProportionalRate { delivered: 0, sent: 0, flight };
    tcb.recovery.point = inherited::next_seq(tcb);
    tcb.recovery.retransmits = NO_UNDO;
    if phase == Phase::Recovery {
        tcb.recovery.enable_undo();
    }
    request_cwr(tcb);
}

/// Lowers the window for a loss that is repaired already. `flight`: what was out.
pub(crate) fn reduce_immediately(tcb: &mut Tcb, flight: u32) {
    tcb.congestion.lost(flight, tcb.mss);
    tcb.congestion.recovered(tcb.mss);
    tcb.recovery.retransmits = NO_UNDO;
    request_cwr(tcb);
}

/// RFC 3168 6.1.2: send CWR after any reduction.
fn request_cwr(tcb: &mut Tcb) {
    if tcb.has(TcbFlags::ECN) && tcb.state.is_synchronized() {
        tcb.set(TcbFlags::ECN_REDUCED);
    }
}

/// The retransmission timer fired (RFC 5681 3.1).
pub(crate) fn on_timeout(tcb: &mut Tcb) {
    let repeated = tcb.rtt.backoff() > 0 || tcb.recovery.phase == Phase::Loss;
    // The window has shrunk already for what was in flight then.
    let reduced = repeated || tcb.recovery.is_reducing();
    tcb.congestion.timed_out(tcb.flight(), tcb.mss, !reduced);
    if !reduced {
        tcb.recovery.enable_undo();
        request_cwr(tcb);
    }
    // RFC 5682 2.1: a repeated timeout counts as real.
    let use_frto = !repeated && tcb.state.is_synchronized();
    tcb.recovery.frto = if use_frto { Frto::First } else { Frto::Off };
    tcb.recovery.phase = Phase::Loss;
    tcb.recovery.point = tcb.snd_nxt;
    tcb.recovery.dup_acks = 0;
}

/// Undoes a spurious recovery: restores the window, and cancels pending retransmissions (RFC 4015
/// 3, RFC 9438 4.9).
pub(crate) fn undo(tcb: &mut Tcb, cx: &mut Context<'_>) {
    cx.shared.counters.undone += 1;
    tcb.congestion.undo();
    tcb.sent.unmark_lost(&mut cx.shared.sent);
    if tcb.recovery.phase != Phase::Loss {
        tcb.rack.mark_reordering();
    }
    let recovery = &mut tcb.recovery;
    (recovery.phase, recovery.frto, recovery.retransmits) = (Phase::Open, Frto::Off, NO_UNDO);
    recovery.dup_acks = 0;
}

impl Snapshot for Recovery {
    fn save(&self, out: &mut Writer<'_>) {
        out.u32(self.point.0);
        out.u8(self.dup_acks);
        out.u8(self.frto as u8);
        out.u8(self.retransmits);
        out.u32(self.retransmit_ts);
        out.u8(self.phase as u8);
        if self.is_reducing() {
            out.u32(self.rate.delivered);
            out.u32(self.rate.sent);
            out.u32(self.rate.flight);
        }
    }

    fn restore(input: &mut Reader<'_>) -> Result<Recovery, SnapshotError> {
        let mut recovery = Recovery::new(SeqNumber(input.u32("recovery point")?));
        recovery.dup_acks = input.u8("duplicate acknowledgments")?;
        recovery.frto = match input.u8("step of F-RTO")? {
            0 => Frto::Off,
            1 => Frto::First,
            2 => Frto::Second,
            other => return Err(input.invalid("step of F-RTO", other.into())),
        };
        recovery.retransmits = input.u8("retransmissions of a recovery")?;
        recovery.retransmit_ts = input.u32("time of a recovery's first retransmission")?;
        recovery.phase = match input.u8("recovery phase")? {
            0 => Phase::Open,
            1 => Phase::Recovery,
            2 => Phase::Loss,
            3 => Phase::Repair,
            4 => Phase::Reduced,
            other => return Err(input.invalid("recovery phase", other.into())),
        };
        if recovery.is_reducing() {
            recovery.rate.delivered = input.u32("delivered bytes")?;
            recovery.rate.sent = input.u32("sent bytes")?;
            recovery.rate.flight = input.u32("flight size")?;
        }
        Ok(recovery)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RFC 9937's example in short: half of what is delivered is sent while pipe is above
    /// ssthresh.
    #[test]
    fn sends_in_proportion_to_delivered_data() {
        let mut rate = ProportionalRate { delivered: 0, sent: 1000, flight: 20_000 };
        let mut sent = 0;
        for i in 1..=8 {
            let pipe = 20_000 - i * 1000 + sent;
            let window = rate.window(1000, pipe, 10_000, 1000, false);
            let allowed = (window - pipe) / 1000 * 1000;
            rate.sent += allowed;
            sent += allowed;
        }
        assert_eq!(rate.sent, 4000);
    }

    #[test]
    fn first_retransmission_is_sent_immediately() {
        let mut rate = ProportionalRate { delivered: 0, sent: 0, flight: 20_000 };
        assert_eq!(rate.window(100, 19_000, 10_000, 1000, false), 20_000);
    }
}
