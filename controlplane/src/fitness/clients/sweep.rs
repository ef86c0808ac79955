//! Chooses the clients to probe, so that each of their networks gets a turn in every pass over the connections.

use std::collections::{BTreeSet, VecDeque};

use super::Client;
use super::path::{hash_address, network_of};

/// With one round per second, a pass over 4,000 networks takes about a minute.
const CLIENTS_PER_ROUND: usize = 64;
/// Beyond this number, a network may get several turns in a pass.
const MAX_NETWORKS: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The number of completed passes.
    pub passes: u64,
    /// The networks that have been queued in this pass.
    covered: BTreeSet<Client>,
    queue: VecDeque<Client>,
}

impl Sweep {
    pub fn needs_clients(&self) -> bool {
        self.queue.len() < CLIENTS_PER_ROUND
    }

    pub fn add(&mut self, mut clients: Vec<Client>, ends_pass: bool) {
        // A rule or route can be narrower than a network, so each pass prefers other addresses.
        clients.sort_by_cached_key(|client| (hash_address(client.address, self.passes), *client));
        clients.dedup();

        let (first, others): (Vec<_>, Vec<_>) =
            clients.into_iter().partition(|client| self.covered.insert(client.network()));
        self.queue.extend(first);
        let room = CLIENTS_PER_ROUND.saturating_sub(self.queue.len());
        self.queue.extend(others.into_iter().take(room));

        self.passes += u64::from(ends_pass);
        if ends_pass || self.covered.len() > MAX_NETWORKS {
            self.covered.clear();
        }
    }

    pub fn next_round(&mut self) -> Vec<Client> {
        self.queue.drain(..self.queue.len().min(CLIENTS_PER_ROUND)).collect()
    }
}

impl Client {
    /// Replaces the address by that of its /24 or /64.
    pub(super) fn network(self) -> Client {
        let prefix = if self.address.is_ipv4() { 24 } else { 64 };
        Client { address: network_of(self.address, prefix), ..self }
    }
}
