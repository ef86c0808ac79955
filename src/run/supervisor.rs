//! Notifies a supervisor such as systemd of this node's readiness, its status and the liveness of its poll loops.
//!
//! A rolling restart moves on to the next node as soon as this one is ready. A node is therefore ready only when it
//! holds the state or serves alone, so that the next node can stop safely. A node that cannot reach either state also
//! reports ready, with the reason in its status line, because killing it would not help. Until then, the node keeps
//! extending the startup timeout.

use std::{
    env,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError},
    },
    thread,
    time::{Duration, Instant},
};

use admin::{AdminSource, Status};
use anyhow::Context;
use controlplane::{MemberStatus, NodeState};
use sd_notify::NotifyState;
use tracing::warn;

const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Status polling interval once the node is ready, unless the watchdog requires a shorter one.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The additional startup time requested by each timeout extension.
const EXTENSION: Duration = Duration::from_secs(60);
/// How long a node may wait for a state transfer, in addition to the lone start delay, before it reports ready. The
/// primary's first transfer attempts are at most this far apart.
const STARTUP_GRACE: Duration = Duration::from_secs(20);
/// The time that a node which restarts itself has to load its files and rejoin.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);
/// A node that is drained for less than this may be about to restart itself with the primary's configuration.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Number of keepalive notifications sent per supervisor timeout.
const KEEPALIVES_PER_TIMEOUT: u32 = 4;

/// A handle that stops the notification thread when dropped. The thread is not joined, because it may be blocked on a
/// busy supervisor.
#[derive(Debug)]
pub struct Notifier {
    _stop: Sender<()>,
}

pub fn ready() {
    notify(&[NotifyState::Ready]);
}

/// Extends the watchdog's timeout until the next incarnation of this process is ready.
pub fn expect_restart() {
    if sd_notify::watchdog_enabled().is_some() {
        notify(&[
            NotifyState::WatchdogUsec(RESTART_TIMEOUT.as_micros() as u32),
            NotifyState::Watchdog,
        ]);
    }
}

/// Starts reporting the node's status to the supervisor, if there is one. `lone_start` is the delay after which the
/// node serves without a peer.
pub fn watch<S: AdminSource>(
    source: &Arc<S>,
    lone_start: Duration,
    has_restarted: bool,
) -> anyhow::Result<Option<Notifier>> {
    if env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(None);
    }
    let watchdog = sd_notify::watchdog_enabled();
    let notify = move |states: &[NotifyState<'_>]| {
        notify(states);
        if let (Some(timeout), [NotifyState::Ready], true) = (watchdog, states, has_restarted) {
            notify(&[NotifyState::WatchdogUsec(
                timeout.as_micros().try_into().unwrap_or(u32::MAX),
            )]);
        }
    };
    let keepalive = watchdog.map(|timeout| timeout / KEEPALIVES_PER_TIMEOUT);
    let source = Arc::clone(source);
    let (stop, stopped) = mpsc::channel();
    let report = move || {
        let mut start = Startup::new(Instant::now(), lone_start + STARTUP_GRACE);
        let poll = || source.status().ok().map(least_settled);
        report(&mut start, keepalive, &stopped, poll, notify);
    };
    let thread = thread::Builder::new().name("supervisor".into()).spawn(report);
    thread.context("cannot start the supervisor notification thread")?;
    Ok(Some(Notifier { _stop: stop }))
}

