//! How a connection that terminates in the shard has ended.

use super::Connections;
use crate::connection_log::{ConnectionRecord, Ending, PathQuality, Stage};
use crate::service::relay::EndReason;
use crate::settings::Settings;
use crate::tcp::State;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::user_timeout_at;
use crate::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Both endpoints closed the connection.
    Closed,
    /// The peer responded to our SYN with a RST.
    Refused,
    Reset,
    /// The peer stopped responding, or never responded.
    TimedOut,
    /// We sent a RST, because the application aborted the connection or a configured limit was reached.
    Aborted,
}

impl Connections<'_> {
    /// Logs the end of a built-in service's connection.
    #[inline]
    pub fn log_end(&mut self, id: u32) {
        if let Some(record) = self.ending(id).and_then(|ending| self.describe_end(id, ending)) {
            self.log.push(record);
        }
    }

    /// Returns how a connection has ended, if it is a client that has completed its handshake.
    #[inline]
    pub fn ending(&self, id: u32) -> Option<Ending> {
        let is_client = |tcb: &&Tcb| tcb.has(TcbFlags::COUNTED) && tcb.has(TcbFlags::ACCEPTED);
        let tcb = self.slots.tcb(id).filter(is_client)?;
        Some(Ending {
            reason: close_reason(tcb, self.now, self.config),
            has_request: tcb.bytes_in > 0,
            has_response: tcb.bytes_out > 0,
            lasted_us: self.now.since_us(tcb.opened_at),
            has_tls_failure: self.shared.tls.get(id).is_some_and(|tls| tls.failure.is_some()),
            was_waiting: false,
        })
    }

    /// Returns the entry for the end of a connection, or `None` if that is not logged.
    #[inline(always)]
    pub fn describe_end(&self, id: u32, ending: Ending) -> Option<ConnectionRecord> {
        let tcb = self.slots.tcb(id)?;
        let clients = &self.config.services[usize::from(tcb.service)].clients;
        if !ending.is_logged(clients) {
            return None;
        }
        Some(ConnectionRecord {
            reason: ending.reason,
            is_idle: tcb.has(TcbFlags::IDLE) && ending.reason == EndReason::Limit,
            is_requested: ending.is_requested(clients),
            ..self.describe(id, Stage::Ended)?
        })
    }

    /// Returns an entry with the facts of a client's own connection.
    #[inline(never)]
    pub fn describe(&self, id: u32, stage: Stage) -> Option<ConnectionRecord> {
        let tcb = self.slots.tcb(id)?;
        let session = self.shared.tls.get(id);
        Some(ConnectionRecord {
            bytes_in: tcb.bytes_in,
            bytes_out: tcb.bytes_out,
            lasted_us: self.log.pauses.real_us(tcb.opened_at, self.now),
            client_path: Some(PathQuality::of(tcb)).filter(|path| path.rtt_us > 0),
            tls_failure: session.and_then(|session| session.failure),
            tls_version: session.and_then(|session| Some(session.details.as_ref()?.version)),
            ..ConnectionRecord::new(stage, tcb.flow, self.files.current_version(tcb.service))
        })
    }
}

/// Returns how the connection ended, or `None` if it is still open.
pub(crate) fn end(tcb: &Tcb, now: Instant, config: &Settings) -> Option<End> {
    match tcb.state {
        State::TimeWait => return Some(End::Closed),
        State::Closed => {}
        _ => return None,
    }
    let opened = tcb.has(TcbFlags::ACCEPTED);
    let fin_received = tcb.has(TcbFlags::FIN_RECEIVED);
    let fin_wait_2_expired = tcb.active_at.plus_us(config.tcp.fin_wait_2_us) <= now;
    Some(match () {
        () if fin_received && tcb.fin_acknowledged() => End::Closed,
        () if tcb.has(TcbFlags::RESET) && timed_out(tcb, now, config) => End::TimedOut,
        () if tcb.has(TcbFlags::RESET) => End::Aborted,
        () if !opened && handshake_timed_out(tcb, now, config) => End::TimedOut,
        () if !opened => End::Refused,
        // FIN-WAIT-2 has a separate timeout.
        () if !fin_received && tcb.fin_acknowledged() && fin_wait_2_expired => End::TimedOut,
        () => End::Reset,
    })
}

/// Returns the reason that the connection log gives for the end of a client's TCP connection.
pub(crate) fn close_reason(tcb: &Tcb, now: Instant, config: &Settings) -> EndReason {
    // Few clients wait for the backend's `close_notify` (RFC 8446 6.1), so their kernels respond to it with a RST.
    let has_closed =
        tcb.has(TcbFlags::INPUT_ENDED) || tcb.has(TcbFlags::TLS) && tcb.has(TcbFlags::CLOSING);
    match end(tcb, now, config) {
        _ if tcb.has(TcbFlags::DISCONNECTED) => EndReason::Disconnected,
        _ if tcb.has(TcbFlags::IDLE) => EndReason::Limit,
        Some(End::Reset) if has_closed && tcb.send.is_empty() => EndReason::Closed,
        // Once our own RST has been sent, only the timers show who has given up.
        Some(End::Reset) if timed_out(tcb, now, config) => EndReason::ClientSilent,
        Some(End::Reset | End::Refused) => EndReason::ClientReset,
        Some(End::TimedOut) => EndReason::ClientSilent,
        Some(End::Aborted) => EndReason::Limit,
        Some(End::Closed) | None => EndReason::Closed,
    }
}

/// Returns whether the retransmission limit, the keepalive probe limit or the user timeout has been reached.
fn timed_out(tcb: &Tcb, now: Instant, config: &Settings) -> bool {
    let keepalive = config.services[usize::from(tcb.service)].keepalive;
    let unanswered = tcb.unanswered;
    tcb.rtt.backoff() >= config.tcp.max_data_retries
        || user_timeout_at(tcb, config).is_some_and(|end| end <= now)
        || unanswered >= config.tcp.max_data_retries
        || keepalive.is_some_and(|keepalive| unanswered >= keepalive.probes)
}

fn handshake_timed_out(tcb: &Tcb, now: Instant, config: &Settings) -> bool {
    tcb.rtt.backoff() >= config.tcp.max_syn_retries
        || user_timeout_at(tcb, config).is_some_and(|end| end <= now)
}
