//! How connections end, and the log of those that have.

use super::{Coverage, ReplayCause};
use crate::addr::{Endpoint, Flow};
use crate::config::Config;
use crate::service::relay::Why;
use crate::tcp::State;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::user_timeout_at;
use crate::time::Instant;

/// Most entries that wait to be fetched. Further ones are only counted.
const CAPACITY: usize = 1024;

/// A client's connection that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ended {
    /// Our end and the client's, or that of a proxy in front of us.
    pub flow: Flow,
    /// The client named in a PROXY header.
    pub behind: Option<Endpoint>,
    /// Index of the service.
    pub service: u16,
    /// Indices of a relay's pool and of the last server tried.
    pub server: Option<(u16, u16)>,
    /// Bytes from the client.
    pub bytes_in: u64,
    /// Bytes to the client.
    pub bytes_out: u64,
    /// Duration of the connection, in microseconds.
    pub lasted_us: u64,
    /// How long the client waited for its server, in milliseconds.
    pub waited_ms: u32,
    /// Why it ended.
    pub why: Why,
    /// What replay did for it, if its pool had that.
    pub coverage: Option<Coverage>,
}

/// An [`Ended`] with the details that later releases have added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndRecord {
    /// The connection.
    pub ended: Ended,
    /// Why it was uncovered or diverged.
    pub replay_cause: Option<ReplayCause>,
}

/// Entries that have not been fetched yet.
#[derive(Debug, Default)]
pub(super) struct EndLog {
    entries: Vec<EndRecord>,
    dropped: u64,
}

impl EndLog {
    /// Reports each entry, and returns how many more were dropped.
    #[inline]
    pub fn drain(&mut self, report: impl FnMut(EndRecord)) -> u64 {
        if self.entries.is_empty() {
            return 0;
        }
        self.entries.drain(..).for_each(report);
        std::mem::take(&mut self.dropped)
    }

    /// Adds an entry if `service` logs its connections.
    pub fn record(
        &mut self,
        config: &Config,
        service: u16,
        ended: Ended,
        replay_cause: Option<ReplayCause>,
    ) {
        let service = config.services.get(usize::from(service));
        let Some(clients) = service.map(|service| &service.clients).filter(|settings| settings.log)
        else {
            return;
        };
        // Failures are logged even without payload.
        let by_client = matches!(ended.why, Why::Closed | Why::ClientClosed | Why::ClientReset);
        if clients.log_skips_empty && by_client && ended.bytes_in == 0 && ended.bytes_out == 0 {
            return;
        }
        if self.entries.len() >= CAPACITY {
            self.dropped += 1;
            return;
        }
        self.entries.push(EndRecord { ended, replay_cause });
    }
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Both sides have closed.
    Closed,
    /// The peer answered our SYN with a RST.
    Refused,
    /// The peer sent a RST.
    Reset,
    /// The peer does not answer any more, or never did.
    TimedOut,
    /// We sent a RST: the program's own abort, or a limit of the configuration.
    Aborted,
}

/// How the connection has ended, if it has.
pub(super) fn end(tcb: &Tcb, now: Instant, config: &Config) -> Option<End> {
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
        // FIN-WAIT-2 has its own limit.
        () if !fin_received && tcb.fin_acknowledged() && fin_wait_2_expired => End::TimedOut,
        () => End::Reset,
    })
}

/// Whether retries, keepalives or the user timeout have run out.
fn timed_out(tcb: &Tcb, now: Instant, config: &Config) -> bool {
    let keepalive = config.services[usize::from(tcb.service)].keepalive;
    let unanswered = tcb.unanswered;
    tcb.rtt.backoff() >= config.tcp.max_data_retries
        || user_timeout_at(tcb, config).is_some_and(|end| end <= now)
        || unanswered >= config.tcp.max_data_retries
        || keepalive.is_some_and(|keepalive| unanswered >= keepalive.probes)
}

fn handshake_timed_out(tcb: &Tcb, now: Instant, config: &Config) -> bool {
    tcb.rtt.backoff() >= config.tcp.max_syn_retries
        || user_timeout_at(tcb, config).is_some_and(|end| end <= now)
}
