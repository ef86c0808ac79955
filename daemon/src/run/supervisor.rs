//! Notifies a supervisor such as systemd of this node's readiness, its status and the liveness of its poll loops.
//!
//! A rolling restart moves on to the next node as soon as this one is ready. A node is therefore ready only when it
//! holds the state or serves alone, so that the next node can stop safely. Until then, it keeps extending the startup
//! timeout. If it cannot reach either state, it exits, which fails the supervisor's command and makes it try again.

use std::{
    env,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError},
    },
    thread,
    time::{Duration, Instant},
};

use admin::{AdminSource, Status};
use anyhow::Context;
use controlplane::{MemberStatus, NodeState, RoleCommand};
use sd_notify::NotifyState;
use tracing::warn;

use super::process::Interrupter;

const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Status polling interval once the node is ready, unless the watchdog requires a shorter one.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The additional time to start or stop that is requested by each timeout extension.
const EXTENSION: Duration = Duration::from_secs(60);
/// How long a node may wait for a state transfer, in addition to the lone start delay, before it gives up. The
/// primary's first transfer attempts are at most this far apart.
const STARTUP_GRACE: Duration = Duration::from_secs(20);
/// The time that a node which restarts itself has to load its files and rejoin.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a node that its peers have refused waits for them to be restarted too.
const REFUSAL_GRACE: Duration = Duration::from_secs(10);
const LEAVE_POLLS: u32 = 20;
/// Number of keepalive notifications sent per supervisor timeout.
const KEEPALIVES_PER_TIMEOUT: u32 = 4;

static HAS_REPORTED_READY: AtomicBool = AtomicBool::new(false);

/// A handle that stops the notification thread when dropped. The thread is not joined, because it may be blocked on a
/// busy supervisor.
#[derive(Debug)]
pub struct Notifier {
    _stop: Sender<()>,
    failure: Arc<OnceLock<String>>,
}

impl Notifier {
    /// Returns why the node must exit, if it cannot join.
    pub fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }
}

pub fn is_present() -> bool {
    env::var_os("NOTIFY_SOCKET").is_some()
}

