//! What the checks say happened to the servers behind relays, as log lines and for `holdfast events`.

use controlplane::Severity;
use engine::config::PoolConfig;
use tracing::{error, info, warn};
use worker::Event;

use super::api::EventLog;

/// Logs and keeps one of these events.
pub fn tell(worker: u16, at_us: u64, event: &Event, pools: &[PoolConfig], kept: &EventLog) {
    let Some((severity, name, text)) = describe(event, pools) else { return };
    match severity {
        Severity::Info => info!(event = name, worker, at_us, "{text}"),
        Severity::Warning => warn!(event = name, worker, at_us, "{text}"),
        Severity::Error => error!(event = name, worker, at_us, "{text}"),
    }
    kept.push(severity, name, text);
}

fn describe(event: &Event, pools: &[PoolConfig]) -> Option<(Severity, &'static str, String)> {
    let pool_at = |place: u16| pools.get(usize::from(place));
    let pool = |place| pool_at(place).map_or("?", |pool| &pool.name);
    let server = |place, server: u16| {
        let server = pool_at(place).and_then(|pool| pool.backends.get(usize::from(server)));
        format!("{}/{}", pool(place), server.map_or("?", |server| &server.name))
    };
    Some(match *event {
        Event::BackendUp { pool, server: place } => {
            let text = format!("{} is up: it gets clients", server(pool, place));
            (Severity::Info, "backend_up", text)
        }
        Event::BackendDown { pool, server: place, fault } => {
            let text = format!("{} is down: {fault}; others get its clients", server(pool, place));
            (Severity::Warning, "backend_down", text)
        }
        Event::PoolDown { pool: place } => {
            let text = format!(
                "no server of pool \"{}\" is up, so its clients are refused; `holdfast backends` says what is \
                 wrong with each",
                pool(place)
            );
            (Severity::Error, "pool_down", text)
        }
        Event::BackendsUnreachable { pool: place } => {
            let text = format!(
                "this backup reaches no server of pool \"{}\", though the primary does: it could take over, but \
                 not serve; see to its way to them: `holdfast backends` says what it finds",
                pool(place)
            );
            (Severity::Warning, "backends_unreachable", text)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use worker::checks::Fault;

    use super::*;

    #[test]
    fn events_name_the_server_and_what_is_wrong() {
        let server = engine::addr::Endpoint::new(std::net::Ipv4Addr::new(10, 0, 5, 11), 5432);
        let mut pool = PoolConfig::new("db", &[server]);
        pool.backends[0].name = "pg1".into();
        let (pools, kept) = ([pool], EventLog::default());
        let (pool, server, fault) = (0, 0, Fault::Status(503));
        for event in [
            Event::BackendDown { pool, server, fault },
            Event::PoolDown { pool },
            Event::BackendUp { pool, server },
            Event::BackendsUnreachable { pool },
        ] {
            tell(0, 7, &event, &pools, &kept);
        }
        let events = kept.after(0, 10);
        let told: Vec<_> = events.iter().map(|event| (&*event.severity, &*event.name)).collect();
        let expected = [
            ("warning", "backend_down"),
            ("error", "pool_down"),
            ("info", "backend_up"),
            ("warning", "backends_unreachable"),
        ];
        assert_eq!(told, expected);
        assert!(events[0].text.starts_with("db/pg1 is down: HTTP 503;"), "{}", events[0].text);
        assert!(events[1].text.contains("pool \"db\""), "{}", events[1].text);
    }
}
