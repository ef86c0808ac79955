//! Fencing: runs a command that powers the peer off before this node continues without it. One execution covers all
//! groups.

use std::{
    thread,
    time::{Duration, Instant},
};

use contract::Incarnation;
use controlplane::{FenceChannels, FenceRequest};
use tracing::{error, info, warn};

use super::command::{self, Outcome, POLL_INTERVAL};
use config::Fence;

/// The default head start that a lower-ranking node gives its peer.
const DELAY: Duration = Duration::from_secs(2);
/// Delay after a failure, so that a command that fails immediately is not retried in a tight loop.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long other groups may reuse a result. Their detectors fire slightly apart, and no machine boots this fast.
const RESULT_TTL: Duration = Duration::from_millis(250);

struct FenceResult {
    is_off: bool,
    incarnation: Option<Incarnation>,
    at: Instant,
    /// Groups that have received this result. A repeated request means the group saw the peer again or wants a retry.
    notified: Vec<u8>,
}

impl FenceResult {
    fn satisfies(&self, request: &FenceRequest) -> bool {
        self.incarnation == request.priority.incarnation
            && !self.notified.contains(&request.group)
            && self.at.elapsed() < RESULT_TTL
    }
}

/// Starts the thread that handles fence requests. It exits when all senders have been dropped.
pub fn start(fence: Fence, peer: String, mut channels: FenceChannels) -> std::io::Result<()> {
    let work = move || {
        let started = Instant::now();
        let mut last: Option<FenceResult> = None;
        while let Some(request) = channels.requests.blocking_recv() {
            let is_cached = last.as_ref().is_some_and(|last| last.satisfies(&request));
            let is_wanted =
                if is_cached { request.begin() } else { wait_for_turn(&fence, &request, started) };
            if !is_wanted {
                info!(
                    event = "fence_called_off",
                    peer, "fencing canceled: {peer} is responding again"
                );
                last = None;
                continue;
            }
            last.take_if(|_| !is_cached);
            let fenced = last.get_or_insert_with(|| {
                let is_off = run(&fence, &peer);
                if !is_off {
                    thread::sleep(RETRY_DELAY);
                }
                FenceResult {
                    is_off,
                    incarnation: request.priority.incarnation,
                    at: Instant::now(),
                    notified: Vec::new(),
                }
            });
            fenced.notified.push(request.group);
            if channels.outcomes[usize::from(request.group)].blocking_send(fenced.is_off).is_err() {
                return;
            }
        }
    };
    thread::Builder::new().name("fence".into()).spawn(work).map(drop)
}

/// Waits so that a higher-ranking peer can fence first, and so that a peer that has never been seen can finish booting.
/// Returns false if the request was canceled in the meantime.
fn wait_for_turn(fence: &Fence, request: &FenceRequest, started: Instant) -> bool {
    let default_delay = if request.priority.first { Duration::ZERO } else { DELAY };
    let mut deadline = Instant::now() + fence.delay.unwrap_or(default_delay);
    if request.priority.incarnation.is_none() {
        deadline = deadline.max(started + fence.boot);
    }
    while Instant::now() < deadline && !request.is_canceled() {
        thread::sleep(POLL_INTERVAL);
    }
    request.begin()
}

