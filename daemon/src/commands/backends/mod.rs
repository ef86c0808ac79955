//! `holdfast backends`: lists and controls the backends of a running node.

mod timing;

use std::{io::Write, process::ExitCode};

use admin::{
    AdminClient, BackendCommand, BackendHealth, BackendStatus, Counters, GroupStatus, PoolStatus,
    UnreachedGroup,
};
use anyhow::{Context, bail, ensure};

use crate::{
    cli::{BackendsAction, BackendsArgs},
    commands::{node_socket, status},
    exit,
    output::{
        self,
        text::{self, Table},
    },
};

/// Lists the backends of all pools, or sends the node a command for one backend.
pub fn backends(args: &BackendsArgs) -> anyhow::Result<ExitCode> {
    let command = backend_command(args)?;
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    if let Some(command) = command {
        let result = client.backend_command(&command).map_err(|error| status::failure(&error))?;
        let text = if args.json {
            serde_json::to_string(&result)?
        } else {
            describe(&result, obstacle(&client, &result))
        };
        writeln!(output::stdout(), "{text}")?;
        let is_complete = result.elsewhere.is_empty();
        return Ok(if is_complete { ExitCode::SUCCESS } else { exit::PROBLEM.into() });
    }
    let status = client.status().map_err(|error| status::failure(&error))?;
    let pools = &status.pools;
    let text = match (args.json, status.knows_counts()) {
        (true, true) => serde_json::to_string(pools)? + "\n",
        (true, false) => {
            let mut json = serde_json::to_value(pools)?;
            status::summary::clear_backend_counts(&mut json);
            format!("{json}\n")
        }
        (false, knows_counts) => {
            render(pools, knows_counts)
                + &weight_mismatches(pools, &status.groups)
                + &missing_groups(&status.groups)
                + &timing::render(pools)
        }
    };
    output::stdout().write_all(text.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// Builds the backend command from the arguments. Returns `None` for `list`.
fn backend_command(args: &BackendsArgs) -> anyhow::Result<Option<BackendCommand>> {
    use BackendsAction::{Disable, Drain, Enable, List, Undrain, Weight};
    let weight = match (args.action, args.weight) {
        (List, _) => {
            ensure!(args.backend.is_none(), "'list' shows all backends: omit POOL/BACKEND");
            return Ok(None);
        }
        (Weight, None) => {
            bail!("missing weight; usage: holdfast backends weight POOL/BACKEND 0..256")
        }
        (Weight, weight) => weight,
        (_, Some(weight)) => bail!(
            "unexpected argument {weight}: only 'holdfast backends weight POOL/BACKEND' takes a weight"
        ),
        (Drain | Disable, None) => Some(0),
        (Undrain | Enable, None) => None,
    };
    let name = args.backend.as_deref().and_then(|name| name.split_once('/'));
    let (pool, backend) =
        name.context("missing or invalid backend: expected POOL/BACKEND, e.g. postgres/pg1")?;
    let (pool, backend) = (pool.to_owned(), backend.to_owned());
    let reset = args.action == Disable;
    let clear_stale = args.action == Enable;
    Ok(Some(BackendCommand {
        pool,
        backend,
        weight,
        reset,
        clear_stale,
        removed: false,
        elsewhere: Vec::new(),
    }))
}

/// Returns why a weight alone gives a backend no clients, if it does not.
fn obstacle(client: &AdminClient, command: &BackendCommand) -> Option<&'static str> {
    let status = client.status().ok().filter(|_| !command.clear_stale)?;
    if status.member.held_pools.contains(&command.pool) {
        return Some("its pool is held and receives no connections; see `holdfast status`");
    }

    let pool = status.pools.iter().find(|pool| pool.name == command.pool)?;
    let mut backends = pool.backends.iter().filter(|backend| backend.name == command.backend);
    backends
        .any(|backend| backend.stale.is_some())
        .then_some("is stale and receives no connections; see `holdfast backends`")
}

fn describe(command: &BackendCommand, obstacle: Option<&str>) -> String {
    let BackendCommand { pool, backend, weight, reset, elsewhere, .. } = command;
    let clients = match weight.unwrap_or_default() {
        0 if command.removed => "was removed and receives no new connections".to_owned(),
        0 => "receives no new connections".to_owned(),
        weight => match obstacle {
            Some(obstacle) => format!("has weight {weight}, but {obstacle}"),
            None => format!("receives new connections with weight {weight}"),
        },
    };
    let connections = if *reset { "; its connections were reset" } else { "" };
    let missed = |UnreachedGroup { group, primary }: &UnreachedGroup| {
        let node = primary.as_deref().unwrap_or("its primary");
        format!(
            "\nNOT applied in group {group}: its primary is unreachable; run the same command on {node}"
        )
    };
    format!("{pool}/{backend} {clients}{connections}")
        + &elsewhere.iter().map(missed).collect::<String>()
}

/// Returns a line for each group that the counts do not cover.
fn missing_groups(groups: &[GroupStatus]) -> String {
    let mut text = String::new();
    for group in groups.iter().filter(|group| !group.member.state.holds_service()) {
        let primary = text::printable(group.member.primary.as_deref().unwrap_or("its primary"));
        text +=
            &format!("group {} is not counted; run this command on {primary} too\n", group.group);
    }
    text
}

/// Returns a line for each backend whose weight in some group differs from the weight shown in the table.
fn weight_mismatches(pools: &[PoolStatus], groups: &[GroupStatus]) -> String {
    let mut text = String::new();
    for group in groups.iter().filter(|group| group.member.pair_in_sync || group.serving) {
        for (pool, own) in pools.iter().zip(&group.pools) {
            for (shown, backend) in pool.backends.iter().zip(&own.backends) {
                if shown.weight != backend.weight {
                    text += &format!(
                        "{}/{} has weight {} in group {}: repeat the last command\n",
                        own.name, backend.name, backend.weight, group.group
                    );
                }
            }
        }
    }
    text
}

fn render(pools: &[PoolStatus], knows_counts: bool) -> String {
    if pools.is_empty() {
        return "no pools are configured; add a [[cluster.pool]] and a service of kind \"relay\"\n"
            .into();
    }
    let mut table = Table::with_headings(&[
        "POOL",
        "BACKEND",
        "ADDRESS",
        "WEIGHT",
        "HEALTH",
        "FOR",
        "CONNECTIONS",
        "OPENED",
        "FAILED",
        "TO",
        "FROM",
    ]);
    let rows = pools.iter().flat_map(|pool| pool.backends.iter().map(move |b| (pool, b)));
    for (pool, backend) in rows {
        let total = |text| text::if_known(knows_counts && !backend.removed, text);
        table.row([
            pool.name.clone(),
            backend.name.clone(),
            backend.address.clone(),
            text::if_known(knows_counts, weight(backend)),
            health(backend),
            since(backend),
            text::if_known(knows_counts, text::count(backend.connections)),
            total(text::count(backend.opened)),
            total(text::count(backend.failed)),
            total(text::bytes(backend.bytes_to)),
            total(text::bytes(backend.bytes_from)),
        ]);
    }

    let mut text = table.render(0);
    for pool in pools {
        if pool.backends.is_empty() {
            text += &format!("{} has no backends, so its clients are refused\n", pool.name);
        }
        text += &(replays(pool) + &standby(pool) + &refused(pool));
        text.extend(warnings(pool).map(|line| line + "\n"));
    }
    if !knows_counts {
        text += "the counts are unknown, because this node does not hold the connections; run this command on the primary\n";
    }
    text
}

/// Returns a warning for each backend that fails real clients, unless its health already explains that.
pub fn warnings(pool: &PoolStatus) -> impl Iterator<Item = String> {
    pool.backends.iter().filter_map(|backend| {
        if let Some(timeout) = &backend.unanswered {
            return Some(format!("NO RETURN ROUTE: {}", text::printable(&timeout.problem)));
        }
        let is_down = backend.health.as_ref().is_some_and(|health| health.state == "down");
        let problem = backend.failing.as_ref().filter(|_| !is_down)?;
        Some(format!("FAILING: {}/{} {}", pool.name, backend.name, text::printable(problem)))
    })
}

/// Returns a line with the pool's replay totals, or an empty string if replay is off.
fn replays(pool: &PoolStatus) -> String {
    let total = |name| Some(format!("{} {name}", text::count(*pool.counters.get(name)?)));
    let totals: Option<Vec<_>> =
        ["covered", "replayed", "uncovered", "diverged"].into_iter().map(total).collect();
    let Some(totals) = totals else { return String::new() };
    format!("replay of {}: {}{}\n", pool.name, totals.join(", "), causes(&pool.replay_causes))
}

/// Returns a line with the pool's protected and unprotected connections and one for each stale backend, or an empty
/// string if the pool has no standby.
fn standby(pool: &PoolStatus) -> String {
    let Some(standby) = &pool.standby else { return String::new() };
    let [protected, unprotected] = [standby.protected, standby.unprotected].map(text::count);
    let (pool_name, causes) = (&pool.name, causes(&standby.causes));
    let remedy = |BackendStatus { name, .. }: &BackendStatus| {
        format!(
            "{pool_name}/{name} has missed writes and gets no clients. Resynchronize its data, then run: \
             holdfast backends enable {pool_name}/{name}\n"
        )
    };
    let stale = Vec::from_iter(pool.backends.iter().filter(|backend| backend.stale.is_some()));
    let remedies = if stale.len() > 1 {
        format!(
            "{pool_name} gets no clients, because Holdfast cannot tell which backend has the current data. Choose one, \
             then run: holdfast backends enable {pool_name}/BACKEND\n"
        )
    } else {
        stale.into_iter().map(remedy).collect()
    };
    format!(
        "standby of {pool_name}: {protected} protected, {unprotected} unprotected{causes}\n{remedies}"
    )
}

fn causes(counts: &Counters) -> String {
    let cause = |(cause, count): (&String, &u64)| {
        format!("{} {}", text::count(*count), text::printable(cause))
    };
    let causes: Vec<_> = counts.iter().map(cause).collect();
    if causes.is_empty() { String::new() } else { format!("; causes: {}", causes.join(", ")) }
}

fn weight(backend: &BackendStatus) -> String {
    let backup = if backend.backup { " backup" } else { "" };
    format!("{}{backup}{}", backend.weight, if backend.writer { " writer" } else { "" })
}

/// Returns the health state and any failure reason, or `-` if the backend has no health check. A stale or removed
/// backend is shown as such, whatever its health.
pub fn health(backend: &BackendStatus) -> String {
    if backend.removed {
        return "removed".into();
    }
    if backend.unused {
        return "unused".into();
    }
    if let Some(cause) = &backend.stale {
        return format!("stale: {}", text::printable(cause));
    }
    match &backend.health {
        None => "-".into(),
        Some(BackendHealth { state, reason: None, .. }) => state.clone(),
        Some(BackendHealth { state, reason: Some(reason), .. }) => format!("{state}: {reason}"),
    }
}

fn since(backend: &BackendStatus) -> String {
    let for_us = backend.health.as_ref().and_then(|health| health.for_us);
    for_us.map_or_else(|| "-".into(), text::duration_us)
}

/// Returns a line for each reason why the pool refused clients, with the count and a remedy.
fn refused(pool: &PoolStatus) -> String {
    let line = |(name, count): (&String, &u64)| {
        let description = describe_counter(name).filter(|_| *count > 0)?;
        Some(format!("clients of {}: {} {description}\n", pool.name, text::count(*count)))
    };
    pool.counters.iter().filter_map(line).collect()
}

/// Describes a pool counter of clients that were not served. Unknown counters, which a node running another release may
/// report, are described by their names.
fn describe_counter(counter: &str) -> Option<String> {
    let description = match counter {
        "opened" | "retried" | "queued" | "covered" | "replayed" | "uncovered" => return None,
        "diverged" => {
            "reset: the next backend's response differed (see the causes above). Make sure that all backends have the \
             same content and file times"
        }
        "no_backend" => "refused: no backend accepted the connection. See HEALTH and FAILED above",
        "no_port" => {
            "refused: the node ran out of source ports or connection slots. Add addresses to the pool's 'source', or \
             raise cluster.max_connections"
        }
        "queue_timeouts" => {
            "refused: all backends stayed full for the pool's 'queue_ms'. Raise 'max_connections', or add a backend"
        }
        "no_route" => {
            "refused: no route matches the requested server name. Add a route, or give the service a default 'pool'"
        }
        "proxy_refused" => {
            "refused: a proxy in 'proxy_from' sent no PROXY header, or the client in the header is denied. Configure \
             the proxy to send the header, and check 'allow' and 'deny'"
        }
        other => return Some(other.replace('_', " ")),
    };
    Some(description.into())
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};
    use engine::pool::{PoolCounts, ReplayCounts};

    use super::*;

    fn pool(name: &str) -> PoolStatus {
        PoolStatus { name: name.into(), ..PoolStatus::default() }
    }

    fn backend(name: &str) -> BackendStatus {
        BackendStatus { name: name.into(), ..BackendStatus::default() }
    }

    fn parse(line: &str) -> BackendsArgs {
        let command = BackendsArgs::augment_args(clap::Command::new("backends"));
        let words = std::iter::once("backends").chain(line.split_whitespace());
        BackendsArgs::from_arg_matches(&command.get_matches_from(words))
            .expect("arguments are valid")
    }

    #[test]
    fn arguments_build_a_command_or_report_an_error() {
        let command_for = |line: &str| backend_command(&parse(line));
        assert_eq!(command_for("").unwrap(), None);
        let drained = command_for("drain db/pg1").unwrap().unwrap();
        assert_eq!((&*drained.pool, &*drained.backend, drained.weight), ("db", "pg1", Some(0)));
        assert!(!drained.reset && command_for("disable db/pg1").unwrap().unwrap().reset);
        assert_eq!(command_for("enable db/pg1").unwrap().unwrap().weight, None);
        let clears = |line| command_for(line).unwrap().unwrap().clear_stale;
        assert!(clears("enable db/pg1") && !clears("undrain db/pg1") && !clears("weight db/pg1 1"));
        assert_eq!(command_for("weight db/pg1 7").unwrap().unwrap().weight, Some(7));
        for (line, part) in [
            ("drain", "POOL/BACKEND"),
            ("drain pg1", "postgres/pg1"),
            ("weight db/pg1", "missing weight"),
            ("drain db/pg1 7", "weight POOL/BACKEND"),
            ("list db/pg1", "omit"),
        ] {
            let message = command_for(line).unwrap_err().to_string();
            assert!(message.contains(part), "{line}: {message}");
        }
    }

    #[test]
    fn lists_backends_and_refused_clients() {
        let mut pool = pool("db");
        pool.backends.push(BackendStatus {
            address: "10.0.5.11:5432".into(),
            weight: 1,
            backup: true,
            connections: 1200,
            opened: 2000,
            failed: 3,
            bytes_to: 2048,
            bytes_from: 5,
            ..backend("pg1")
        });
        let (state, reason) = ("down".into(), Some("HTTP 503".into()));
        let health =
            Some(BackendHealth { duration_us: None, state, reason, for_us: Some(3_000_000) });
        pool.backends.push(BackendStatus { health, ..backend("pg2") });
        let counts = [("no_backend", 7000), ("no_port", 0), ("opened", 9), ("no_such_thing", 3)];
        pool.counters.extend(counts.map(|(name, count)| (name.to_owned(), count)));
        let text = render(&[pool], true);
        let rows: Vec<Vec<_>> = text.lines().map(|row| row.split_whitespace().collect()).collect();
        let expected = "db pg1 10.0.5.11:5432 1 backup - - 1,200 2,000 3 2.0 KiB 5 B";
        assert_eq!(rows[1].join(" "), expected);
        assert_eq!(rows[2].join(" "), "db pg2 0 down: HTTP 503 3.0 s 0 0 0 0 B 0 B");
        let expected = [
            "clients of db: 7,000 refused: no backend accepted the connection. See HEALTH and FAILED above",
            "clients of db: 3 no such thing",
        ];
        assert_eq!(text.lines().skip(3).collect::<Vec<_>>(), expected);
        assert!(render(&[], true).starts_with("no pools"));
    }

    #[test]
    fn replay_totals_are_shown_with_hint_for_divergence() {
        let counts = ReplayCounts { covered: 4000, replayed: 3, uncovered: 2, diverged: 1 };
        let counters = counts.iter().map(|(name, count)| (name.to_owned(), count)).collect();
        let replay_causes = [("ETag".to_owned(), 1), ("POST".to_owned(), 2)].into();
        let text = render(&[PoolStatus { counters, replay_causes, ..pool("web") }], true);
        let totals = "\nreplay of web: 4,000 covered, 3 replayed, 2 uncovered, 1 diverged; causes: 1 ETag, 2 POST\n";
        assert!(text.contains(totals) && text.contains("clients of web: 1 reset"), "{text}");
        assert_eq!(text.matches("clients of").count(), 1, "{text}");
    }

    #[test]
    fn stale_backend_is_shown_with_its_cause_and_remedy() {
        let standby = admin::StandbyStatus {
            protected: 1,
            unprotected: 2,
            causes: [("body".to_owned(), 3)].into(),
        };
        let backends = vec![BackendStatus { stale: Some("body".into()), ..backend("b") }];
        let text = render(&[PoolStatus { backends, standby: Some(standby), ..pool("disk") }], true);
        for part in
            ["stale: body", "disk: 1 protected, 2 unprotected; causes: 3 body\n", "enable disk/b\n"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn every_refusal_reason_is_shown() {
        let counts =
            PoolCounts { queue_timeouts: 1, no_route: 2, proxy_refused: 3, ..Default::default() };
        let counters = counts.iter().map(|(name, count)| (name.to_owned(), count)).collect();
        let text = render(&[PoolStatus { counters, ..pool("db") }], true);
        for part in ["2 refused: no route", "3 refused: a proxy in", "1 refused: all backends"] {
            assert!(text.contains(&format!("\nclients of db: {part}")), "{part}: {text}");
        }
    }
}
