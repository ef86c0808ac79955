//! Connection invariants that hold between steps. They are checked when a snapshot is restored, so that later
//! arithmetic can rely on them. Tests also check them after every step.

use crate::buffer::{Buffers, MAX_RANGES};
use crate::seq::SeqNumber;
use crate::settings::Settings;
use crate::snapshot::ensure;
use crate::tcp::scoreboard::Sent;
use crate::tcp::tcb::{MAX_PENDING_DUP_ACKS, TIMESTAMPS_LEN, Tcb, TcbFlags, largest_mss};
use crate::tcp::timers::NEVER;
use crate::tcp::{Shared, State, tls};

const MIN_MSS: u16 = 64;
/// A segment in flight may have been sent before the MTU was lowered.
const MAX_MTU: u16 = 9216;
/// The largest distance at which sequence numbers can still be compared.
const MAX_SEQ_DISTANCE: i32 = 1 << 30;

/// Checks a connection's invariants. The error names the first one that is violated.
pub(crate) fn connection(
    tcb: &Tcb,
    shared: &Shared,
    config: &Settings,
) -> Result<(), &'static str> {
    ensure((MIN_MSS..=tcb.path.limit).contains(&tcb.mss), "segment size")?;
    ensure(tcb.path.limit <= largest_payload(tcb, config), "maximum segment size")?;
    ensure((0..=MAX_SEQ_DISTANCE).contains(&tcb.snd_nxt.distance(tcb.snd_una)), "SND.NXT")?;
    ensure(
        !tcb.has(TcbFlags::AHEAD) || is_valid_ahead_state(tcb),
        "peer ACK of data sent by the previous primary",
    )?;
    check_handshake(tcb)?;
    check_close(tcb)?;
    ensure(u64::from(tcb.queue_sent()) <= tcb.queue_len(), "send queue length")?;
    ensure(!tcb.has(TcbFlags::FIN_SENT) || tcb.unsent() == 0, "data after the local FIN")?;
    tcb.sent.check(&shared.sent, tcb.snd_una, tcb.snd_nxt)?;
    ensure(tcb.sent.iter(&shared.sent).all(|sent| is_valid_entry(sent, tcb)), "sent segment")?;
    check_receive(tcb, &shared.buffers)
}

/// Checks the `AHEAD` state: the peer has acknowledged data beyond SND.NXT, and nothing is in flight.
fn is_valid_ahead_state(tcb: &Tcb) -> bool {
    let ahead = tcb.recovery.point.distance(tcb.snd_nxt);
    (1..=MAX_SEQ_DISTANCE).contains(&ahead)
        && tcb.snd_una == tcb.snd_nxt
        && !tcb.has(TcbFlags::FIN_SENT)
}

/// Returns the largest payload that fits in a packet after the headers.
fn largest_payload(tcb: &Tcb, config: &Settings) -> u16 {
    let timestamps = if tcb.has(TcbFlags::TIMESTAMPS) { TIMESTAMPS_LEN } else { 0 };
    largest_mss(&tcb.flow, config) - timestamps
}

/// Returns whether a scoreboard entry can be retransmitted: its size is valid and its SYN and FIN flags are correct.
fn is_valid_entry(sent: &Sent, tcb: &Tcb) -> bool {
    let syn = tcb.has(TcbFlags::SYN_UNACKED) && sent.seq == tcb.snd_una;
    let fin = tcb.has(TcbFlags::FIN_SENT) && sent.end() == tcb.snd_nxt;
    sent.has_syn() == syn && sent.has_fin() == fin && sent.payload_len() < MAX_MTU
}

fn check_handshake(tcb: &Tcb) -> Result<(), &'static str> {
    let opening = matches!(tcb.state, State::SynSent | State::SynReceived);
    if tcb.state != State::Closed && tcb.has(TcbFlags::SYN_UNACKED) != opening {
        return Err("local SYN state");
    }
    let sent = tcb.snd_nxt.distance(tcb.snd_una);
    if tcb.has(TcbFlags::SYN_UNACKED) && !(0..=1).contains(&sent) {
        return Err("local SYN sequence number");
    }
    Ok(())
}

fn check_close(tcb: &Tcb) -> Result<(), &'static str> {
    use State::{CloseWait, Closing, FinWait1, FinWait2, LastAck, TimeWait};
    if tcb.has(TcbFlags::FIN_SENT) && !tcb.has(TcbFlags::CLOSING) {
        return Err("local FIN without a close");
    }
    if tcb.state == State::Closed {
        return Ok(());
    }
    let ours = matches!(tcb.state, FinWait1 | FinWait2 | Closing | LastAck | TimeWait);
    if tcb.has(TcbFlags::FIN_SENT) != ours {
        return Err("local FIN state");
    }
    let theirs = matches!(tcb.state, CloseWait | Closing | LastAck | TimeWait);
    if tcb.has(TcbFlags::FIN_RECEIVED) != theirs {
        return Err("peer FIN state");
    }
    let is_held = tcb.fin_at == tcb.rcv_nxt && tls::has_backlog(tcb);
    if tcb.has(TcbFlags::FIN_AHEAD) && (theirs || !tcb.fin_at.gt(tcb.rcv_nxt) && !is_held) {
        return Err("peer FIN sequence number");
    }
    Ok(())
}

/// Checks the receive state around RCV.NXT. The peer's FIN may be one past the last byte of the window.
fn check_receive(tcb: &Tcb, buffers: &Buffers) -> Result<(), &'static str> {
    let offered = tcb.rcv_adv.distance(tcb.rcv_nxt);
    if tcb.state != State::SynSent && !(-1..=MAX_SEQ_DISTANCE).contains(&offered) {
        return Err("receive window");
    }
    if !(0..=MAX_SEQ_DISTANCE).contains(&tcb.rcv_nxt.distance(tcb.last_ack)) {
        return Err("Last.ACK.sent");
    }
    if tcb.pending_dup_acks > MAX_PENDING_DUP_ACKS {
        return Err("pending duplicate ACK count");
    }
    if tcb.assembler.ranges(buffers) > MAX_RANGES {
        return Err("reassembly range count");
    }
    let mut previous_end: SeqNumber = tcb.rcv_nxt;
    for (start, end) in tcb.assembler.bounds(buffers) {
        if !start.gt(previous_end) || !end.gt(start) || end.gt(tcb.rcv_adv) {
            return Err("reassembly range order");
        }
        previous_end = end;
    }
    Ok(())
}

/// Checks that a connection with pending work is in the run queue or has a timer armed.
pub(crate) fn pending_work(tcb: &Tcb) -> Result<(), &'static str> {
    if tcb.has(TcbFlags::QUEUED) || tcb.state == State::Closed {
        return Ok(());
    }
    if tcb.deadlines.armed > tcb.deadlines.earliest() {
        return Err("timer armed after its deadline");
    }
    let to_send = tcb.state.can_send() && (tcb.unsent() > 0 || tcb.fin_due());
    let in_flight = tcb.sent.count > 0;
    let will_wake = tcb.deadlines.retransmit != NEVER || tcb.has(TcbFlags::STARVED);
    if (to_send || in_flight) && !will_wake { Err("retransmission timer") } else { Ok(()) }
}
