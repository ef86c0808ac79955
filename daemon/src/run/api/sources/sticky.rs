//! Lists and clears sticky clients. A cluster with sticky pools has only one group.

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use admin::{RequestError, StickyCleared, StickyFilter, StickyPage, StickyRow, Unavailable};
use engine::{addr::Addr, settings::PoolSettings};
use tracing::info;
use worker::{
    Query,
    query::{ListCursor, StickyChunk, StickyEntry, StickyRequest},
};

use super::long_commands::{Action, STUCK_PAUSE, STUCK_TIMEOUT};
use super::{Sources, send_query};

impl Sources {
    pub(super) fn list_clients(
        &self,
        filter: &StickyFilter,
        limit: usize,
    ) -> Result<StickyPage, RequestError> {
        let Some(clients) = self.read_table(filter)? else {
            let message = "cannot list the sticky clients: this node does not hold them; run this \
                           command on the primary";
            return Err(RequestError::Conflict(message.into()));
        };
        Ok(clients.page(limit))
    }

    /// Clears clients here or on the primary.
    pub(super) fn clear_clients(
        &self,
        filter: &StickyFilter,
    ) -> Result<StickyCleared, RequestError> {
        // The primary's response has no room for a count.
        let cleared = self.read_table(filter)?.map(|clients| clients.assigned());

        let action = Action::ClearSticky(filter.clone());
        if self.execute_anywhere(0, action, || self.clear_here(filter))?.is_none() {
            let message = "no primary has confirmed that the clients were cleared; run the \
                           command on the primary shown by 'holdfast status'";
            return Err(RequestError::Conflict(message.into()));
        }
        Ok(StickyCleared { cleared })
    }

    /// Returns false if this node is not the primary.
    pub(super) fn clear_here(&self, filter: &StickyFilter) -> Result<bool, RequestError> {
        let request = StickyRequest { clears: true, ..self.sticky_request(filter)? };
        let is_done = self.scan(request, drop)? && self.wait_until(0, |_| true)?;
        if is_done {
            info!(pool = filter.pool, client = filter.client, "sticky clients cleared");
        }
        Ok(is_done)
    }

    /// Returns `None` if this node does not hold the table.
    fn read_table(&self, filter: &StickyFilter) -> Result<Option<Clients>, RequestError> {
        let request = self.sticky_request(filter)?;
        let holds_table = || self.members().map(|members| members[0].state.holds_service());

        let mut clients = Clients::default();
        let is_complete =
            holds_table()? && self.scan(request, |entry| clients.add(entry))? && holds_table()?;
        Ok(is_complete.then_some(clients))
    }

    fn sticky_request(&self, filter: &StickyFilter) -> Result<StickyRequest, RequestError> {
        let parse = |text: &str| {
            text.parse().map_err(|()| {
                RequestError::BadRequest(format!(
                    "invalid client {text:?}: expected an address, or a network such as 192.0.2.0/24"
                ))
            })
        };
        let clients = filter.client.as_deref().map(parse).transpose()?;

        let loaded = self.active_config(&self.summaries()?);
        check_pool(&loaded.config.cluster.pools, filter.pool.as_deref())
            .map_err(RequestError::Conflict)?;
        Ok(StickyRequest { pool: filter.pool.clone(), clients, clears: false })
    }

