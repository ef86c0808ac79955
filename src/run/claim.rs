//! The command that has the network deliver the service address here. Clouds ignore a node's
//! MAC announcements: only their API moves an address.

use std::{
    io,
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use tracing::{debug, error, info};

use super::command::{self, Outcome};
use crate::config::NodeConfig;

/// How long one run may take.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSES: Pauses = Pauses {
    failed: Duration::from_secs(1),
    first: Duration::from_secs(5),
    longest: Duration::from_secs(60),
};

/// How long to wait between two runs.
#[derive(Debug, Clone, Copy)]
struct Pauses {
    failed: Duration,
    /// After the first success, and then twice as long each time. An API moves addresses when it has
    /// time, so what another node has asked for before may still be done after that.
    first: Duration,
    longest: Duration,
}

/// The thread that runs `node.claim`.
#[derive(Debug)]
pub struct Claims {
    sender: Sender<bool>,
    thread: JoinHandle<()>,
}

impl Claims {
    /// The channel for whether this node has claimed the service address, or does not serve any more.
    pub fn sender(&self) -> Sender<bool> {
        self.sender.clone()
    }

    /// Ends the command, and the thread once all other senders are gone.
    pub fn end(self) {
        let _gone = self.sender.send(false);
        drop(self.sender);
        let _panicked = self.thread.join();
    }
}

/// Starts the thread, if there is such a command.
///
/// # Errors
/// The thread cannot be spawned.
pub fn start(config: &NodeConfig) -> io::Result<Option<Claims>> {
    let Some(command) = config.node.claim.clone() else { return Ok(None) };
    let vips: Vec<String> = config.cluster.vips.iter().map(|vip| vip.address.to_string()).collect();
    let (vips, node) = (vips.join(" "), config.node.name.clone());
    let (sender, updates) = unbounded();
    let work = move || {
        let variables = [("HOLDFAST_VIPS", vips.as_str()), ("HOLDFAST_NODE", node.as_str())];
        let run =
            |again, is_cancelled: &dyn Fn() -> bool| run(&command, &variables, again, is_cancelled);
        follow(&updates, PAUSES, run);
    };
    let thread = thread::Builder::new().name("claim".into()).spawn(work)?;
    Ok(Some(Claims { sender, thread }))
}

