//! Samples the real traffic for the fitness tests.

use admin::Unavailable;
use engine::addr::Flow;
use worker::Query;
use worker::query::{ListCursor, TrafficSample};

use super::{Sources, send_query};

/// The most chunks that one call lists, which hold about 16,000 connections.
const CHUNKS_PER_CALL: usize = 64;

/// A position in the connection tables of all workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientCursor {
    worker: usize,
    position: ListCursor,
}

impl Sources {
    /// Returns the SYNs that the workers have sampled since the last call.
    pub fn traffic(&self) -> Result<TrafficSample, Unavailable> {
        let mut all = TrafficSample::default();
        for worker in self.workers_of(0) {
            let sample = send_query(worker, Query::Traffic)?;
            all.syns.extend(sample.syns);
            if all.backends.is_empty() {
                all.backends = sample.backends;
            }
        }
        Ok(all)
    }

    /// Returns the flows of the next connected clients, and the cursor for the rest, if there is any.
    pub fn clients(
        &self,
        mut cursor: ClientCursor,
    ) -> Result<(Vec<Flow>, Option<ClientCursor>), Unavailable> {
        let mut flows = Vec::new();
        for _ in 0..CHUNKS_PER_CALL {
            let Some(worker) = self.workers.get(cursor.worker) else { return Ok((flows, None)) };
            let chunk = send_query(worker, |reply| Query::Clients(cursor.position, reply))?;
            flows.extend(chunk.flows);
            cursor.worker += usize::from(chunk.next.is_none());
            cursor.position = chunk.next.unwrap_or_default();
        }
        Ok((flows, Some(cursor)))
    }
}
