//! Maps between the workload's connection indices and the shard's connection IDs.

use engine::shard::ConnectionId;

use super::local_endpoints::LocalEndpoints;
use crate::load::transport::Index;

/// Sentinel for an unused index or ID.
const UNUSED: u32 = u32::MAX;

/// Per-connection state of the generator.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    /// The shard's connection ID, or `UNUSED` if the entry is free.
    id: u32,
    /// Number of the connection's local endpoint.
    endpoint: u32,
    /// Whether the last write was partial.
    pub blocked: bool,
}

/// Connections, looked up by workload index or by shard connection ID.
#[derive(Debug)]
pub(super) struct ConnectionMap {
    entries: Vec<Entry>,
    indices: Vec<Index>,
    pub endpoints: LocalEndpoints,
    /// Closed connections. The next poll reports them, after the workload has read their remaining data.
    pub closed: Vec<Index>,
}

impl ConnectionMap {
    pub fn new(endpoints: LocalEndpoints) -> ConnectionMap {
        ConnectionMap { entries: Vec::new(), indices: Vec::new(), endpoints, closed: Vec::new() }
    }

    /// Registers a new connection.
    pub fn insert(&mut self, index: Index, id: ConnectionId, endpoint: u32) {
        grow_to_fit(&mut self.entries, index, Entry { id: UNUSED, endpoint: 0, blocked: false });
        grow_to_fit(&mut self.indices, id.0, UNUSED);
        debug_assert_eq!(
            self.entries[index as usize].id, UNUSED,
            "connection index is already in use"
        );
        self.entries[index as usize] = Entry { id: id.0, endpoint, blocked: false };
        self.indices[id.0 as usize] = index;
    }

    /// Returns the workload index for a connection ID, if the workload still uses the connection.
    #[inline]
    pub fn index(&self, id: ConnectionId) -> Option<Index> {
        self.indices.get(id.0 as usize).copied().filter(|index| *index != UNUSED)
    }

    /// Returns the connection ID and the entry for a workload index.
    #[inline]
    pub fn entry(&mut self, index: Index) -> Option<(ConnectionId, &mut Entry)> {
        let entry = self.entries.get_mut(index as usize)?;
        (entry.id != UNUSED).then_some((ConnectionId(entry.id), entry))
    }

    /// Removes a connection and releases its local endpoint.
    pub fn remove(&mut self, index: Index) {
        let Some((id, entry)) = self.entry(index) else { return };
        entry.id = UNUSED;
        let endpoint = entry.endpoint;
        self.indices[id.0 as usize] = UNUSED;
        self.endpoints.release(endpoint);
    }
}

/// Grows `list` so that `at` is a valid index.
fn grow_to_fit<T: Clone>(list: &mut Vec<T>, at: u32, filler: T) {
    if list.len() <= at as usize {
        list.resize(at as usize + 1, filler);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_both_directions_until_removed() {
        let endpoints = LocalEndpoints::new("10.0.0.2".parse().unwrap(), "1-2".parse().unwrap());
        let mut connections = ConnectionMap::new(endpoints);
        let (endpoint, _) = connections.endpoints.allocate().unwrap();
        connections.insert(7, ConnectionId(3), endpoint);
        assert_eq!(connections.index(ConnectionId(3)), Some(7));
        assert_eq!(connections.entry(7).map(|(id, _)| id), Some(ConnectionId(3)));
        assert!(connections.index(ConnectionId(2)).is_none() && connections.entry(6).is_none());
        connections.remove(7);
        connections.remove(7);
        assert!(connections.index(ConnectionId(3)).is_none() && connections.entry(7).is_none());
        connections.endpoints.allocate().unwrap();
        assert_eq!(connections.endpoints.allocate().unwrap().0, endpoint);
        assert!(connections.endpoints.allocate().is_none(), "endpoint must be released only once");
    }
}
