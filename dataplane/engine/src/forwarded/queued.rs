//! Forwarded clients whose retry has found all backends full. Only a relay can wait in a pool's
//! queue, so the client's next SYN opens one, which continues the same [`Attempt`].

use arrayvec::ArrayVec;

use super::Forwarded;
use crate::addr::Flow;
use crate::pool::Attempt;
use crate::seq::SeqNumber;
use crate::snapshot::{Reader, SnapshotError, Writer};

/// The primary repeats each SYN at once, so this needs to cover only one batch of changes. A client
/// that is evicted starts its attempts again.
const CAPACITY: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuedClient {
    flow: Flow,
    first_byte: SeqNumber,
    pub attempt: Attempt,
}

impl QueuedClient {
    pub(super) fn of(connection: &Forwarded, attempt: Attempt) -> QueuedClient {
        QueuedClient { flow: connection.client, first_byte: connection.first_byte, attempt }
    }
}

#[derive(Debug, Default)]
pub(crate) struct QueuedClients(ArrayVec<QueuedClient, CAPACITY>);

impl QueuedClients {
    pub(super) fn insert(&mut self, client: QueuedClient) {
        if self.0.is_full() {
            self.0.remove(0);
        }
        self.0.push(client);
    }

    #[inline]
    pub fn position(&self, flow: &Flow, first_byte: SeqNumber) -> Option<usize> {
        self.0.iter().position(|client| client.first_byte == first_byte && client.flow == *flow)
    }

    #[inline]
    pub fn take(&mut self, flow: &Flow, first_byte: SeqNumber) -> Option<QueuedClient> {
        Some(self.0.remove(self.position(flow, first_byte)?))
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn save(&self, out: &mut Writer<'_>) {
        for client in &self.0 {
            out.flow(&client.flow);
            out.u32(client.first_byte.0);
            out.u16(client.attempt.first);
            out.u8(client.attempt.stored_tries());
        }
    }

    pub fn restore(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        let what = "queued forwarded client";
        while input.remaining() > 0 {
            self.insert(QueuedClient {
                flow: input.flow(what)?,
                first_byte: SeqNumber(input.u32(what)?),
                attempt: Attempt::from_stored(input.u16(what)?, input.u8(what)?),
            });
        }
        Ok(())
    }
}