/// Sends notifications until the thread is stopped.
fn report(
    start: &mut Startup,
    keepalive: Option<Duration>,
    stopped: &Receiver<()>,
    poll: impl Fn() -> Option<MemberStatus>,
    notify: impl Fn(&[NotifyState<'_>]),
) {
    let (mut reported, mut extended) = (String::new(), None);
    loop {
        let (now, member) = (Instant::now(), poll());
        if stopped.try_recv() == Err(TryRecvError::Disconnected) {
            return;
        }
        let line =
            member.as_ref().map_or_else(|| "poll loops are not responding".into(), status_line);
        if line != reported {
            notify(&[NotifyState::Status(&line)]);
            reported = line;
        }
        if start.is_complete {
            // Withhold the keepalive if the poll loops have stalled, so that the supervisor kills the node.
            if keepalive.is_some() && member.is_some() {
                notify(&[NotifyState::Watchdog]);
            }
        } else if start.update(now, member.as_ref()) {
            notify(&[NotifyState::Ready]);
        } else if extended.is_none_or(|at| now - at > EXTENSION / KEEPALIVES_PER_TIMEOUT) {
            notify(&[NotifyState::ExtendTimeoutUsec(EXTENSION.as_micros() as u32)]);
            extended = Some(now);
        }
        let pause = if start.is_complete {
            keepalive.map_or(POLL_INTERVAL, |keepalive| keepalive.min(POLL_INTERVAL))
        } else {
            STARTUP_POLL_INTERVAL
        };
        if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

/// Tracks a node's startup as reported to the supervisor.
#[derive(Debug)]
struct Startup {
    is_complete: bool,
    /// When startup began, or when the node was last seen receiving a state transfer.
    since: Instant,
    timeout: Duration,
    drained_since: Option<Instant>,
}

impl Startup {
    fn new(now: Instant, timeout: Duration) -> Self {
        Self { is_complete: false, since: now, timeout, drained_since: None }
    }

    /// Returns whether startup is complete. `member` is `None` if the poll loops are not responding.
    fn update(&mut self, now: Instant, member: Option<&MemberStatus>) -> bool {
        if member.is_some_and(|member| member.state == NodeState::Joining) {
            self.since = now;
        }
        let is_drained = member.is_some_and(|member| member.drained);
        self.drained_since = is_drained.then(|| self.drained_since.unwrap_or(now));
        let may_restart = self.drained_since.is_some_and(|since| now - since < RESTART_DELAY);
        self.is_complete =
            member.is_some_and(is_settled) && !may_restart || now - self.since > self.timeout;
        self.is_complete
    }
}

/// Returns the status of the group that is furthest from ready, since a node is ready only when all groups are.
fn least_settled(status: Status) -> MemberStatus {
    let unsettled = status.members().filter(|member| !is_settled(member));
    let least = unsettled.min_by_key(|member| member.state != NodeState::Joining).cloned();
    least.unwrap_or(status.member)
}

/// Returns whether the node has settled: it holds the state, or is excluded until an operator intervenes.
fn is_settled(member: &MemberStatus) -> bool {
    matches!(member.state, NodeState::Primary | NodeState::Backup)
        || member.drained
        || member.standby
        || member.refused
}

fn status_line(member: &MemberStatus) -> String {
    let state = format!("{:?}", member.state).to_lowercase();
    match (&member.reason, member.state) {
        _ if member.pair_in_sync => format!("{state}, in sync"),
        (Some(reason), _) => format!("{state}: {}", reason.replace('\n', " ")),
        (None, NodeState::Primary) => format!("{state}, no backup"),
        (None, _) => state,
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "cannot notify the supervisor");
    }
}

#[cfg(test)]
pub mod tests {
    use std::{
        cell::{Cell, RefCell},
        collections::VecDeque,
    };

    use controlplane::status::MemberCounters;
    use serde_json::json;

    use super::*;

    /// Returns the status of a node in the given state.
    pub fn member(state: &str, reason: Option<&str>) -> MemberStatus {
        let status = json!({
            "node": "a", "incarnation": "1", "since_us": 0, "silent": false, "epoch": 1, "in_sync": [],
            "pair_in_sync": state == "backup", "peers": [], "drained": false, "refusals": [],
            "gate": null, "primary": null, "takeover": null, "switchover": null,
            "standing": state, "reason": reason, "counters": MemberCounters::default(),
        });
        serde_json::from_value(status).unwrap()
    }

    /// Returns the startup time in seconds for a node that reports one of these statuses per second, and then repeats
    /// the last one.
    fn seconds_to_start(statuses: &[MemberStatus]) -> usize {
        let began = Instant::now();
        let mut start = Startup::new(began, Duration::from_secs(30));
        let at = |second: usize| began + Duration::from_secs(second as u64);
        let is_complete =
            |second: &usize| start.update(at(*second), statuses.get(*second).or(statuses.last()));
        (0..1_000).find(is_complete).expect("startup should always complete")
    }

    #[test]
    fn node_is_ready_as_primary_or_backup() {
        let [starting, joining, spare] =
            ["starting", "joining", "spare"].map(|state| member(state, None));
        for settled in ["primary", "backup"] {
            let settled = member(settled, None);
            assert_eq!(seconds_to_start(std::slice::from_ref(&settled)), 0);
            assert_eq!(
                seconds_to_start(&[starting.clone(), spare.clone(), joining.clone(), settled]),
                3
            );
        }
        // A state transfer may take arbitrarily long.
        let mut long = vec![joining; 200];
        long.push(member("backup", None));
        assert_eq!(seconds_to_start(&long), 200);
    }

    #[test]
    fn node_that_needs_an_operator_also_reports_ready() {
        let refused = MemberStatus { refused: true, ..member("spare", None) };
        assert_eq!(seconds_to_start(&[refused]), 0);
        assert_eq!(seconds_to_start(&[MemberStatus { drained: true, ..member("spare", None) }]), 1);
        assert_eq!(seconds_to_start(&[member("starting", Some("waits for a run"))]), 31);
        assert_eq!(seconds_to_start(&[member("joining", None), member("spare", None)]), 31);
        let mut start = Startup::new(Instant::now(), Duration::ZERO);
        let later = Instant::now() + Duration::from_secs(1);
        assert!(
            start.update(later, None),
            "startup must complete so that the watchdog can kill an unresponsive node"
        );
    }

    /// Returns the notifications sent for this sequence of statuses.
    fn reported(statuses: Vec<Option<MemberStatus>>) -> Vec<String> {
        let (stop, stopped) = mpsc::channel();
        let (stop, reported) = (Cell::new(Some(stop)), RefCell::new(Vec::new()));
        let statuses = RefCell::new(VecDeque::from(statuses));
        let poll = || {
            let mut statuses = statuses.borrow_mut();
            let member =
                statuses.pop_front().expect("the thread must not poll after it is stopped");
            if statuses.is_empty() {
                drop(stop.take());
            }
            member
        };
        let notify = |states: &[NotifyState<'_>]| {
            reported.borrow_mut().extend(states.iter().map(ToString::to_string));
        };
        let mut start = Startup::new(Instant::now(), Duration::from_secs(60));
        report(&mut start, Some(Duration::ZERO), &stopped, poll, notify);
        reported.into_inner()
    }

    #[test]
    fn keepalives_stop_when_poll_loops_stall() {
        let backup = Some(member("backup", None));
        let starting = Some(member("starting", Some("listens for its peer")));
        assert_eq!(
            reported(vec![starting.clone(), starting, backup.clone(), backup, None, None]),
            [
                "STATUS=starting: listens for its peer",
                "EXTEND_TIMEOUT_USEC=60000000",
                "STATUS=backup, in sync",
                "READY=1",
                "WATCHDOG=1",
                "STATUS=poll loops are not responding",
            ]
        );
    }
}
