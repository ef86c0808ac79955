//! Lists the connections that match a filter, and disconnects them.
//!
//! The filter is evaluated here, and the workers only get batches of clients to end. A connection that is opened after
//! the listing is therefore never ended, and a poll loop's work does not depend on the number of matches.

use std::thread;
use std::time::{Duration, Instant};

use admin::{
    ConnPage, ConnRow, DisconnectRequest, Disconnected, Filter, RequestError, Unavailable,
};
use controlplane::Severity;
use engine::shard::OpenClient;
use tracing::info;
use worker::query::{CLIENTS_PER_DISCONNECT, DisconnectBatch, DisconnectOutcome, ListCursor};
use worker::{Query, WakingSender};

use super::long_commands::{Action, Executor, STUCK_PAUSE, STUCK_TIMEOUT};
use super::{Sources, pools, send_query};
use crate::output::text;
use crate::run::api::{filters::Names, rows};

/// The pause after each batch. It keeps the resets and the lines of the connection log below 64,000 per second.
const BATCH_PAUSE: Duration = Duration::from_micros(500);

/// A listed connection.
struct Listed {
    row: ConnRow,
    /// The index of its worker within the group.
    worker: usize,
    open: Option<OpenClient>,
}

/// The open connections of one group that match a filter.
#[derive(Default)]
struct Targets {
    /// Each batch has the index of its worker within the group.
    batches: Vec<(usize, DisconnectBatch)>,
    count: u64,
}

impl Targets {
    /// Adds a connection if it is open and matches, and returns whether it has.
    fn select(&mut self, listed: &Listed, filter: &Filter) -> bool {
        let Some(client) = listed.open.filter(|_| filter.matches(&listed.row)) else {
            return false;
        };
        let shard = listed.row.shard;

        match self.batches.last_mut() {
            Some((_, batch))
                if batch.shard == shard && batch.clients.len() < CLIENTS_PER_DISCONNECT =>
            {
                batch.clients.push(client)
            }
            _ => {
                let clients = [client].into_iter().collect();
                self.batches.push((listed.worker, DisconnectBatch { shard, clients }));
            }
        }
        self.count += 1;
        true
    }
}

impl Sources {
    pub(super) fn names(&self) -> Result<Names, Unavailable> {
        let summaries = self.summaries()?;
        let config = &self.active_config(&summaries).config;
        Ok(Names::new(&config.cluster, pools(&summaries, config)))
    }

    pub(super) fn list_connections(
        &self,
        filter: &Filter,
        limit: usize,
    ) -> Result<ConnPage, RequestError> {
        let names = self.names()?;
        let filter = names.resolve(filter)?;
        let mut unknown = names.unlisted_services(&filter);

        let mut page = ConnPage::default();
        for group in 0..self.groups() {
            self.visit_connections(group, |Listed { row, .. }| {
                unknown.retain(|name| *name != row.service);
                page.total += 1;
                if filter.matches(&row) {
                    page.matched += 1;
                    page.rows.extend((page.rows.len() < limit).then_some(row));
                }
            })?;
        }

        // This is not an error, because a script may be waiting for the connections of a removed service to end.
        page.warnings = unknown.iter().map(|name| names.unknown_service(name)).collect();
        Ok(page)
    }

    pub(super) fn disconnect_all_groups(
        &self,
        filter: &Filter,
        request: &DisconnectRequest,
        limit: usize,
    ) -> Result<Disconnected, RequestError> {
        let names = self.names()?;
        let filter = names.resolve(filter)?;
        let mut unknown = names.unlisted_services(&filter);

        let mut result = Disconnected::default();
        let mut groups = Vec::new();
        for group in 0..self.groups() {
            let mut targets = Targets::default();
            let is_held = self.visit_held(group, |listed| {
                unknown.retain(|name| *name != listed.row.service);
                if targets.select(&listed, &filter) && result.rows.len() < limit {
                    result.rows.push(listed.row);
                }
            })?;
            result.matched += targets.count;
            result.partial |= !is_held;
            groups.push(is_held.then_some(targets));
        }

        if let Some(name) = unknown.first() {
            return Err(RequestError::BadRequest(names.unknown_service(name)));
        }
        if !request.dry_run {
            for (group, targets) in groups.iter().enumerate() {
                self.disconnect_group(group, targets.as_ref(), &request.filter)?;
            }
        } else if groups.iter().all(Option::is_none) {
            let message = "cannot list the connections: this node does not hold them; run this command on the primary";
            return Err(RequestError::Conflict(message.into()));
        }
        Ok(result)
    }

