//! Decides when a pass is due. While the host is unchanged, this thread sleeps.

use std::io;
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use super::{Warnings, update_with};
use crate::netlink::events::HostEvents;
use crate::netlink::gateways;
use crate::{Plan, masquerading, record};

/// The kernel reports no change of some sysctls, and none of the other nodes' files.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A pass waits this long for the rest of a burst of events, and leaves the CPU to a takeover that has caused them.
const SETTLING_TIME: Duration = Duration::from_millis(100);
/// Limits the share of a core that the passes take on a host whose routes keep changing.
const PAUSE_FACTOR: u32 = 50;

/// Starts the threads that keep the host's settings up to date. Running `nft` can take seconds on a host with many
/// rules, which must delay neither the lease nor a repair.
pub fn start_watching(plan: Plan) -> io::Result<()> {
    let events = HostEvents::subscribe()?;
    let (notify, changes) = mpsc::sync_channel(1);

    thread::Builder::new().name("hf-forwarding".into()).spawn(move || watch(&events, &notify))?;
    thread::Builder::new()
        .name("hf-nat".into())
        .spawn(move || masquerading::watch(&plan, &changes))?;
    Ok(())
}

fn watch(events: &HostEvents, notify: &SyncSender<()>) -> ! {
    let mut problems = Warnings::new();
    let mut reads_table = true;
    let mut pause = SETTLING_TIME;
    let mut due = Instant::now();
    let mut routers = None;

    loop {
        let seen = events.wait(due.saturating_duration_since(Instant::now()));
        if seen.firewall || seen.interfaces {
            let _pending = notify.try_send(());
        }

        if seen.routers {
            routers = None;
        }

        let started = Instant::now();
        reads_table |= seen.own_table;
        if seen.interfaces || seen.settings {
            due = due.min(started + pause);
        }
        if !seen.own_table && started < due {
            continue;
        }

        let result = update_with(reads_table, |_| {});
        reads_table = result.is_err();
        pause = (PAUSE_FACTOR * started.elapsed()).clamp(SETTLING_TIME, RETRY_INTERVAL);

        // With the switch for all interfaces, the kernel no longer leaves a dead router by itself.
        let watches_routers = record::recorded().ipv6;
        if watches_routers {
            routers = routers.or_else(|| gateways::advertised_routes().ok());
            gateways::leave_dead_routers(routers.as_deref().unwrap_or_default());
        }
        let interval = if reads_table || watches_routers { RETRY_INTERVAL } else { INTERVAL };
        due = Instant::now() + interval;

        let current = result.unwrap_or_else(|error| {
            [format!("cannot update the host's forwarding settings; retrying: {error:#}")].into()
        });
        for problem in current.difference(&problems) {
            eprintln!("holdfast: {problem}");
        }
        problems = current;
    }
}
