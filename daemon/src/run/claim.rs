//! Runs the command that routes the service address to this node. Cloud networks ignore a node's MAC announcements, so
//! an address can only be moved through the provider's API.

use std::{
    io,
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use runner::Request;
use tracing::{debug, error, info};
use worker::WakingSender;

use super::command::{self, Outcome};
use config::NodeConfig;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const DELAYS: Delays = Delays {
    after_failure: Duration::from_secs(1),
    first: Duration::from_secs(5),
    max: Duration::from_secs(60),
};

#[derive(Debug, Clone, Copy)]
struct Delays {
    after_failure: Duration,
    /// The delay after the first success, which then doubles each time. Cloud APIs move addresses asynchronously, so an
    /// earlier request from another node may still take effect after ours.
    first: Duration,
    max: Duration,
}

/// A handle to the thread that runs `node.claim`.
#[derive(Debug)]
pub struct Claims {
    sender: Sender<bool>,
    thread: JoinHandle<()>,
}

impl Claims {
    /// Returns a sender for role updates: true when this node claims the service address, false when it stops serving.
    pub fn sender(&self) -> Sender<bool> {
        self.sender.clone()
    }

    /// Cancels the command, and joins the thread once all other senders have been dropped.
    pub fn stop(self) {
        let _gone = self.sender.send(false);
        drop(self.sender);
        let _panicked = self.thread.join();
    }
}

/// Starts the thread if `node.claim` is configured. The command's results go to the `claim` fitness test.
pub fn start(config: &NodeConfig, control: WakingSender<Request>) -> io::Result<Option<Claims>> {
    let Some(command) = config.node.claim.clone() else { return Ok(None) };
    let vips: Vec<String> = config.cluster.vips.iter().map(|vip| vip.address.to_string()).collect();
    let (vips, node) = (vips.join(" "), config.node.name.clone());
    let (sender, updates) = unbounded();
    let work = move || {
        let variables = [("HOLDFAST_VIPS", vips.as_str()), ("HOLDFAST_NODE", node.as_str())];
        let run = |is_refresh, is_canceled: &dyn Fn() -> bool| {
            run(command.expose(), &variables, is_refresh, is_canceled)
        };
        let report = |has_succeeded| {
            let request: Request =
                Box::new(move |control, _| control.node.note_claim(has_succeeded));
            // The next run reports its result again.
            let _busy = control.try_send(request);
        };
        maintain_claim(&updates, DELAYS, run, report);
    };
    let thread = thread::Builder::new().name("claim".into()).spawn(work)?;
    Ok(Some(Claims { sender, thread }))
}

/// Runs `claim` while this node is primary: retries until it succeeds, then refreshes the claim periodically. `claim`
/// is passed whether the previous attempt succeeded, and a function that checks for cancellation.
///
/// `report` learns whether the address has been moved. A failed refresh leaves it where it is, so that does not count.
fn maintain_claim(
    updates: &Receiver<bool>,
    delays: Delays,
    mut claim: impl FnMut(bool, &dyn Fn() -> bool) -> bool,
    mut report: impl FnMut(bool),
) {
    let mut has_moved = false;
    let (mut serves, mut succeeded, mut delay) = (false, false, delays.first);
    loop {
        let received = match serves {
            true => updates.recv_timeout(if succeeded { delay } else { delays.after_failure }),
            false => updates.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match received {
            Ok(update) => {
                // Only the latest update matters.
                serves = updates.try_iter().last().unwrap_or(update);
                (succeeded, has_moved, delay) = (false, false, delays.first);
            }
            Err(RecvTimeoutError::Timeout) if succeeded => delay = (delay * 2).min(delays.max),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if serves {
            succeeded = claim(succeeded, &|| !updates.is_empty());
            has_moved |= succeeded;
            // A canceled command proves nothing.
            if updates.is_empty() {
                report(has_moved);
            }
        }
    }
}

/// Runs the command once and returns whether it succeeded. A successful refresh is logged only at debug level.
fn run(
    command: &[String],
    variables: &[(&str, &str)],
    is_refresh: bool,
    is_canceled: &dyn Fn() -> bool,
) -> bool {
    // The arguments can contain a password.
    let shown = command.first().map_or("", String::as_str);
    let outcome = command::run(command, variables, COMMAND_TIMEOUT, is_canceled);
    let succeeded = matches!(&outcome, Ok(Outcome::Exited(status)) if status.success());

    match outcome {
        Ok(Outcome::Exited(_)) if succeeded && is_refresh => {
            debug!(event = "claim_done", command = shown, "service address claim refreshed");
        }
        Ok(Outcome::Exited(_)) if succeeded => {
            info!(event = "claim_done", command = shown, "service address moved to this node");
        }
        Ok(Outcome::Exited(status)) => {
            error!(event = "claim_failed", command = shown, "node.claim failed: {status}");
        }
        Ok(Outcome::TimedOut) => {
            let seconds = COMMAND_TIMEOUT.as_secs();
            error!(
                event = "claim_failed",
                command = shown,
                "node.claim timed out after {seconds} s"
            );
        }
        Ok(Outcome::Canceled) => {
            info!(
                event = "claim_called_off",
                command = shown,
                "node.claim canceled: this node's role changed"
            );
        }
        Err(error) => {
            error!(event = "claim_failed", command = shown, "cannot run node.claim: {error}");
        }
    }
    succeeded
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt, time::Instant};

    use super::*;

    const NO_DELAY: Delays =
        Delays { after_failure: Duration::ZERO, first: Duration::ZERO, max: Duration::ZERO };
    const NEVER: Duration = Duration::from_secs(3600);

    /// Runs claims with the given results, then closes the channel. Returns the previous result passed to each claim.
    fn claims(delays: Delays, succeed: &[bool]) -> Vec<bool> {
        let (sender, updates) = unbounded();
        sender.send(true).unwrap();
        let (mut sender, mut previous) = (Some(sender), Vec::new());
        maintain_claim(
            &updates,
            delays,
            |is_refresh, _| {
                previous.push(is_refresh);
                if previous.len() == succeed.len() {
                    drop(sender.take());
                }
                succeed[previous.len() - 1]
            },
            drop,
        );
        previous
    }

    #[test]
    fn claim_is_retried_until_success_then_refreshed() {
        assert_eq!(
            claims(NO_DELAY, &[false, false, true, true, false, true]),
            [false, false, false, true, true, false]
        );
        // These calls return immediately only if the correct delay is selected each time.
        claims(Delays { first: NEVER, max: NEVER, ..NO_DELAY }, &[false, false, true]);
        claims(Delays { after_failure: NEVER, ..NO_DELAY }, &[true, true, true]);
    }

    #[test]
    fn only_a_claim_that_has_never_succeeded_is_reported_as_failed() {
        let (sender, updates) = unbounded();
        sender.send(true).unwrap();
        let (mut sender, mut results, mut reports) =
            (Some(sender), vec![false, true, false], vec![]);
        let claim = |_, _: &dyn Fn() -> bool| {
            sender.take_if(|_| results.len() == 1);
            results.remove(0)
        };
        maintain_claim(&updates, NO_DELAY, claim, |has_moved| reports.push(has_moved));
        assert_eq!(reports, [false, true, true]);
    }

    #[test]
    fn delays_grow_up_to_the_maximum() {
        let [failed, first, max] = [0, 20, 50].map(Duration::from_millis);
        let started = Instant::now();
        claims(Delays { after_failure: failed, first, max }, &[true; 4]);
        assert!(started.elapsed() >= Duration::from_millis(20 + 40 + 50));
    }

    #[test]
    fn demoted_node_does_not_claim() {
        let (sender, updates) = unbounded();
        sender.send(true).unwrap();
        sender.send(false).unwrap();
        drop(sender);
        maintain_claim(
            &updates,
            NO_DELAY,
            |_, _| panic!("a demoted node must not claim the address"),
            drop,
        );
    }

    #[test]
    fn claim_is_canceled_on_demotion_and_rerun_on_promotion() {
        let (sender, updates) = unbounded();
        sender.send(true).unwrap();
        let (mut sender, mut runs) = (Some(sender), 0);
        let command = ["sleep", "60"].map(String::from);
        let started = Instant::now();
        maintain_claim(
            &updates,
            NO_DELAY,
            |_, is_canceled| {
                runs += 1;
                if runs == 2 {
                    drop(sender.take());
                    return true;
                }
                for serves in [false, true] {
                    sender.as_ref().unwrap().send(serves).unwrap();
                }
                run(&command, &[], false, is_canceled)
            },
            drop,
        );
        assert!(runs == 2 && started.elapsed() < Duration::from_secs(30));
    }

    #[test]
    fn command_receives_vips_in_environment() {
        let script = "test \"$HOLDFAST_VIPS\" = '10.77.0.100 fd77::64' && test $HOLDFAST_NODE = a";
        let command = ["sh", "-c", script].map(String::from);
        let with = |vips| {
            run(&command, &[("HOLDFAST_VIPS", vips), ("HOLDFAST_NODE", "a")], false, &|| false)
        };
        assert!(with("10.77.0.100 fd77::64") && !with("10.77.0.101"));
    }

    /// A mock of the AWS CLI. It records each requested change and moves addresses between files that are named after
    /// interfaces.
    const AWS: &str = r#"#!/bin/sh
shift
case $1 in
describe-network-interfaces)
    vip=${3##*Values=}
    grep -lx "$vip" eni-* | tr '\n' '\t'
    exit ;;
assign-ipv6-addresses) ! grep -qx "$5" eni-* || { echo "assigned already" >&2; exit 254; } ;;
esac
echo "$*" >>asked
for last; do :; done
sed -i "/^$last\$/d" eni-*
case $1 in unassign*) ;; *) eval "echo $last >>$(echo "$*" | grep -o 'eni-[a-z]*')" ;; esac
"#;

    #[test]
    fn documented_script_moves_ipv4_and_ipv6_idempotently() {
        let script = include_str!("../../../docs/examples/claim-aws");
        let script = script.replace("eni-0123456789abcdef0", "eni-here");
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| directory.path().join(name);
        for (name, text) in [("aws", AWS), ("claim", &script)] {
            fs::write(file(name), text).unwrap();
            fs::set_permissions(file(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(file("eni-there"), "10.0.0.9\n10.0.0.100\n2001:db8::64\n").unwrap();
        fs::write(file("eni-here"), "10.0.0.8\n").unwrap();
        let shell_command =
            format!("cd {0} && PATH=.:$PATH exec ./claim", directory.path().display());
        let command = ["sh", "-c", &shell_command].map(String::from);
        let claim =
            || run(&command, &[("HOLDFAST_VIPS", "10.0.0.100 2001:db8::64")], false, &|| false);
        assert!(claim() && claim());
        let read = |name| fs::read_to_string(file(name)).unwrap();
        assert_eq!(read("eni-here"), "10.0.0.8\n10.0.0.100\n2001:db8::64\n");
        assert_eq!(read("eni-there"), "10.0.0.9\n");
        assert_eq!(read("asked").lines().count(), 3, "{}", read("asked"));
    }
}
