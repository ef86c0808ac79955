//! The logging thread. It formats member and worker events, so that a poll loop never blocks on a terminal.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use contract::{GateMode, Role};
use controlplane::Severity;
use crossbeam::channel::{Receiver, Sender};
use engine::settings::PoolSettings;
use worker::{Event, events::Origin};

use super::{api::EventLog, limits};

/// The services and pools to which events refer by index.
#[derive(Clone, Debug, Default)]
pub struct Names {
    pub services: Vec<String>,
    pub pools: Vec<PoolSettings>,
}

/// Logs with a severity that is known only at run time.
macro_rules! log_at {
    ($severity:expr, $($rest:tt)+) => {
        match $severity {
            Severity::Info => tracing::info!($($rest)+),
            Severity::Warning => tracing::warn!($($rest)+),
            Severity::Error => tracing::error!($($rest)+),
        }
    };
}

/// Starts the thread, which exits when both channels close. Events are stored in `history` for `holdfast events`.
/// `claims` receives changes of VIP ownership. `names` looks up a settings number.
pub fn start(
    groups: u8,
    member: Receiver<runner::Stamped>,
    workers: Receiver<worker::events::Stamped>,
    history: Arc<EventLog>,
    claims: Option<Sender<bool>>,
    names: impl Fn(u64) -> Names + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let log = move || {
        // Each group changes its settings at its own time.
        let mut names_by_group = vec![names(0); groups.into()];
        let mut log_worker_event = |(origin, at_us, event): worker::events::Stamped| {
            let group_names = &mut names_by_group[usize::from(origin.group.unwrap_or(0))];
            if let Event::Directive(directive) = &event {
                *group_names = names(directive.settings);
            }

            let group = origin.group.filter(|_| groups > 1);
            worker_event(Origin { group, ..origin }, at_us, event, group_names, &history);
            if let Some(claims) = &claims
                && let Some(serves) = ownership_change(&event)
            {
                let _gone = claims.send(serves);
            }
        };

        // A closed channel is always ready, so it is replaced with one that never is.
        let mut member = Some(member);
        let mut workers = Some(workers);
        let never_member = crossbeam::channel::never();
        let never_workers = crossbeam::channel::never();
        while member.is_some() || workers.is_some() {
            crossbeam::channel::select! {
                recv(member.as_ref().unwrap_or(&never_member)) -> event => match event {
                    Ok((group, at_us, event)) => {
                        let group = (groups > 1).then_some(group);
                        log_at!(event.severity(), event = event.name(), group, at_us, "{event}");
                        history.push(group, event.severity(), event.name(), event.to_string());
                    }
                    Err(_) => member = None,
                },
                recv(workers.as_ref().unwrap_or(&never_workers)) -> event => match event {
                    Ok(stamped) => log_worker_event(stamped),
                    Err(_) => workers = None,
                },
            }
        }
    };

    thread::Builder::new().name("log".into()).spawn(log)
}

/// Returns `Some(true)` if the node claimed the VIP, `Some(false)` if it is not primary, or `None` for no change.
fn ownership_change(event: &Event) -> Option<bool> {
    match event {
        Event::Claimed { .. } => Some(true),
        Event::Directive(directive) if !matches!(directive.role, Role::Primary(_)) => Some(false),
        _ => None,
    }
}