    /// Visits the matching entries of all shards. Returns false if a worker refuses to clear them.
    fn scan(
        &self,
        request: StickyRequest,
        mut visit: impl FnMut(StickyEntry),
    ) -> Result<bool, Unavailable> {
        let request = Arc::new(request);
        for worker in self.workers_of(0) {
            let fetch = |cursor| {
                send_query(worker, |reply| Query::Sticky(Arc::clone(&request), cursor, reply))
            };
            if !follow_cursor(fetch, &mut visit, STUCK_TIMEOUT)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn follow_cursor(
    fetch: impl Fn(ListCursor) -> Result<Option<StickyChunk>, Unavailable>,
    mut visit: impl FnMut(StickyEntry),
    stuck_timeout: Duration,
) -> Result<bool, Unavailable> {
    let mut next = Some(ListCursor::default());
    let mut advanced_at = Instant::now();
    while let Some(cursor) = next {
        let Some(chunk) = fetch(cursor)? else { return Ok(false) };
        chunk.entries.into_iter().for_each(&mut visit);
        next = chunk.next;

        if next != Some(cursor) {
            advanced_at = Instant::now();
        } else if advanced_at.elapsed() < stuck_timeout {
            thread::sleep(STUCK_PAUSE);
        } else {
            let message = "cannot clear all of the clients: replication is stalled; see \
                           'holdfast status', and repeat the command";
            return Err(Unavailable(message.into()));
        }
    }
    Ok(true)
}

fn check_pool(pools: &[PoolSettings], name: Option<&str>) -> Result<(), String> {
    let sticky = pools.iter().filter(|pool| pool.is_sticky());
    let sticky = Vec::from_iter(sticky.map(|pool| pool.name.as_str()));
    match name {
        Some(name) if sticky.contains(&name) => Ok(()),
        Some(name) if pools.iter().any(|pool| pool.name == name) => {
            Err(format!("pool {name:?} is not sticky; set its sticky_s, and reload"))
        }
        _ if sticky.is_empty() => {
            Err("no pool is sticky; set a pool's sticky_s, and reload".into())
        }
        Some(name) => Err(format!("unknown pool {name:?}: expected one of {}", sticky.join(", "))),
        None => Ok(()),
    }
}

/// The merged entries of all shards, by pool and address.
#[derive(Default)]
struct Clients(BTreeMap<String, BTreeMap<Addr, Client>>);

#[derive(Default)]
struct Client {
    backend: Option<String>,
    connections: u64,
    expires_in_us: Option<u64>,
}

impl Clients {
    fn add(&mut self, entry: StickyEntry) {
        let client = self.0.entry(entry.pool).or_default().entry(entry.client).or_default();
        // All shards report the same backend, unless it has changed during the scan.
        client.backend = entry.backend;
        client.connections += u64::from(entry.connections);
        client.expires_in_us = client.expires_in_us.max(entry.expires_in_us);
    }

    fn assigned(&self) -> u64 {
        let clients = self.0.values().flat_map(BTreeMap::values);
        clients.filter(|client| client.backend.is_some()).count() as u64
    }

    fn page(self, limit: usize) -> StickyPage {
        let mut page = StickyPage::default();
        for (pool, clients) in self.0 {
            for (addr, Client { backend, connections, expires_in_us }) in clients {
                if backend.is_none() && connections == 0 {
                    continue;
                }

                page.matched += 1;
                if page.rows.len() < limit {
                    page.rows.push(StickyRow {
                        pool: pool.clone(),
                        client: addr.to_ip(),
                        backend,
                        connections,
                        expires_in_us: expires_in_us.filter(|_| connections == 0),
                    });
                }
            }
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_a_client_are_merged() {
        let mut clients = Clients::default();
        for (client, backend, connections, expires_in_us) in [
            ("192.0.2.10", Some("a"), 0, Some(9)),
            ("192.0.2.10", Some("a"), 0, Some(5)),
            ("192.0.2.9", Some("b"), 2, None),
            ("192.0.2.9", Some("b"), 1, None),
            ("192.0.2.9", Some("b"), 0, Some(7)),
            ("192.0.2.1", None, 0, Some(7)),
            ("192.0.2.11", None, 1, None),
        ] {
            let client = client.parse().unwrap();
            let backend = backend.map(String::from);
            clients.add(StickyEntry {
                pool: "web".into(),
                client,
                backend,
                connections,
                expires_in_us,
            });
        }
        assert_eq!(clients.assigned(), 2);

        let page = clients.page(2);
        let rows = Vec::from_iter(page.rows.iter().map(|row| (row.connections, row.expires_in_us)));
        assert_eq!(rows, [(3, None), (0, Some(9))]);
        assert_eq!(page.matched, 3);
    }

    #[test]
    fn stuck_cursor_times_out() {
        let stuck = |cursor| Ok(Some(StickyChunk { entries: Vec::new(), next: Some(cursor) }));
        let error = follow_cursor(stuck, drop, 2 * STUCK_PAUSE).unwrap_err();
        assert!(error.0.contains("repeat the command"), "{error}");
    }
}
