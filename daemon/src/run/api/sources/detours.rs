//! The queries for transparent and direct connections.

use std::collections::BTreeSet;
use std::sync::Arc;

use admin::Unavailable;
use engine::addr::{Addr, Endpoint};
use host::Detour;
use worker::Query;
use worker::query::ListCursor;

use super::{Sources, send_query};

impl Sources {
    /// Scans all connections for the detours that they need.
    pub fn detours_in_use(&self) -> Result<BTreeSet<Detour>, Unavailable> {
        let mut detours = BTreeSet::new();
        for worker in &self.workers {
            let mut next = Some(ListCursor::default());
            while let Some(cursor) = next {
                let chunk = send_query(worker, |reply| Query::Backends(cursor, reply))?;
                for Endpoint { addr, port } in chunk.transparent {
                    detours.insert(Detour::Transparent {
                        address: addr.to_ip(),
                        first_port: port,
                        last_port: port,
                    });
                }
                detours.extend(chunk.direct.iter().map(|backend| Detour::Direct(backend.to_ip())));
                next = chunk.next;
            }
        }
        Ok(detours)
    }

    pub fn set_node_addresses(&self, addresses: Arc<[Addr]>) -> Result<(), Unavailable> {
        send_query(&self.workers[0], |reply| Query::NodeAddresses(addresses, reply))
    }
}
