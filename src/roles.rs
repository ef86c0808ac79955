//! `holdfast switchover`, `drain`, `undrain`: an operator changes the roles of a pair.

use std::{
    io::{self, Write},
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use admin::{AdminClient, AdminError, Declined, GroupStatus, Status};
use anyhow::{Context, bail};
use controlplane::{
    Accepted, MemberStatus, NodeName, NodeState, Order, OrderRefused,
    status::{PeerStatus, SwitchoverStatus},
};

use crate::{
    cli::{DrainArgs, SwitchoverArgs, UndrainArgs, WaitArgs},
    node_socket, status, text,
};

/// Between two looks at what became of an order.
const LOOK: Duration = Duration::from_millis(20);
const GAVE_UP: &str = "the node could not hand its service over; see its log";
/// Between two orders.
const AGAIN: Duration = Duration::from_millis(100);
/// After a switchover that failed: clients may have waited for it.
const BREATH: Duration = Duration::from_secs(1);
/// How long a node that was drained to be restarted may take until it is heard again.
const RESTART: Duration = Duration::from_secs(5);

/// Gives the service to the other node.
///
/// # Errors
/// No node answers, it refuses, or with `--wait` the switchover comes to nothing.
pub fn switchover(args: &SwitchoverArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::of(&args.node)?);
    let patience = args.wait.patience()?;
    let status = client.status().map_err(|error| status::failure(&error))?;
    // A node of an older release would ignore the group.
    let count = status.members().count();
    if let Some(group) = args.group.filter(|group| usize::from(*group) >= count) {
        bail!(crate::exit::Failure::usage(Declined::no_group(group, count).to_string()));
    }
    let moves = |it: &&GroupStatus| {
        args.group.map_or(it.member.state == NodeState::Primary, |group| group == it.group)
    };
    let groups: Vec<u8> = status.groups.iter().filter(moves).map(|it| it.group).collect();
    if groups.is_empty() {
        return say(&switch(&client, None, args.to, patience)?);
    }
    let began = Instant::now();
    for group in groups {
        let left = patience.map(|patience| patience.saturating_sub(began.elapsed()));
        let outcome = switch(&client, Some(group), args.to, left)
            .with_context(|| format!("group {group}"))?;
        say(&format!("group {group}: {outcome}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Moves one group, or the whole service. Returns the outcome in words.
fn switch(
    client: &AdminClient,
    group: Option<u8>,
    to: Option<NodeName>,
    patience: Option<Duration>,
) -> anyhow::Result<String> {
    match order_within(client, group, Order::Switchover { to }, patience)? {
        Accepted::Began { attempt } => {
            let Some(patience) = patience else {
                return Ok("the switchover has begun; `holdfast status` tells how it goes".into());
            };
            let done = |status: &Status| {
                let last = status.members().nth(group.unwrap_or(0).into())?.switchover.as_ref()?;
                let over = last.peer_serves_us.is_some() || last.failed.is_some();
                (last.attempt == attempt && over).then(|| last.clone())
            };
            report(&until(client, patience, "the other node serves", done)?)
        }
        Accepted::Done | Accepted::NothingToDo => Ok("it serves already".into()),
    }
}

fn report(switchover: &SwitchoverStatus) -> anyhow::Result<String> {
    let to = &switchover.to;
    if let Some(why) = &switchover.failed {
        bail!("the service stays here: {why}");
    }
    let pause_us = switchover.steps()[3].1.unwrap_or(0);
    Ok(format!("{to} serves; nobody served for {} us", text::count(pause_us)))
}

/// Takes a node out of the pair.
///
/// # Errors
/// No node answers, it refuses, or with `--wait` it does not leave in time.
pub fn drain(args: &DrainArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::of(&args.node)?);
    leave(&client, args).map_err(|error| {
        let partly =
            |status: Status| !status.member.drained && status.members().any(|it| it.drained);
        match client.status().is_ok_and(partly) {
            true => error.context("only some groups are drained; drain again, or undrain"),
            false => error,
        }
    })
}

fn leave(client: &AdminClient, args: &DrainArgs) -> anyhow::Result<ExitCode> {
    let Some(patience) = args.wait.patience()? else {
        return match order(client, None, Order::Drain)? {
            Accepted::NothingToDo => say("it is drained already"),
            _ => say("the node leaves the pair; `holdfast status` tells when it has"),
        };
    };
    let deadline = Instant::now() + patience;
    let mut gave_up = false;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let accepted = match order_within(client, None, Order::Drain, Some(left)) {
            _ if gave_up && left.is_zero() => bail!(GAVE_UP),
            Err(_) if gave_up => bail!(GAVE_UP),
            accepted => accepted?,
        };
        if accepted == Accepted::NothingToDo {
            return say("it is drained already");
        }
        let done = |status: &Status| {
            let gave_up = !status.member.drained;
            (gave_up || status.member.state == NodeState::Spare).then_some(gave_up)
        };
        gave_up = until(client, left, "the node has left the pair", done)?;
        if !gave_up {
            return say("drained: the node can be stopped");
        }
        thread::sleep(BREATH);
    }
}

/// Lets a drained node into the pair again.
///
/// # Errors
/// No node answers, or with `--wait` it is not in sync in time.
pub fn undrain(args: &UndrainArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::of(&args.node)?);
    if order(&client, None, Order::Undrain)? == Accepted::NothingToDo {
        return say("it is not drained");
    }
    let Some(patience) = args.wait.patience()? else {
        return say("the node may join again; `holdfast status` tells when it is in sync");
    };
    let done = |status: &Status| status::is_well(status).then_some(());
    until(&client, patience, "the pair is in sync", done)?;
    say("the pair is in sync")
}

/// Orders again and again while the reason of a refusal may pass by itself, for so long at most.
fn order_within(
    client: &AdminClient,
    group: Option<u8>,
    what: Order,
    patience: Option<Duration>,
) -> anyhow::Result<Accepted> {
    let began = Instant::now();
    loop {
        let refusal = match order(client, group, what) {
            Err(refusal) if patience.is_some_and(|patience| began.elapsed() < patience) => refusal,
            outcome => return outcome,
        };
        let Ok(status) = client.status() else { return Err(refusal) };
        let why = refusal.to_string();
        let may_pass = |member: &MemberStatus| {
            let restarts = what == Order::Drain && awaits_restart(&why, member, began.elapsed());
            member.state == NodeState::Primary && (restarts || passes(&why, member))
        };
        if !status.members().any(may_pass) {
            return Err(refusal);
        }
        thread::sleep(AGAIN);
    }
}

/// Whether somebody is still being given the state, or another change of roles comes first.
fn passes(why: &str, member: &MemberStatus) -> bool {
    let joins = |peer| OrderRefused::PeerNotInSync { peer };
    member.peers.iter().any(|peer| is_about(why, peer, joins))
        || why == OrderRefused::Busy.to_string()
}

/// Whether a peer that could take the service over restarts, as when somebody restarts all nodes at once:
/// it says that it is drained, ends, and is heard again on one path after the other. One that only fell
/// silent may never come back.
fn awaits_restart(why: &str, member: &MemberStatus, waited: Duration) -> bool {
    let restarts = |peer: &PeerStatus| {
        let paths = [Some(&peer.link), peer.second_link.as_ref(), Some(&peer.lan)];
        let paths = || paths.into_iter().flatten();
        let ago =
            paths().filter_map(|path| path.last_heard_us_ago).min().map(Duration::from_micros);
        let concerned = is_about(why, peer, |peer| OrderRefused::PeerNotHeard { peer })
            || is_about(why, peer, |peer| OrderRefused::PeerDrained { peer });
        let may_return = match (peer.drained, paths().any(|path| path.heard)) {
            (true, true) => waited < RESTART,
            (true, false) => ago.is_some_and(|ago| ago < RESTART),
            (false, is_heard) => is_heard && waited < 2 * RESTART,
        };
        concerned && may_return
    };
    member.peers.iter().any(restarts)
}

/// Whether a node has refused an order for this reason, which lies with this peer.
fn is_about(why: &str, peer: &PeerStatus, reason: impl Fn(NodeName) -> OrderRefused) -> bool {
    peer.name.parse().is_ok_and(|name| reason(name).to_string() == why)
}

fn order(client: &AdminClient, group: Option<u8>, order: Order) -> anyhow::Result<Accepted> {
    let answer = match (group, order) {
        (Some(group), Order::Switchover { to }) => client.switch_group(group, to),
        _ => client.order(&order),
    };
    answer.map_err(|error| match error {
        AdminError::Refused { status: 409, message, .. } => anyhow::anyhow!(message),
        other => status::failure(&other).into(),
    })
}

/// Looks at the node's status until `done` finds what it looks for.
pub fn until<T>(
    client: &AdminClient,
    patience: Duration,
    what: &str,
    done: impl Fn(&Status) -> Option<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + patience;
    loop {
        let status = client.status().map_err(|error| status::failure(&error))?;
        if let Some(found) = done(&status) {
            return Ok(found);
        }
        if Instant::now() > deadline {
            bail!("gave up after {:.0} s: not yet {what}", patience.as_secs_f64());
        }
        thread::sleep(LOOK);
    }
}

fn say(text: &str) -> anyhow::Result<ExitCode> {
    writeln!(io::stdout(), "{text}")?;
    Ok(ExitCode::SUCCESS)
}

impl WaitArgs {
    /// How long to wait; `None`: not at all.
    pub fn patience(&self) -> anyhow::Result<Option<Duration>> {
        let seconds = self.wait.map(|seconds| seconds.max(0.0));
        let patience = seconds.map(Duration::try_from_secs_f64).transpose();
        patience.map_err(|_| {
            crate::exit::Failure::usage("--wait: expected seconds, e.g. --wait=30").into()
        })
    }
}

#[cfg(test)]
mod tests {
    use controlplane::status::{LanState, PathStatus};

    use super::*;
    use crate::run::supervisor::tests::member;

    /// A node that serves beside one that was heard so long ago.
    fn beside(drained: bool, heard: bool, ago_s: u64) -> MemberStatus {
        let last_heard_us_ago = Some(ago_s * 1_000_000);
        let path = PathStatus { heard, last_heard_us_ago, timeout_us: 50_000 };
        let peer = PeerStatus {
            name: "b".into(),
            incarnation: None,
            state: None,
            in_sync: false,
            drained,
            versions: None,
            keys: Vec::new(),
            link: path,
            second_link: None,
            active_link: 1,
            lan: path,
            lan_state: LanState::Untested,
        };
        MemberStatus { peers: vec![peer], ..member("primary", None) }
    }

    #[test]
    fn only_what_passes_by_itself_is_waited_for() {
        let peer = NodeName::new("b").unwrap();
        let passes = |why: OrderRefused| passes(&why.to_string(), &beside(false, true, 0));
        assert!(passes(OrderRefused::PeerNotInSync { peer }) && passes(OrderRefused::Busy));
        assert!(!passes(OrderRefused::PeerNotHeard { peer }));
        assert!(!passes(OrderRefused::PeerUnfit { peer, differences: Vec::new() }));
    }

    #[test]
    fn peer_that_restarts_is_waited_for_and_one_that_died_is_not() {
        let peer = NodeName::new("b").unwrap();
        let awaits = |why: OrderRefused, peer: &MemberStatus, waited_s| {
            awaits_restart(&why.to_string(), peer, Duration::from_secs(waited_s))
        };
        let unheard = || OrderRefused::PeerNotHeard { peer };
        assert!(!awaits(unheard(), &beside(false, false, 0), 0), "it fell silent");
        assert!(awaits(unheard(), &beside(true, false, 1), 1), "it was drained, and has ended");
        assert!(!awaits(unheard(), &beside(true, false, 60), 0), "for long");
        assert!(awaits(unheard(), &beside(false, true, 0), 7), "it is back, on one path");
        let drained = || OrderRefused::PeerDrained { peer };
        assert!(awaits(drained(), &beside(true, true, 0), 0), "it is about to end");
        assert!(!awaits(drained(), &beside(true, true, 0), 6), "somebody works on it");
    }
}
