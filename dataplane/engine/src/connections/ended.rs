//! Connection end reasons, and the log of ended connections.

use arrayvec::ArrayString;

use crate::addr::{Endpoint, Flow};
use crate::relay::{Coverage, Protection, ReplayCause};
use crate::service::relay::EndReason;
use crate::settings::Settings;
use crate::tcp::State;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::user_timeout_at;
use crate::time::Instant;
use crate::tls::{TlsFailure, Version};

/// Maximum number of buffered entries. Further entries are dropped and counted.
const CAPACITY: usize = 1024;
/// Maximum length of the label of a removed backend. It is stored inline to avoid an allocation.
const MAX_LABEL_BYTES: usize = 128;

/// A connection log entry for a client connection that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionEnd {
    /// The local and remote endpoints. The remote endpoint is the client or a downstream proxy.
    pub flow: Flow,
    /// The original client from the PROXY header, if any.
    pub behind: Option<Endpoint>,
    pub service: u16,
    /// For a relay, the indices of the pool and of the last backend tried.
    pub backend: Option<(u16, u16)>,
    pub(crate) removed_label: Option<ArrayString<MAX_LABEL_BYTES>>,
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub lasted_us: u64,
    /// Time that the client waited for a backend, in milliseconds.
    pub waited_ms: u32,
    pub reason: EndReason,
    /// Whether the [limit](EndReason::Limit) that ended the connection is its idle timeout.
    pub is_idle: bool,
    /// The connection's replay state, if its pool had replay enabled.
    pub coverage: Option<Coverage>,
    /// The reason why the connection lost replay coverage or diverged.
    pub replay_cause: Option<ReplayCause>,
    /// The connection's final standby state, if its pool had `standby` enabled.
    pub protection: Option<Protection>,
    /// The version of the connection's TLS session, if its handshake completed.
    pub tls_version: Option<Version>,
    pub tls_failure: Option<TlsFailure>,
}

impl ConnectionEnd {
    /// Returns the name of the reason in the connection log.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        if self.is_idle { "idle_timeout" } else { self.reason.name() }
    }

    /// Returns `POOL/BACKEND`, truncated to 128 bytes, if a reload has removed the backend. The indices
    /// in [`backend`](Self::backend) are then outside the configuration.
    #[must_use]
    pub fn removed_backend(&self) -> Option<&str> {
        self.removed_label.as_deref()
    }

    pub(crate) fn label_removed(&mut self, pool: &str, backend: &str) {
        let label = self.removed_label.insert(ArrayString::new());
        for character in [pool, "/", backend].into_iter().flat_map(str::chars) {
            if label.try_push(character).is_err() {
                break;
            }
        }
    }

    pub(crate) fn new(flow: Flow, service: u16) -> ConnectionEnd {
        ConnectionEnd {
            flow,
            service,
            behind: None,
            backend: None,
            removed_label: None,
            bytes_in: 0,
            bytes_out: 0,
            lasted_us: 0,
            waited_ms: 0,
            reason: EndReason::Unknown,
            is_idle: false,
            coverage: None,
            replay_cause: None,
            protection: None,
            tls_version: None,
            tls_failure: None,
        }
    }
}

/// A buffer of connection log entries that have not been collected yet.
#[derive(Debug, Default)]
pub(crate) struct EndLog {
    entries: Vec<ConnectionEnd>,
    dropped: u64,
}

impl EndLog {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Passes each buffered entry to `report`, and returns the number of entries that were dropped.
    #[inline]
    pub fn drain(&mut self, report: impl FnMut(ConnectionEnd)) -> u64 {
        self.entries.drain(..).for_each(report);
        std::mem::take(&mut self.dropped)
    }

    /// Adds an entry if `service` has connection logging enabled.
    pub fn record(&mut self, config: &Settings, service: u16, ended: ConnectionEnd) {
        let service = config.services.get(usize::from(service));
        let Some(clients) = service.map(|service| &service.clients).filter(|settings| settings.log)
        else {
            return;
        };
        // Failures are logged even if the connection carried no payload.
        let by_client = matches!(
            ended.reason,
            EndReason::Closed | EndReason::ClientClosed | EndReason::ClientReset
        );
        if clients.log_skips_empty && by_client && ended.bytes_in == 0 && ended.bytes_out == 0 {
            return;
        }
        if self.entries.len() >= CAPACITY {
            self.dropped += 1;
            return;
        }
        self.entries.push(ended);
    }
}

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
