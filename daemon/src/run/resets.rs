//! Restarts the node after one of its devices was reset. DPDK can reopen a port only while no worker polls it.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use admin::{AdminSource, PortStatus};
use config::NodeConfig;
use controlplane::{NodeState, RoleCommand};
use crossbeam::channel::Receiver;
use tracing::{info, warn};

use super::{api::Sources, process::Interrupter};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// If both nodes were reset, the backup has left by then, so that it cannot take over while it restarts.
const PRIMARY_DELAY: Duration = Duration::from_secs(3);

/// A handle to the thread, which ends with the NIC monitor or with the workers.
#[derive(Debug)]
pub struct Resets(Arc<AtomicBool>);

impl Resets {
    pub fn start(
        config: &NodeConfig,
        node: Arc<Sources>,
        resets: Receiver<()>,
        main: Interrupter,
    ) -> io::Result<Resets> {
        // By then, the peers have drawn their conclusions, so the status is current again.
        let settle_time = Duration::from_secs(1)
            + 3 * Duration::from_micros(config.member().detection_timeout_us);
        let links = config.ports().into_iter().filter(|port| port.is_link());
        let links = Vec::from_iter(links.map(|port| port.name.to_owned()));

        let is_due = Arc::new(AtomicBool::new(false));
        let handle = Resets(Arc::clone(&is_due));
        let work = move || {
            if resets.recv().is_err() {
                return;
            }
            thread::sleep(settle_time);
            if await_safe_restart(&node, &links) {
                info!("restarting to reopen the device that was reset");
                is_due.store(true, Ordering::Relaxed);
                main.interrupt();
            }
        };
        thread::Builder::new().name("resets".into()).spawn(work)?;
        Ok(handle)
    }

    /// Returns whether this thread has interrupted the main thread.
    pub fn needs_restart(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Waits until a restart ends no working connection. Returns false if the node stops first.
fn await_safe_restart(node: &Sources, links: &[String]) -> bool {
    let drains_at = Instant::now() + PRIMARY_DELAY;
    let mut has_warned = false;
    while !node.has_stopped() {
        if serves_connections(node, links) == Some(false) {
            return true;
        }

        let drain =
            || node.control(|control, now_us| control.node.command(now_us, RoleCommand::Drain));
        if Instant::now() >= drains_at
            && let Ok(Err(refusal)) = drain()
            && !std::mem::replace(&mut has_warned, true)
        {
            warn!(
                "postponed the restart until a backup can take over or the connections have ended: {refusal}"
            );
        }
        thread::sleep(POLL_INTERVAL);
    }
    false
}

fn serves_connections(node: &Sources, links: &[String]) -> Option<bool> {
    let status = node.status().ok()?;
    let is_primary = node.members().ok()?.iter().any(|member| member.state == NodeState::Primary);
    let mut service_ports = status.ports.iter().filter(|port| !links.contains(&port.name));
    Some(is_primary && status.connections.open > 0 && service_ports.all(is_working))
}

fn is_working(port: &PortStatus) -> bool {
    port.carrier && (port.members.is_empty() || port.members.iter().any(|member| member.active))
}
