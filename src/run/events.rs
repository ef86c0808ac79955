//! The log thread: what workers and member say happened, as log lines.
//!
//! Neither formats nor writes anything itself: a poll loop must not wait for a terminal.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use controlplane::Severity;
use crossbeam::channel::{Receiver, Sender};
use engine::config::PoolConfig;
use replication::{GateMode, Role};
use tracing::{debug, error, info, warn};

use super::{api::EventLog, servers};

/// Starts the thread. It keeps the events that operators ask for in `kept` as well, and ends when all
/// senders of both channels are gone. `claims` hears whether this node has the service address. `pools`
/// has the pools of the settings with a number.
///
/// # Errors
/// The system gives no thread.
pub fn start(
    member: Receiver<(u64, controlplane::Event)>,
    workers: Receiver<(u16, u64, worker::Event)>,
    kept: Arc<EventLog>,
    claims: Option<Sender<bool>>,
    pools: impl Fn(u64) -> Vec<PoolConfig> + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let log = move || {
        let (mut member, mut workers) = (Some(member), Some(workers));
        let mut names = pools(0);
        let silent_member = crossbeam::channel::never();
        let silent_workers = crossbeam::channel::never();
        while member.is_some() || workers.is_some() {
            crossbeam::channel::select! {
                recv(member.as_ref().unwrap_or(&silent_member)) -> event => match event {
                    Ok((at_us, event)) => {
                        member_event(at_us, &event);
                        kept.push(event.severity(), event.name(), event.to_string());
                    }
                    Err(_) => member = None,
                },
                recv(workers.as_ref().unwrap_or(&silent_workers)) -> event => match event {
                    Ok((worker, at_us, event)) => {
                        if let worker::Event::Directive(directive) = &event {
                            names = pools(directive.settings);
                        }
                        worker_event(worker, at_us, &event, &names, &kept);
                        let serves = claims.as_ref().zip(serves(&event));
                        let _gone = serves.map(|(claims, serves)| claims.send(serves));
                    }
                    Err(_) => workers = None,
                },
            }
        }
    };
    thread::Builder::new().name("log".into()).spawn(log)
}

/// Whether the node has claimed the service address, or does not serve; nothing if that stays as it was.
fn serves(event: &worker::Event) -> Option<bool> {
    match event {
        worker::Event::Claimed { .. } => Some(true),
        worker::Event::Directive(directive) if !matches!(directive.role, Role::Primary(_)) => {
            Some(false)
        }
        _ => None,
    }
}

fn member_event(at_us: u64, event: &controlplane::Event) {
    let name = event.name();
    match event.severity() {
        Severity::Info => info!(event = name, at_us, "{event}"),
        Severity::Warning => warn!(event = name, at_us, "{event}"),
        Severity::Error => error!(event = name, at_us, "{event}"),
    }
}

fn worker_event(
    worker: u16,
    at_us: u64,
    event: &worker::Event,
    pools: &[PoolConfig],
    kept: &EventLog,
) {
    use worker::Event;
    match event {
        Event::Directive(directive) => {
            let role = match directive.role {
                Role::Spare => "spare",
                Role::Joining => "joining",
                Role::Backup => "backup",
                Role::Primary(GateMode::Confirmed) => "primary, gate confirmed",
                Role::Primary(GateMode::Open) => "primary, gate open",
            };
            let (epoch, silent) = (directive.epoch.0, directive.silent);
            debug!(event = "directive", worker, at_us, epoch, silent, "worker is {role}");
        }
        Event::Stalled { for_us } => {
            debug!(event = "stalled", worker, at_us, for_us, "poll loop stood still");
        }
        Event::LogApplied { epoch, records, took_us } => info!(
            event = "log_applied",
            worker,
            at_us,
            epoch = epoch.0,
            records,
            took_us,
            "the rest of the log is applied"
        ),
        Event::Claimed { epoch } => {
            info!(event = "claimed", worker, at_us, epoch = epoch.0, "service address claimed");
        }
        Event::FirstPacket { after_us } => {
            info!(event = "first_packet", worker, at_us, after_us, "first packet of the service");
        }
        Event::LastKick { after_us, kicked } => {
            info!(event = "last_kick", worker, at_us, after_us, kicked, "all connections kicked");
        }
        Event::Replayed { frames, logged, took_us } => info!(
            event = "replayed",
            worker, at_us, frames, logged, took_us, "what clients had sent meanwhile is taken in"
        ),
        Event::NotFlooded => warn!(
            event = "not_flooded",
            worker,
            at_us,
            "the primary hears clients and this node does not: the switch sends what is for the \
             virtual MAC to one port; see `ingress` in docs/clusters.md"
        ),
        Event::AddressConflict { address, mac } => warn!(
            event = "address_conflict",
            worker,
            at_us,
            %address,
            %mac,
            "another host has the service address {address}: clients that believe {mac} do not reach \
             the service; take the address from that host"
        ),
        Event::NoBackend { pool, clients } => {
            let pool = pools.get(usize::from(*pool)).map_or("?", |pool| &pool.name);
            let text = no_backend(pool, *clients);
            warn!(event = "no_backend", worker, at_us, pool, clients, "{text}");
            kept.push(Severity::Warning, "no_backend", text);
        }
        Event::BackendUp { .. }
        | Event::BackendDown { .. }
        | Event::PoolDown { .. }
        | Event::BackendsUnreachable { .. } => servers::tell(worker, at_us, event, pools, kept),
        Event::DigestMismatch(mismatch) => {
            error!(event = "digest_mismatch", worker, at_us, "{mismatch}");
        }
        Event::RecordRefused { shard, reason } => error!(
            event = "record_refused",
            worker,
            at_us,
            shard,
            "a record of the log can't be applied: {reason}; run the same release on both nodes"
        ),
        Event::GateDiscarded { packets } => {
            info!(event = "gate_discarded", worker, at_us, packets, "packets of an ended role");
        }
    }
}

fn no_backend(pool: &str, clients: u64) -> String {
    let refused =
        if clients == 1 { "1 client was".into() } else { format!("{clients} clients were") };
    format!(
        "{refused} refused since no server of pool \"{pool}\" accepted a connection; see to it that they \
         run and are reached: `holdfast backends` lists them"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_clients_are_kept_for_operators_with_their_pool() {
        let (member, members) = crossbeam::channel::unbounded();
        let (worker, workers) = crossbeam::channel::unbounded();
        let kept = Arc::new(EventLog::default());
        let pools = |_| ["web", "db"].map(|name| PoolConfig::new(name, &[])).into();
        let thread = start(members, workers, Arc::clone(&kept), None, pools).unwrap();
        worker.send((0, 7, worker::Event::NoBackend { pool: 1, clients: 1 })).unwrap();
        worker.send((0, 8, worker::Event::NoBackend { pool: 1, clients: 20 })).unwrap();
        drop((worker, member));
        thread.join().unwrap();
        let events = kept.after(0, 10);
        let told = events.iter().map(|event| (event.severity.as_str(), event.name.as_str()));
        assert_eq!(told.collect::<Vec<_>>(), [("warning", "no_backend"); 2]);
        assert!(events[0].text.starts_with("1 client was refused"), "{}", events[0].text);
        assert!(events[1].text.starts_with("20 clients were refused"), "{}", events[1].text);
        assert!(events[1].text.contains("pool \"db\""), "{}", events[1].text);
    }
}