/// Makes the claim for as long as this node serves: until it has succeeded, and then now and then.
/// `claim` receives whether the last run succeeded, and can ask whether this run is cancelled.
fn follow(
    updates: &Receiver<bool>,
    pauses: Pauses,
    mut claim: impl FnMut(bool, &dyn Fn() -> bool) -> bool,
) {
    let (mut serves, mut succeeded, mut pause) = (false, false, pauses.first);
    loop {
        let news = match serves {
            true => updates.recv_timeout(if succeeded { pause } else { pauses.failed }),
            false => updates.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match news {
            Ok(update) => {
                // Only the last update counts.
                serves = updates.try_iter().last().unwrap_or(update);
                (succeeded, pause) = (false, pauses.first);
            }
            Err(RecvTimeoutError::Timeout) if succeeded => pause = (pause * 2).min(pauses.longest),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if serves {
            succeeded = claim(succeeded, &|| !updates.is_empty());
        }
    }
}

/// Says nothing of what is as it was.
fn run(
    command: &[String],
    variables: &[(&str, &str)],
    again: bool,
    is_cancelled: &dyn Fn() -> bool,
) -> bool {
    let shown = command.join(" ");
    match command::run(command, variables, PATIENCE, is_cancelled) {
        Ok(Outcome::Ended(status)) if status.success() => {
            match again {
                true => debug!(event = "claim_done", command = shown, "it is here still"),
                false => info!(
                    event = "claim_done",
                    command = shown,
                    "the service address is moved here"
                ),
            }
            return true;
        }
        Ok(Outcome::Ended(status)) => {
            error!(event = "claim_failed", command = shown, "node.claim: {status}");
        }
        Ok(Outcome::Late) => {
            let s = PATIENCE.as_secs();
            error!(event = "claim_failed", command = shown, "node.claim: not done after {s} s");
        }
        Ok(Outcome::CalledOff) => {
            info!(
                event = "claim_called_off",
                command = shown,
                "node.claim is ended: this node's role has changed"
            );
        }
        Err(problem) => {
            error!(event = "claim_failed", command = shown, "cannot run node.claim: {problem}");
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Instant};

    use super::*;

    const AT_ONCE: Pauses =
        Pauses { failed: Duration::ZERO, first: Duration::ZERO, longest: Duration::ZERO };
    const NEVER: Duration = Duration::from_secs(3600);

    /// The previous result that each claim receives, if they succeed as listed. Then the channel closes.
    fn claims(pauses: Pauses, succeed: &[bool]) -> Vec<bool> {
        let (sender, updates) = unbounded();
        sender.send(true).unwrap();
        let (mut sender, mut heard) = (Some(sender), Vec::new());
        follow(&updates, pauses, |again, _| {
            heard.push(again);
            if heard.len() == succeed.len() {
                drop(sender.take());
            }
            succeed[heard.len() - 1]
        });
        heard
    }

    #[test]
    fn claim_is_made_until_it_succeeds_and_now_and_then_from_then_on() {
        assert_eq!(
            claims(AT_ONCE, &[false, false, true, true, false, true]),
            [false, false, false, true, true, false]
        );
        // These end at once only if each pause is the one that is due.
        claims(Pauses { first: NEVER, longest: NEVER, ..AT_ONCE }, &[false, false, true]);
        claims(Pauses { failed: NEVER, ..AT_ONCE }, &[true, true, true]);
    }

    #[test]
    fn pauses_grow_up_to_the_longest() {
        let [failed, first, longest] = [0, 20, 50].map(Duration::from_millis);
        let began = Instant::now();
        claims(Pauses { failed, first, longest }, &[true; 4]);
        assert!(began.elapsed() >= Duration::from_millis(20 + 40 + 50));
    }

    #[test]
    fn node_that_serves_no_more_claims_nothing() {
        let (sender, updates) = unbounded();
        sender.send(true).unwrap();
        sender.send(false).unwrap();
        drop(sender);
        follow(&updates, AT_ONCE, |_, _| panic!("another node serves"));
    }

    #[test]
    fn claim_ends_with_the_role_and_is_made_anew_when_that_comes_back() {
        let (sender, updates) = unbounded();
        sender.send(true).unwrap();
        let (mut sender, mut runs) = (Some(sender), 0);
        let command = ["sleep", "60"].map(String::from);
        let began = Instant::now();
        follow(&updates, AT_ONCE, |_, is_cancelled| {
            runs += 1;
            if runs == 2 {
                drop(sender.take());
                return true;
            }
            for serves in [false, true] {
                sender.as_ref().unwrap().send(serves).unwrap();
            }
            run(&command, &[], false, is_cancelled)
        });
        assert!(runs == 2 && began.elapsed() < Duration::from_secs(30));
    }

    #[test]
    fn command_is_told_what_to_move() {
        let script = "test \"$HOLDFAST_VIPS\" = '10.77.0.100 fd77::64' && test $HOLDFAST_NODE = a";
        let command = ["sh", "-c", script].map(String::from);
        let with = |vips| {
            run(&command, &[("HOLDFAST_VIPS", vips), ("HOLDFAST_NODE", "a")], false, &|| false)
        };
        assert!(with("10.77.0.100 fd77::64") && !with("10.77.0.101"));
    }

    /// A stand-in for Amazon's command. It notes what it is asked to change, and moves addresses between
    /// files named after interfaces.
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
    fn script_of_the_manual_moves_addresses_of_both_versions_and_asks_for_nothing_twice() {
        let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/clusters.md");
        let manual = fs::read_to_string(manual).unwrap();
        let script = manual.split("```").find(|block| block.contains("aws ec2")).unwrap();
        let script =
            script.strip_prefix("sh\n").unwrap().replace("eni-0123456789abcdef0", "eni-here");
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| folder.path().join(name);
        for (name, text) in [("aws", AWS), ("claim", &script)] {
            fs::write(file(name), text).unwrap();
            fs::set_permissions(file(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(file("eni-there"), "10.0.0.9\n10.0.0.100\n2001:db8::64\n").unwrap();
        fs::write(file("eni-here"), "10.0.0.8\n").unwrap();
        let go = format!("cd {0} && PATH=.:$PATH exec ./claim", folder.path().display());
        let command = ["sh", "-c", &go].map(String::from);
        let claim =
            || run(&command, &[("HOLDFAST_VIPS", "10.0.0.100 2001:db8::64")], false, &|| false);
        assert!(claim() && claim());
        let read = |name| fs::read_to_string(file(name)).unwrap();
        assert_eq!(read("eni-here"), "10.0.0.8\n10.0.0.100\n2001:db8::64\n");
        assert_eq!(read("eni-there"), "10.0.0.9\n");
        assert_eq!(read("asked").lines().count(), 3, "{}", read("asked"));
    }
}
