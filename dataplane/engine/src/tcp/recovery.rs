//! Loss recovery: its phases (RFC 6675, or RFC 6582 without SACK), its sending rate (RFC 9937), and undoing spurious
//! recoveries (RFC 3522, RFC 5682, RFC 2883).

use crate::seq::SeqNumber;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, inherited};

/// The number of duplicate ACKs that indicates loss when the peer does not support SACK (RFC 5681 3.2).
pub(crate) const DUP_ACKS: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// No data is known to be lost.
    Open,
    /// Fast recovery. The loss indicates congestion, so the window is reduced proportionally.
    Recovery,
    /// Slow start from one segment after a retransmission timeout.
    Loss,
    /// Retransmission after a takeover or an MTU change. This is not congestion, so the window is unchanged.
    Repair,
    /// The peer sent ECE (RFC 3168 6.1.2). The window is reduced as in fast recovery.
    Reduced,
}

/// The state of Proportional Rate Reduction (RFC 9937 5).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProportionalRate {
    /// Bytes delivered since the recovery began.
    pub delivered: u32,
    /// Bytes sent since the recovery began.
    pub sent: u32,
    /// Bytes in flight when the recovery began (RecoverFS).
    pub flight: u32,
}

impl ProportionalRate {
    /// Returns the congestion window after `delivered` more bytes (RFC 9937 6). `safe` is the RFC's SafeACK.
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
            // Send as much as was delivered, plus one segment on a SafeACK.
            let bonus = if safe { u32::from(mss) } else { 0 };
            let bound =
                self.delivered.saturating_sub(self.sent).max(delivered).saturating_add(bonus);
            bound.min(ssthresh - pipe)
        };
        // The first retransmission is sent immediately (RFC 6675 5 step 4.3).
        let first = if self.sent == 0 { u32::from(mss) } else { 0 };
        pipe.saturating_add(allowance.max(first))
    }
}

/// The state of F-RTO (RFC 5682 2.1), which detects spurious timeouts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Frto {
    #[default]
    Off,
    /// Waiting for the ACK of the first retransmission.
    First,
    /// The first ACK advanced SND.UNA, so new data is sent instead of retransmissions.
    Second,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Recovery {
    pub phase: Phase,
    /// The number of consecutive duplicate ACKs. Used only without SACK.
    pub dup_acks: u8,
    pub frto: Frto,
    /// Retransmissions since the last reduction that no D-SACK has covered, or `TOO_MANY` or `NO_UNDO`.
    retransmits: u8,
    /// The sequence number whose acknowledgment ends the phase (RecoveryPoint in RFC 6675).
    pub point: SeqNumber,
    /// Our timestamp clock at the first retransmission since the last reduction (RetransmitTS in RFC 3522 3.2).
    retransmit_ts: u32,
    /// The PRR state. Valid only while the window is being reduced.
    pub rate: ProportionalRate,
}

/// The value of `retransmits` when there were too many retransmissions to count.
const TOO_MANY: u8 = 254;
/// The value of `retransmits` when the last reduction cannot be undone or has already been undone.
const NO_UNDO: u8 = 255;

impl Recovery {
    /// Creates the initial state for a connection whose initial sequence number is `iss`.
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

    /// Returns whether no data is known to be lost.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Reduced)
    }

    /// Returns whether the window is being reduced in proportion to delivered data.
    #[inline]
    pub(crate) fn is_reducing(&self) -> bool {
        matches!(self.phase, Phase::Recovery | Phase::Reduced)
    }

    /// Counts `seq_len` sequence numbers as sent for PRR.
    #[inline]
    pub(crate) fn sent(&mut self, seq_len: u16) {
        if self.is_reducing() {
            self.rate.sent = self.rate.sent.saturating_add(seq_len.into());
        }
    }

    /// Starts collecting evidence that the reduction was spurious.
    fn enable_undo(&mut self) {
        self.retransmits = 0;
    }

    /// Records a retransmission. `clock` is the current value of our timestamp clock.
    pub(crate) fn on_retransmit(&mut self, clock: u32) {
        if self.retransmits == NO_UNDO || !matches!(self.phase, Phase::Recovery | Phase::Loss) {
            return;
        }
        if self.retransmits == 0 {
            self.retransmit_ts = clock;
        }
        self.retransmits = (self.retransmits + 1).min(TOO_MANY);
    }

    /// Returns whether `echo` predates the first retransmission, which means that the ACK is for the original
    /// transmission (Eifel detection, RFC 3522 3.2).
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

/// Reduces the window in response to congestion and enters `phase`, which is [`Phase::Recovery`] or [`Phase::Reduced`].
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

/// Reduces the window for a loss that has already been repaired. `flight` is FlightSize before the ACK.
pub(crate) fn reduce_immediately(tcb: &mut Tcb, flight: u32) {
    tcb.congestion.lost(flight, tcb.mss);
    tcb.congestion.recovered(tcb.mss);
    tcb.recovery.retransmits = NO_UNDO;
    request_cwr(tcb);
}

/// Requests CWR on the next new data, as required after any reduction (RFC 3168 6.1.2).
fn request_cwr(tcb: &mut Tcb) {
    if tcb.has(TcbFlags::ECN) && tcb.state.is_synchronized() {
        tcb.set(TcbFlags::ECN_REDUCED);
    }
}

/// Handles a retransmission timeout (RFC 5681 3.1).
pub(crate) fn on_timeout(tcb: &mut Tcb) {
    let repeated = tcb.rtt.backoff() > 0 || tcb.recovery.phase == Phase::Loss;
    // Do not reduce the window twice for the same flight of data.
    let reduced = repeated || tcb.recovery.is_reducing();
    tcb.congestion.timed_out(tcb.flight(), tcb.mss, !reduced);
    if !reduced {
        tcb.recovery.enable_undo();
        request_cwr(tcb);
    }
    // RFC 5682 2.1: a repeated timeout is assumed to be genuine.
    let use_frto = !repeated && tcb.state.is_synchronized();
    tcb.recovery.frto = if use_frto { Frto::First } else { Frto::Off };
    tcb.recovery.phase = Phase::Loss;
    tcb.recovery.point = tcb.snd_nxt;
    tcb.recovery.dup_acks = 0;
}

/// Undoes a spurious recovery by restoring the window and canceling pending retransmissions (RFC 4015 3, RFC 9438 4.9).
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
        recovery.dup_acks = input.u8("duplicate ACK count")?;
        recovery.frto = match input.u8("F-RTO state")? {
            0 => Frto::Off,
            1 => Frto::First,
            2 => Frto::Second,
            other => return Err(input.invalid("F-RTO state", other.into())),
        };
        recovery.retransmits = input.u8("recovery retransmission count")?;
        recovery.retransmit_ts = input.u32("first retransmission timestamp")?;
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

    /// A shortened version of the example in RFC 9937: while pipe exceeds ssthresh, half as much is sent as delivered.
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