/// Logs a worker event. Each match arm lists the severity, name, fields and text.
fn worker_event(
    Origin { worker, group }: Origin,
    at_us: u64,
    event: Event,
    Names { services, pools }: &Names,
    history: &EventLog,
) {
    macro_rules! log {
        ($level:ident $name:literal: $($rest:tt)+) => {
            tracing::$level!(event = $name, group, worker, at_us, $($rest)+)
        };
    }

    // Events about backends' health have their own log target, and appear in `holdfast events`.
    macro_rules! health {
        ($severity:ident $name:literal: $($text:tt)+) => {{
            let severity = Severity::$severity;
            let text = format!($($text)+);
            log_at!(severity, target: "holdfast::run::servers", event = $name, group, worker, at_us, "{text}");
            history.push(group, severity, $name, text);
        }};
    }

    let service_name = |index: u16| services.get(usize::from(index)).map_or("?", String::as_str);
    let pool_at = |index: u16| pools.get(usize::from(index));
    let pool_name = |index| pool_at(index).map_or("?", |pool| &pool.name);
    let backend_name = |index, backend: u16| {
        let backend = pool_at(index).and_then(|pool| pool.backends.get(usize::from(backend)));
        format!("{}/{}", pool_name(index), backend.map_or("?", |backend| &backend.name))
    };

    match event {
        Event::Directive(new) => log!(debug "directive":
            epoch = new.epoch.0, silent = new.silent, "worker role set to {}", role_name(new.role)),
        Event::Stalled { for_us } => {
            let text = format!(
                "worker {worker} stalled for {} ms, which can delay clients; look for other load on its core, or a \
                 paused machine",
                for_us / 1000
            );
            log!(warn "stalled": for_us, "{text}");
            history.push(group, Severity::Warning, "stalled", text);
        }
        Event::LogApplied { epoch, records, took_us } => log!(info "log_applied":
            epoch = epoch.0, records, took_us, "remaining log records applied"),
        Event::Resumed { forwarded, lost, age_us } => log!(warn "resumed_outdated":
            forwarded, lost, age_us,
            "started from outdated state: known forwarded connections continue, and all others are reset"),
        Event::Claimed { epoch } => log!(info "claimed":
            epoch = epoch.0, "service address claimed"),
        Event::FirstPacket { after_us } => log!(info "first_packet":
            after_us, "first service packet sent"),
        Event::LastKick { after_us, kicked } => log!(info "last_kick":
            after_us, kicked, "all connections kicked"),
        Event::FloodBufferDrained { frames, logged, took_us } => log!(info "replayed":
            frames, logged, took_us, "client frames from the flood buffer processed"),
        Event::NotFlooded => log!(warn "not_flooded":
            "the primary receives client frames but this node does not: the switch sends frames for the virtual MAC \
             to only one port; see docs/flood-mode.md"),
        Event::AddressConflict { address, mac } => log!(warn "address_conflict": %address, %mac,
            "another host is using the service address {address}: clients that resolve it to {mac} cannot reach the \
             service; remove the address from that host or, if it is a backend of a direct pool, set \
             net.ipv4.conf.all.arp_ignore=1 on it"),
        Event::DigestMismatch(mismatch) => log!(error "digest_mismatch": "{mismatch}"),
        Event::RecordRefused { shard, reason } => log!(error "record_refused": shard,
            "cannot apply a log record: {reason}; run the same release on both nodes"),
        Event::GateDiscarded { packets } => log!(info "gate_discarded":
            packets, "gated packets discarded after a role change"),
        Event::NoBackend { pool, clients } => {
            let text = no_backend(pool_name(pool), clients);
            log!(warn "no_backend": pool = pool_name(pool), clients, "{text}");
            history.push(group, Severity::Warning, "no_backend", text);
        }
        Event::LimitReached { limit, index, clients } => {
            let name = if limit.is_of_pool() { pool_name(index) } else { service_name(index) };
            let (key, _) = limits::key_and_remedy(limit);
            let text = limits::warning(limit, name, clients);
            log!(warn "limit_reached": key, name, clients, "{text}");
            history.push(group, Severity::Warning, "limit_reached", text);
        }
        Event::BuffersLow { service, is_service_limit } => {
            let name = service_name(service);
            let key = if is_service_limit { "max_buffer_mib" } else { "cluster.buffer_mib" };
            let text = format!(
                "buffers are low, which slows down the largest transfers; service {name:?} holds the most; raise {key}"
            );
            log!(warn "buffers_low": key, name, "{text}");
            history.push(group, Severity::Warning, "buffers_low", text);
        }
        Event::Overloaded { service } => {
            let name = service_name(service);
            let text = format!(
                "the node is overloaded, which slows down service {name:?}; check the load of its cores and NICs"
            );
            log!(warn "overloaded": name, "{text}");
            history.push(group, Severity::Warning, "overloaded", text);
        }
        Event::SilentPeersReset { connections } => {
            let text = format!(
                "{connections} connections to unresponsive peers were reset to free their buffers; raise cluster.buffer_mib or max_buffer_mib to keep such connections"
            );
            log!(warn "silent_peers_reset": connections, "{text}");
            history.push(group, Severity::Warning, "silent_peers_reset", text);
        }
        Event::BackendUp { pool, backend } => health!(Info "backend_up":
            "{} is up and accepting new connections", backend_name(pool, backend)),
        Event::BackendDown { pool, backend, fault } => health!(Warning "backend_down":
            "{} is down: {fault}; new clients go to other backends", backend_name(pool, backend)),
        Event::BackendStale { pool, backend, cause } => health!(Error "backend_stale":
            "{0} is stale ({1}) and gets no clients, so connections are unprotected; resynchronize its data, then run \
             `holdfast backends enable {0}`", backend_name(pool, backend), cause.name()),
        Event::PoolDown { pool } => health!(Error "pool_down":
            "all backends of pool \"{}\" are down, so its clients are refused; run `holdfast backends` to see the \
             cause for each", pool_name(pool)),
        Event::BackendsUnreachable { pool } => health!(Warning "backends_unreachable":
            "this backup cannot reach any backend of pool \"{}\", although the primary can, so it could not serve the \
             pool after a takeover; check its connectivity to the backends and run `holdfast backends` for details", pool_name(pool)),
    }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Spare => "spare",
        Role::Joining => "joining",
        Role::Backup => "backup",
        Role::Primary(GateMode::Confirmed) => "primary, gate confirmed",
        Role::Primary(GateMode::Open) => "primary, gate open",
    }
}