    /// Returns false if this node is not the group's primary.
    pub(super) fn disconnect_for_peer(&self, group: usize, text: &str) -> anyhow::Result<bool> {
        let filter = self.names()?.resolve(&Filter::parse(text)?)?;
        let mut targets = Targets::default();
        let is_held = self.visit_held(group, |listed| _ = targets.select(&listed, &filter))?;
        Ok(is_held && self.disconnect_here(group, &targets, text)?)
    }

    /// Ends a group's connections here or on its primary. `targets` is `None` if this node does not hold them.
    fn disconnect_group(
        &self,
        group: usize,
        targets: Option<&Targets>,
        filter: &str,
    ) -> Result<(), RequestError> {
        let here =
            || targets.map_or(Ok(false), |targets| self.disconnect_here(group, targets, filter));
        let Some(executor) =
            self.execute_anywhere(group, Action::Disconnect(filter.into()), here)?
        else {
            let cause = self.explain_missing_primary()?;
            return Err(RequestError::Conflict(format!(
                "some connections may still be open: {cause}"
            )));
        };

        if let (Executor::Peer, Some(targets)) = (executor, targets) {
            self.report_disconnect(group, targets.count, filter, executor);
        }
        Ok(())
    }

    /// Ends the connections, and waits for the backups. Returns false if this node is not the group's primary.
    fn disconnect_here(
        &self,
        group: usize,
        targets: &Targets,
        filter: &str,
    ) -> Result<bool, RequestError> {
        let mut ended = 0;
        let mut end_all = || {
            for (worker, batch) in &targets.batches {
                if !send_batch(&self.workers_of(group)[*worker], batch)? {
                    return Ok(false);
                }
                ended += batch.clients.len() as u64;
                thread::sleep(BATCH_PAUSE);
            }
            self.wait_until(group, |_| true)
        };
        let outcome = end_all();

        if ended > 0 || outcome == Ok(true) {
            self.report_disconnect(group, ended, filter, Executor::ThisNode);
        }
        outcome.map_err(|Unavailable(cause)| RequestError::Conflict(cause))
    }

    fn report_disconnect(&self, group: usize, count: u64, filter: &str, executor: Executor) {
        let group = (self.groups() > 1).then_some(group as u8);
        let subject = if executor == Executor::Peer { "the primary " } else { "" };
        let selection = if filter.trim().is_empty() { "--all" } else { filter };
        let text = format!("{subject}disconnected {} for {selection:?}", text::connections(count));

        info!(event = "disconnected", group, count, filter, "{text}");
        self.events.push(group, Severity::Info, "disconnected", text);
    }

    /// Like [`Self::visit_connections`], but returns false if this node did not hold the group's connections.
    fn visit_held(&self, group: usize, visit: impl FnMut(Listed)) -> Result<bool, Unavailable> {
        let is_held = || self.members().map(|members| members[group].state.holds_service());
        if !is_held()? {
            return Ok(false);
        }
        self.visit_connections(group, visit)?;
        is_held()
    }

    fn visit_connections(
        &self,
        group: usize,
        mut visit: impl FnMut(Listed),
    ) -> Result<(), Unavailable> {
        let label = (self.groups() > 1).then_some(group as u8);
        for (worker, summary) in self.summaries_of(group)?.iter().enumerate() {
            let loaded = self.configs.get(summary.settings);
            let cluster = &loaded.config.cluster;
            let mut add =
                |row, open| visit(Listed { row: ConnRow { group: label, ..row }, worker, open });

            let mut next = Some(ListCursor::default());
            while let Some(cursor) = next {
                let channel = &self.workers_of(group)[worker];
                let chunk = send_query(channel, |reply| Query::Connections(cursor, reply))?;
                for (shard, listed) in &chunk.connections {
                    add(rows::row(*shard, listed, cluster), listed.open);
                }
                for (shard, listed) in &chunk.forwarded {
                    add(rows::forwarded_row(*shard, listed, cluster), listed.open);
                }
                next = chunk.next;
            }
        }
        Ok(())
    }
}

/// Returns false if the worker does not serve the batch's shard.
fn send_batch(worker: &WakingSender<Query>, batch: &DisconnectBatch) -> Result<bool, Unavailable> {
    let started = Instant::now();
    while started.elapsed() < STUCK_TIMEOUT {
        match send_query(worker, |reply| Query::Disconnect(Box::new(batch.clone()), reply))? {
            DisconnectOutcome::Blocked => thread::sleep(STUCK_PAUSE),
            outcome => return Ok(outcome == DisconnectOutcome::Logged),
        }
    }
    let message = "cannot end all of the connections: replication is stalled; see `holdfast status`, and repeat the command";
    Err(Unavailable(message.into()))
}
