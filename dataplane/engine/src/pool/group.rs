//! The operations on a pool that a [`Ledger`](crate::ledger::Ledger) needs.

use super::{Backend, Pool};
use crate::addr::Endpoint;
use crate::settings::PoolSettings;

impl Pool {
    /// Lets this shard use the whole of each backend's limit, because the ledger enforces the sum.
    pub fn undivide_limits(&mut self, config: &PoolSettings) {
        for (backend, config) in self.backends.iter_mut().zip(&config.backends) {
            backend.max_connections = config.max_connections.unwrap_or(u32::MAX);
        }
    }

    /// Copies the backends of `own`, but with the `connections` of the whole group. The rotation is kept.
    pub fn refresh(&mut self, own: &Pool, connections: impl Iterator<Item = u32>) {
        for ((backend, own), connections) in
            self.backends.iter_mut().zip(&own.backends).zip(connections)
        {
            *backend = Backend { credit: backend.credit, ..*own };
            backend.counts.connections = connections;
        }
    }

    /// Makes all backends but one ineligible.
    pub fn restrict_to(&mut self, only: u16) {
        (0..)
            .zip(&mut self.backends)
            .for_each(|(index, backend)| backend.counts.down |= index != only);
    }

    /// Returns a backend's number of connections and its limit.
    pub fn usage(&self, backend: u16) -> Option<(u32, u32)> {
        self.backends
            .get(usize::from(backend))
            .map(|it| (it.counts.connections, it.max_connections))
    }

    /// Returns the index of the writer, if it may receive clients.
    pub fn usable_writer(&self, config: &PoolSettings) -> Option<u16> {
        let is_writer = |&index: &usize| {
            self.backends[index].is_eligible() && self.endpoint(config, index) == self.writer
        };
        (0..self.backends.len()).find(is_writer).map(|index| index as u16)
    }

    /// Returns the index of the first backend that may receive clients. Backup backends come last.
    pub fn first_in_rotation(&self) -> Option<u16> {
        self.backends.iter().position(self.in_rotation()).map(|index| index as u16)
    }

    /// Returns the endpoint of the [first backend in rotation](Self::first_in_rotation).
    pub fn first_eligible(&self, config: &PoolSettings) -> Option<Endpoint> {
        self.endpoint(config, self.first_in_rotation()?.into())
    }
}