fn no_backend(pool: &str, clients: u64) -> String {
    let refused =
        if clients == 1 { "1 client was".into() } else { format!("{clients} clients were") };
    format!(
        "{refused} refused because no backend of pool \"{pool}\" accepted a connection; check that the backends are \
         running and reachable, and run `holdfast backends` to list them"
    )
}

#[cfg(test)]
mod tests {
    use worker::{checks::Fault, events::Limit};

    use super::*;

    const ORIGIN: Origin = Origin { worker: 0, group: None };

    #[test]
    fn no_backend_events_are_recorded_with_pool_name() {
        let (member, members) = crossbeam::channel::unbounded();
        let (worker, workers) = crossbeam::channel::unbounded();
        let history = Arc::new(EventLog::default());
        let pools = ["web", "db"].map(|name| PoolSettings::new(name, &[]));
        let names = move |_| Names { pools: pools.to_vec(), ..Names::default() };
        let thread = start(1, members, workers, Arc::clone(&history), None, names).unwrap();
        worker.send((ORIGIN, 7, Event::NoBackend { pool: 1, clients: 1 })).unwrap();
        worker.send((ORIGIN, 8, Event::NoBackend { pool: 1, clients: 20 })).unwrap();
        drop((worker, member));
        thread.join().unwrap();
        let events = history.after(0, 10);
        let listed = events.iter().map(|event| (event.severity.as_str(), event.name.as_str()));
        assert_eq!(listed.collect::<Vec<_>>(), [("warning", "no_backend"); 2]);
        assert!(events[0].text.starts_with("1 client was refused"), "{}", events[0].text);
        assert!(events[1].text.starts_with("20 clients were refused"), "{}", events[1].text);
        assert!(events[1].text.contains("pool \"db\""), "{}", events[1].text);
    }

    #[test]
    fn limit_events_name_the_key_and_its_service_or_pool() {
        let names =
            Names { services: vec!["web".into()], pools: vec![PoolSettings::new("db", &[])] };
        for (limit, owner, key) in [
            (Limit::Backlog, "service \"web\"", "cluster.service.backlog"),
            (Limit::SourcePorts, "pool \"db\"", "cluster.pool.source"),
        ] {
            let history = EventLog::default();
            let event = Event::LimitReached { limit, index: 0, clients: 3 };
            worker_event(ORIGIN, 7, event, &names, &history);
            let text = &history.after(0, 1)[0].text;
            assert!(text.starts_with(owner) && text.contains(key), "{text}");
        }
    }

    #[test]
    fn health_events_name_the_backend_and_the_fault() {
        let backend = engine::addr::Endpoint::new(std::net::Ipv4Addr::new(10, 0, 5, 11), 5432);
        let mut pool = PoolSettings::new("db", &[backend]);
        pool.backends[0].name = "pg1".into();
        let names = Names { pools: vec![pool], ..Names::default() };
        let history = EventLog::default();
        let (pool, backend, fault) = (0, 0, Fault::Status(503));
        for event in [
            Event::BackendDown { pool, backend, fault },
            Event::PoolDown { pool },
            Event::BackendUp { pool, backend },
            Event::BackendsUnreachable { pool },
        ] {
            worker_event(ORIGIN, 7, event, &names, &history);
        }
        let events = history.after(0, 10);
        let listed: Vec<_> = events.iter().map(|event| (&*event.severity, &*event.name)).collect();
        let expected = [
            ("warning", "backend_down"),
            ("error", "pool_down"),
            ("info", "backend_up"),
            ("warning", "backends_unreachable"),
        ];
        assert_eq!(listed, expected);
        assert!(events[0].text.starts_with("db/pg1 is down: HTTP 503;"), "{}", events[0].text);
        assert!(events[1].text.contains("pool \"db\""), "{}", events[1].text);
    }
}
