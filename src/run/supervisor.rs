//! Notifies a supervisor such as systemd: when this node has started, its status, and that its
//! poll loops still run.
//!
//! A rolling restart goes on with the next node as soon as one has started. So a node
//! has started when it holds the state, or serves alone: then the next one may end. A node that cannot
//! get there has started, too, and its status line says why: ending it would fix nothing. Until then
//! it asks for more time.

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
use controlplane::{MemberStatus, NodeState, events::SpareReason};
use sd_notify::NotifyState;
use tracing::warn;

/// Between two looks at a node that has not started.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Between two looks at one that has, unless signs of life are due earlier.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a start may last from each sign of this node on.
const EXTENSION: Duration = Duration::from_secs(60);
/// What a node may take to start, beside the time after which it serves alone, without being given the
/// state. The primary's first tries to give it are not further apart.
const STARTUP_GRACE: Duration = Duration::from_secs(20);
/// Signs of life in the time after which the supervisor would end the process.
const KEEPALIVES_PER_TIMEOUT: u32 = 4;

/// The thread that notifies the supervisor; it ends on drop. Nobody waits for that, since a supervisor
/// that is busy does not listen.
#[derive(Debug)]
pub struct Notifier {
    _stop: Sender<()>,
}

/// Tells the supervisor that the process has started.
pub fn ready() {
    notify(&[NotifyState::Ready]);
}

/// Reports the node's status to the supervisor, if any. `lone_start` is the time after which it serves
/// alone.
///
/// # Errors
/// The thread cannot be spawned.
pub fn watch<S: AdminSource>(
    source: &Arc<S>,
    lone_start: Duration,
) -> anyhow::Result<Option<Notifier>> {
    if env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(None);
    }
    let keepalive = sd_notify::watchdog_enabled().map(|timeout| timeout / KEEPALIVES_PER_TIMEOUT);
    let source = Arc::clone(source);
    let (stop, stopped) = mpsc::channel();
    let report = move || {
        let mut start = Startup::new(Instant::now(), lone_start + STARTUP_GRACE);
        let poll = || source.status().ok().map(least_settled);
        report(&mut start, keepalive, &stopped, poll, notify);
    };
    let thread = thread::Builder::new().name("supervisor".into()).spawn(report);
    thread.context("cannot start the thread that tells the supervisor")?;
    Ok(Some(Notifier { _stop: stop }))
}

/// Tells until it is stopped.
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
            member.as_ref().map_or_else(|| "its poll loops do not answer".into(), status_line);
        if line != reported {
            notify(&[NotifyState::Status(&line)]);
            reported = line;
        }
        if start.is_complete {
            // The supervisor ends a node whose poll loops stand still.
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

/// The start of a node, as the supervisor sees it.
#[derive(Debug)]
struct Startup {
    is_complete: bool,
    /// When it began, or the node was given the state last.
    since: Instant,
    timeout: Duration,
}

impl Startup {
    fn new(now: Instant, timeout: Duration) -> Self {
        Self { is_complete: false, since: now, timeout }
    }

    /// Whether the start is over, given the node's status; `None`: its poll loops do not answer.
    fn update(&mut self, now: Instant, member: Option<&MemberStatus>) -> bool {
        if member.is_some_and(|member| member.state == NodeState::Joining) {
            self.since = now;
        }
        self.is_complete = member.is_some_and(is_settled) || now - self.since > self.timeout;
        self.is_complete
    }
}

/// A node has started when all its groups have.
fn least_settled(status: Status) -> MemberStatus {
    let unsettled = status.members().filter(|member| !is_settled(member));
    let least = unsettled.min_by_key(|member| member.state != NodeState::Joining).cloned();
    least.unwrap_or(status.member)
}

/// Whether the node has settled: it has the state, or is kept out until somebody does something.
fn is_settled(member: &MemberStatus) -> bool {
    let refused = member.reason.as_deref() == Some(SpareReason::Refused.description());
    matches!(member.state, NodeState::Primary | NodeState::Backup)
        || member.drained
        || member.standby
        || member.state == NodeState::Spare && refused
}

fn status_line(member: &MemberStatus) -> String {
    let state = format!("{:?}", member.state).to_lowercase();
    match (&member.reason, member.state) {
        _ if member.pair_in_sync => format!("{state}, in sync"),
        (Some(reason), _) => format!("{state}: {}", reason.replace('\n', " ")),
        (None, NodeState::Primary) => format!("{state}, alone"),
        (None, _) => state,
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "the supervisor cannot be told how this process is");
    }
}

#[cfg(test)]
pub mod tests {
    use std::{
        cell::{Cell, RefCell},
        collections::VecDeque,
    };

    use serde_json::{Value, json};

    use super::*;

    /// A node in this state.
    pub fn member(state: &str, reason: Option<&str>) -> MemberStatus {
        let mut status = json!({
            "node": "a", "incarnation": "1", "since_us": 0, "silent": false, "epoch": 1, "in_sync": [],
            "pair_in_sync": state == "backup", "peers": [], "drained": false, "refusals": [],
            "gate": null, "primary": null, "takeover": null, "switchover": null,
        });
        status["standing"] = state.into();
        status["reason"] = reason.into();
        let counters = [
            "heartbeats_sent",
            "messages_received",
            "malformed",
            "other_version",
            "unknown_key",
            "unauthentic",
            "strangers",
            "replayed",
            "former_run",
            "own_reflected",
            "own_stalls",
            "longest_stall_us",
            "events_dropped",
        ];
        status["counters"] =
            counters.map(|name| (name.to_owned(), Value::from(0))).into_iter().collect();
        serde_json::from_value(status).unwrap()
    }

    /// How many seconds it takes until the start is over, for a node that looks like this from each second
    /// on, and like the last of them for ever.
    fn seconds_to_start(statuses: &[MemberStatus]) -> usize {
        let began = Instant::now();
        let mut start = Startup::new(began, Duration::from_secs(30));
        let at = |second: usize| began + Duration::from_secs(second as u64);
        let is_complete =
            |second: &usize| start.update(at(*second), statuses.get(*second).or(statuses.last()));
        (0..1_000).find(is_complete).expect("each start ends")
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
        // Whatever that takes.
        let mut long = vec![joining; 200];
        long.push(member("backup", None));
        assert_eq!(seconds_to_start(&long), 200);
    }

    #[test]
    fn node_that_needs_an_operator_also_reports_ready() {
        let refused = member("spare", Some(SpareReason::Refused.description()));
        assert_eq!(seconds_to_start(&[refused]), 0);
        assert_eq!(seconds_to_start(&[MemberStatus { drained: true, ..member("spare", None) }]), 0);
        assert_eq!(seconds_to_start(&[member("starting", Some("waits for a run"))]), 31);
        assert_eq!(seconds_to_start(&[member("joining", None), member("spare", None)]), 31);
        let mut start = Startup::new(Instant::now(), Duration::ZERO);
        let later = Instant::now() + Duration::from_secs(1);
        assert!(start.update(later, None), "the supervisor shall end a node that does not answer");
    }

    /// The notifications for this sequence of statuses.
    fn reported(statuses: Vec<Option<MemberStatus>>) -> Vec<String> {
        let (stop, stopped) = mpsc::channel();
        let (stop, reported) = (Cell::new(Some(stop)), RefCell::new(Vec::new()));
        let statuses = RefCell::new(VecDeque::from(statuses));
        let poll = || {
            let mut statuses = statuses.borrow_mut();
            let member = statuses.pop_front().expect("it was stopped");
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
                "STATUS=its poll loops do not answer",
            ]
        );
    }
}