/// Runs the fence command and returns whether it reported the peer as powered off.
fn run(fence: &Fence, peer: &str) -> bool {
    let began = Instant::now();
    let command = fence.command.program();
    warn!(event = "fence_began", peer, command, "fence command started");
    let variables = [("HOLDFAST_FENCE_NODE", peer)];
    let outcome = command::run(fence.command.expose(), &variables, fence.timeout, || false);
    let took_ms = began.elapsed().as_millis() as u64;
    match outcome {
        Ok(Outcome::Exited(status)) if status.success() => {
            warn!(event = "fence_done", peer, command, took_ms, "{peer} was fenced");
            true
        }
        Ok(Outcome::Exited(status)) => {
            error!(
                event = "fence_failed",
                peer, command, took_ms, "fence command failed: {status}"
            );
            false
        }
        Ok(Outcome::TimedOut | Outcome::Canceled) => {
            let ms = fence.timeout.as_millis();
            error!(
                event = "fence_failed",
                peer, command, took_ms, "fence command timed out after {ms} ms"
            );
            false
        }
        Err(error) => {
            error!(
                event = "fence_failed",
                peer, command, took_ms, "cannot run the fence command: {error}"
            );
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use controlplane::register::{FencePriority, FenceStatus, FencedRegister, Register};

    use super::*;

    fn fence(command: Vec<String>, timeout: Duration) -> Fence {
        Fence {
            command: contract::Credential::new(command),
            timeout,
            delay: None,
            boot: Duration::ZERO,
        }
    }

    /// Returns how long a fence request is delayed, in milliseconds.
    fn waits_ms(delay: Option<u64>, boot_ms: u64, first: bool, was_seen: bool) -> u128 {
        let (mut registers, mut channels) = FencedRegister::for_groups(1);
        let mut register = registers.remove(0);
        register.fence(FencePriority { first, incarnation: was_seen.then_some(Incarnation(1)) });
        let request = channels.requests.blocking_recv().unwrap();
        let fence = Fence {
            delay: delay.map(Duration::from_millis),
            boot: Duration::from_millis(boot_ms),
            ..fence(Vec::new(), RETRY_DELAY)
        };
        let began = Instant::now();
        assert!(wait_for_turn(&fence, &request, began));
        began.elapsed().as_millis()
    }

    #[test]
    fn fencing_is_delayed_for_lower_rank_and_booting_peer() {
        assert!(waits_ms(None, 0, false, true) >= 2000);
        assert!(waits_ms(Some(100), 0, true, true) >= 100);
        assert!(waits_ms(Some(0), 300, true, false) >= 300);
        // These cases must not be delayed. Waiting for the boot time would take an hour.
        waits_ms(None, 0, true, true);
        waits_ms(Some(0), 3_600_000, false, true);
    }

    #[test]
    fn groups_share_a_result_unless_the_peer_may_be_back() {
        let calls = tempfile::NamedTempFile::new().unwrap();
        let command = ["sh", "-c", "echo >> \"$0\"", calls.path().to_str().unwrap()];
        let (mut registers, channels) = FencedRegister::for_groups(3);
        let timeout = Duration::from_secs(30);
        start(fence(command.map(String::from).to_vec(), timeout), "b".into(), channels).unwrap();
        let mut calls_after = |groups: &[usize], run| {
            let urgency = FencePriority { first: true, incarnation: Some(Incarnation(run)) };
            let (mut waiting, began) = (groups.to_vec(), Instant::now());
            while !waiting.is_empty() {
                assert!(began.elapsed() < timeout);
                waiting.retain(|group| registers[*group].fence(urgency) != FenceStatus::Cleared);
                thread::sleep(Duration::from_millis(1));
            }
            calls.as_file().metadata().unwrap().len()
        };
        assert_eq!(calls_after(&[0, 1], 1), 1);
        assert_eq!(calls_after(&[2], 1), 1, "a recent result is reused");
        assert_eq!(
            calls_after(&[0], 1),
            2,
            "a repeated request from one group runs the command again"
        );
        assert_eq!(calls_after(&[1], 2), 3, "a new incarnation is fenced again");
        thread::sleep(RESULT_TTL);
        assert_eq!(calls_after(&[2], 2), 4, "the result has expired");
    }

    fn outcome(script: &str) -> bool {
        let command = ["sh", "-c", script].map(String::from).to_vec();
        run(&fence(command, Duration::from_millis(300)), "b")
    }

    #[test]
    fn only_success_within_the_timeout_counts() {
        assert!(outcome("test \"$HOLDFAST_FENCE_NODE\" = b"));
        assert!(!outcome("exit 3"));
        assert!(!outcome("exec sleep 60"));
        let missing = fence(vec!["/nowhere/fence".into()], RETRY_DELAY);
        assert!(!run(&missing, "b"));
    }
}