pub fn has_reported_ready() -> bool {
    HAS_REPORTED_READY.load(Ordering::Relaxed)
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

/// Starts reporting the node's status to the supervisor, if there is one. Interrupts `main` if the node cannot join.
pub fn watch<S: AdminSource>(
    source: &Arc<S>,
    mut startup: Startup,
    main: Interrupter,
) -> anyhow::Result<Option<Notifier>> {
    if !is_present() {
        return Ok(None);
    }

    HAS_REPORTED_READY.store(startup.was_ready, Ordering::Relaxed);
    let watchdog = sd_notify::watchdog_enabled();
    let keepalive = watchdog.map(|timeout| timeout / KEEPALIVES_PER_TIMEOUT);
    let notify = move |states: &[NotifyState<'_>]| {
        notify(states);
        if let [NotifyState::Ready] = states {
            record_ready(watchdog);
        }
    };

    let source = Arc::clone(source);
    let failure = Arc::new(OnceLock::new());
    let (stop, stopped) = mpsc::channel();
    let notifier = Notifier { _stop: stop, failure: Arc::clone(&failure) };
    let work = move || {
        let poll = || source.status().ok();
        let try_leave = || leave(&*source);
        if let Some(reason) = report(&mut startup, keepalive, &stopped, poll, notify, try_leave) {
            failure.get_or_init(|| reason);
            main.interrupt();
        }
    };

    let thread = thread::Builder::new().name("supervisor".into()).spawn(work);
    thread.context("cannot start the supervisor notification thread")?;
    Ok(Some(notifier))
}

/// Records that the node is ready, and restores the watchdog's timeout if a restart extended it.
fn record_ready(watchdog: Option<Duration>) {
    HAS_REPORTED_READY.store(true, Ordering::Relaxed);

    if let Some(timeout) = watchdog
        && env::args_os().any(|argument| argument == super::restart::FLAG)
    {
        let timeout_us = timeout.as_micros().try_into().unwrap_or(u32::MAX);
        notify(&[NotifyState::WatchdogUsec(timeout_us)]);
    }
}

/// Returns whether the node holds no state and will not accept any, so that it can stop.
fn leave(source: &impl AdminSource) -> bool {
    let _refused = source.role_command(RoleCommand::Drain);
    let has_left = (0..LEAVE_POLLS).any(|_| {
        thread::sleep(STARTUP_POLL_INTERVAL);
        source
            .status()
            .is_ok_and(|status| status.members().all(|member| member.state.holds_nothing()))
    });
    if !has_left {
        let _refused = source.role_command(RoleCommand::Undrain);
    }
    has_left
}

/// Sends notifications until the thread is stopped. If the node cannot join, returns the reason once `leave` succeeds.
fn report(
    startup: &mut Startup,
    keepalive: Option<Duration>,
    stopped: &Receiver<()>,
    poll: impl Fn() -> Option<Status>,
    notify: impl Fn(&[NotifyState<'_>]),
    leave: impl Fn() -> bool,
) -> Option<String> {
    let mut reported_line = String::new();
    let mut extended_at = None;
    let mut is_ready = false;

    loop {
        let now = Instant::now();
        let status = poll();
        // A node that stopped during the poll must not be reported as unresponsive.
        if stopped.try_recv() == Err(TryRecvError::Disconnected) {
            return None;
        }

        let member = status.as_ref().map(least_settled);
        let line = member.map_or_else(|| "poll loops are not responding".into(), status_line);
        if line != reported_line {
            notify(&[NotifyState::Status(&line)]);
            reported_line = line;
        }

        if is_ready {
            // The supervisor may be stopping the node. This also extends the watchdog, so it precedes the keepalive.
            if status.as_ref().is_some_and(Status::is_transferring) {
                notify(&[NotifyState::ExtendTimeoutUsec(EXTENSION.as_micros() as u32)]);
            }
            // Withhold the keepalive if the poll loops have stalled, so that the supervisor kills the node.
            if keepalive.is_some() && status.is_some() {
                notify(&[NotifyState::Watchdog]);
            }
        } else {
            let is_extension_due =
                extended_at.is_none_or(|at| now - at > EXTENSION / KEEPALIVES_PER_TIMEOUT);
            match startup.update(now, status.as_ref()) {
                Some(Outcome::Ready) => {
                    is_ready = true;
                    notify(&[NotifyState::Ready]);
                }
                Some(Outcome::Failed) if leave() => return Some(reported_line),
                _ if is_extension_due => {
                    notify(&[NotifyState::ExtendTimeoutUsec(EXTENSION.as_micros() as u32)]);
                    extended_at = Some(now);
                }
                _ => {}
            }
        }

        let pause = match is_ready {
            true => keepalive.map_or(POLL_INTERVAL, |keepalive| keepalive.min(POLL_INTERVAL)),
            false => STARTUP_POLL_INTERVAL,
        };
        if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return None;
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Ready,
    Failed,
}

/// Tracks a node's startup as reported to the supervisor.
#[derive(Debug)]
pub struct Startup {
    /// When startup began, or when it last made progress.
    since: Instant,
    /// When the node was last seen without a peer that it is refused by.
    accepted: Instant,
    timeout: Duration,
    /// The node has restarted itself after it was ready, so no command is waiting for it.
    was_ready: bool,
    is_first_start: bool,
    has_awaited_holder: bool,
}

impl Startup {
    /// `lone_start` is the delay after which the node serves without a peer.
    pub fn new(now: Instant, lone_start: Duration, was_ready: bool, is_first_start: bool) -> Self {
        Self {
            since: now,
            accepted: now,
            timeout: lone_start + STARTUP_GRACE,
            was_ready,
            is_first_start,
            has_awaited_holder: false,
        }
    }

    /// Returns the outcome once it is known. `status` is `None` if the poll loops are not responding.
    fn update(&mut self, now: Instant, status: Option<&Status>) -> Option<Outcome> {
        let Some(status) = status else {
            // Only the watchdog can end a node that is stuck.
            return (now - self.since > self.timeout).then_some(Outcome::Ready);
        };
        let member = least_settled(status);
        let has_peer = |state| {
            member
                .peers
                .iter()
                .any(|peer| peer.is_reachable() && peer.state.as_deref() == Some(state))
        };
        if member.state == NodeState::Joining
            || member.restarting && !member.refused
            || has_peer("joining")
        {
            self.since = now;
        }
        if !(member.refused && has_peer("primary")) {
            self.accepted = now;
        }
        if is_settled(member) {
            return Some(Outcome::Ready);
        }
        // The holder timeout restarts whenever the holder shows a sign of life, so it extends the start only once.
        if let Some(left_us) = member.holder_timeout_in_us.filter(|_| !self.has_awaited_holder) {
            (self.timeout, self.has_awaited_holder) =
                (self.timeout + Duration::from_micros(left_us), true);
        }
        if now - self.since <= self.timeout && now - self.accepted <= REFUSAL_GRACE {
            return None;
        }
        // The first node of a new cluster waits until the other voters have been set up.
        let is_founder = self.is_first_start
            && status.register.as_ref().is_some_and(|register| register.lost_majority().is_none())
            && member.epoch == 0
            && !has_peer("primary");
        let serves = status.members().any(|member| member.state == NodeState::Primary);
        Some(if self.was_ready || is_founder || serves { Outcome::Ready } else { Outcome::Failed })
    }
}

/// Returns the status of the group that is furthest from ready, since a node is ready only when all groups are.
fn least_settled(status: &Status) -> &MemberStatus {
    let unsettled = status.members().filter(|member| !is_settled(member));
    unsettled.min_by_key(|member| member.state != NodeState::Joining).unwrap_or(&status.member)
}

/// Returns whether the node holds the state, can receive it from another release, or is not meant to hold it.
fn is_settled(member: &MemberStatus) -> bool {
    let is_enough =
        member.state.holds_service() || member.drained || member.standby || member.awaits_upgrade;
    is_enough && !member.restarting && !cannot_take_over(member)
}

fn cannot_take_over(member: &MemberStatus) -> bool {
    member.state == NodeState::Backup && member.lacks_register
}

fn status_line(member: &MemberStatus) -> String {
    let state = format!("{:?}", member.state).to_lowercase();
    match (&member.reason, member.state) {
        _ if cannot_take_over(member) => {
            format!("{state}: cannot reach the register; check the voters and the firewall")
        }
        _ if member.pair_in_sync => match &member.outcome {
            controlplane::Outcome::Waiting(reason) | controlplane::Outcome::Blocked(reason) => {
                format!(
                    "{state}, in sync; the file is not in effect: {}",
                    reason.replace('\n', " ")
                )
            }
            _ => format!("{state}, in sync"),
        },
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

    use controlplane::status::{MemberCounters, PeerStatus};
    use serde_json::json;

    use super::*;
    use crate::commands::status::testing;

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

    fn status(member: MemberStatus) -> Status {
        Status { member, ..testing::primary() }
    }

    /// Returns the outcome and its time in seconds for a node that reports one of these statuses per second, and then
    /// repeats the last one.
    fn start(members: &[MemberStatus], was_ready: bool) -> (Outcome, usize) {
        let began = Instant::now();
        let mut startup = Startup::new(began, Duration::from_secs(10), was_ready, false);
        let outcome = |second: usize| {
            let member = members.get(second).or(members.last()).cloned();
            let now = began + Duration::from_secs(second as u64);
            Some((startup.update(now, member.map(status).as_ref())?, second))
        };
        (0..1_000).find_map(outcome).expect("startup should always end")
    }

    #[test]
    fn first_start_fails_if_the_register_needs_a_repair() {
        for (problem, outcome) in [(None, Outcome::Ready), (Some("lost".into()), Outcome::Failed)] {
            let mut status = status(MemberStatus { epoch: 0, ..member("starting", None) });
            let voting = admin::VotingStatus { problem, ..Default::default() };
            status.register = Some(admin::RegisterStatus::Raft(voting));

            let began = Instant::now();
            let mut startup = Startup::new(began, Duration::ZERO, false, true);
            assert_eq!(startup.update(began + 2 * STARTUP_GRACE, Some(&status)), Some(outcome));
        }
    }

    #[test]
    fn backup_is_not_ready_without_the_register() {
        let isolated = MemberStatus { lacks_register: true, ..member("backup", None) };
        assert_eq!(start(&[isolated.clone(), member("backup", None)], false), (Outcome::Ready, 1));
        assert_eq!(start(&[isolated], false).0, Outcome::Failed);
    }

    #[test]
    fn node_is_ready_as_primary_or_backup() {
        let [starting, joining, spare] =
            ["starting", "joining", "spare"].map(|state| member(state, None));
        for settled in ["primary", "backup"] {
            let members = [starting.clone(), spare.clone(), joining.clone(), member(settled, None)];
            assert_eq!(start(&members, false), (Outcome::Ready, 3));
        }
        // A state transfer may take arbitrarily long.
        let mut long = vec![joining; 200];
        long.push(member("backup", None));
        assert_eq!(start(&long, false), (Outcome::Ready, 200));
        let drained = MemberStatus { drained: true, ..spare.clone() };
        let restarting = MemberStatus { restarting: true, ..drained.clone() };
        assert_eq!(start(&[restarting, drained], false), (Outcome::Ready, 1));
        let upgraded = MemberStatus { refused: true, awaits_upgrade: true, ..spare };
        assert_eq!(start(&[upgraded], false), (Outcome::Ready, 0));
    }

    #[test]
    fn start_fails_if_the_node_cannot_join() {
        let peers = vec![PeerStatus { state: Some("primary".into()), ..testing::peer(true, None) }];
        let refused = [MemberStatus { refused: true, peers, ..member("spare", None) }];
        assert_eq!(start(&refused, false), (Outcome::Failed, 11));
        assert_eq!(
            start(&[member("starting", Some("waiting for b"))], false),
            (Outcome::Failed, 31)
        );
        assert_eq!(
            start(&[member("joining", None), member("spare", None)], false),
            (Outcome::Failed, 31)
        );
        // No command waits for a node that has restarted itself, and the watchdog must be able to end a stuck one.
        assert_eq!(start(&refused, true), (Outcome::Ready, 11));
        assert_eq!(start(&[], false), (Outcome::Ready, 31));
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
            member.map(status)
        };
        let notify = |states: &[NotifyState<'_>]| {
            reported.borrow_mut().extend(states.iter().map(ToString::to_string));
        };
        let mut start = Startup::new(Instant::now(), Duration::from_secs(60), false, false);
        report(&mut start, Some(Duration::ZERO), &stopped, poll, notify, || false);
        reported.into_inner()
    }

    #[test]
    fn stop_timeout_is_extended_only_while_a_state_transfer_makes_progress() {
        let primary = |progressing: bool| {
            let switchover = json!({
                "attempt": 1, "to": "b", "by": "snapshot", "began_us": 0, "progressing": progressing,
            });
            let switchover = serde_json::from_value(switchover).unwrap();
            Some(MemberStatus { switchover, ..member("primary", None) })
        };
        let statuses = [false, true, false, false].map(primary);
        assert_eq!(
            reported(statuses.into())[1..],
            ["READY=1", "EXTEND_TIMEOUT_USEC=60000000", "WATCHDOG=1", "WATCHDOG=1"]
        );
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
