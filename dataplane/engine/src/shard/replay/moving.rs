//! Moves bytes between the legs of a covered relay.

use super::delivery::Piece;
use super::table::Covered;
use super::{Coverage, ReplayCause};
use crate::buffer::{BLOCK_BYTES, Buffers};
use crate::config::Replay;
use crate::shard::{Shard, Why, context};
use crate::tcp::State;
use crate::tcp::stream::{Stream, blocks_for};
use crate::tcp::tcb::{Tcb, TcbFlags};

/// Why no more of a server's bytes move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// More has to come.
    Drained,
    /// The client's send queue is full.
    Full,
    /// The last answer is complete.
    Finished,
    /// The journal cannot follow them.
    Doubt(ReplayCause),
    /// The client has received only a part of some framing.
    Torn,
}

impl Shard {
    /// A leg's turn. Returns false if the code of ordinary relays has to run.
    #[inline(never)]
    pub(in crate::shard) fn relay_covered(&mut self, id: u32) -> bool {
        let Some((client, server)) = self.covered_legs(id) else { return false };
        if id == server {
            self.watch_server(client, server);
        }
        if self.slots.tcb(id).is_none_or(is_over) {
            return false;
        }
        if !self.slots.has(server, TcbFlags::ACCEPTED) {
            return true;
        }
        let drained = self.pass_answers(client, server, false);
        let differs = self.replays.covered(client).is_some_and(|covered| covered.status.differs);
        let closed = differs || drained && self.slots.has(server, TcbFlags::FIN_RECEIVED);
        if !closed && !self.slots.tcb(server).is_none_or(is_over) {
            self.pass_requests(client, server);
        } else if id == server {
            self.lose_server(client, server);
        } else {
            // The client could not be woken in its own turn.
            self.enqueue(server);
        }
        if id == server {
            self.arm_watch(client, server);
        }
        self.replays.summarize(client, &mut self.shared.digest);
        self.replays.covers(client)
    }

    /// Moves what fits from server to client, or `all`. Returns whether the relay waits for more.
    pub(super) fn pass_answers(&mut self, client: u32, server: u32, all: bool) -> bool {
        let compares_validators = self.options_of(client).replay_validators;
        let Some((source, target)) = self.slots.pair_mut(server, client) else { return false };
        if !takes_bytes(target) {
            self.drop_journal(client);
            return false;
        }
        let Some(mut covered) = self.replays.covered(client).filter(|it| !it.status.differs) else {
            return false;
        };
        let mut context = context!(self);
        context.charge_to(source);
        let limit = u64::from(context.service(target).send_buffer_bytes);
        let (received, queued) = (source.recv.len(), target.send.len());
        let most = if all { u64::MAX } else { limit };
        let stop = pump(
            &mut covered,
            source,
            target,
            most,
            compares_validators,
            &mut context.shared.buffers,
        );
        let (taken, passed) = (received - source.recv.len(), target.send.len() - queued);
        let Covered { status, journal, .. } = covered;
        if passed > 0 {
            status.losses = 0;
        }
        // The client was promised a FIN, which this server will not send.
        if stop == Stop::Finished && !journal.server_closes() {
            target.set(TcbFlags::CLOSING);
        }
        let (behind, is_skipping) = (journal.is_behind(), journal.catching_up().is_some());
        status.skipping_since =
            (is_skipping && journal.has_begun()).then(|| status.skipping_since.unwrap_or(self.now));
        let replayed = status.changing && !is_skipping && taken > 0;
        match stop {
            // `lose_server` follows in the backend's turn.
            Stop::Doubt(cause) if behind && cause != ReplayCause::Memory => {
                (status.differs, status.cause) = (true, Some(cause))
            }
            _ if replayed => status.cause = None,
            _ => {}
        }
        let differs = status.differs;
        if taken > 0 {
            Stream::new(source, context).taken(taken);
            self.counts_of(client, server).into_iter().for_each(|it| it.bytes_from += taken as u64);
            // A closed leg may be in the middle of removal.
            if !all {
                self.enqueue(server);
            }
        }
        if passed > 0 {
            self.enqueue(client);
        }
        if differs {
            return false;
        }
        if replayed {
            self.set_coverage(client, Coverage::Replayed);
        }
        match stop {
            Stop::Doubt(cause) if !behind => self.end_coverage(client, Coverage::Uncovered, cause),
            Stop::Doubt(_) | Stop::Torn => self.give_up(client, Why::Limit, ReplayCause::Memory),
            Stop::Finished => self.drop_journal(client),
            _ if !behind && self.journal_limit(client).is_none() => {
                self.end_coverage(client, Coverage::Uncovered, ReplayCause::Reload);
            }
            _ => {}
        }
        stop == Stop::Drained
    }

    /// Copies the client's bytes into the journal, and moves them to the server.
    fn pass_requests(&mut self, client: u32, server: u32) {
        let limit = self.journal_limit(client).unwrap_or(0);
        let Some(Covered { journal, scratch, .. }) = self.replays.covered(client) else { return };
        let Some((source, target)) = self.slots.pair_mut(client, server) else { return };
        if !source.recv.is_empty() {
            // Coverage must not end while the backend is behind, and any HTTP request could end it.
            // Other bytes pass if they fit: the backend may wait for them before it responds.
            let behind = journal.is_behind();
            if behind && journal.protocol() == Replay::Http || !takes_bytes(target) {
                return;
            }
            let mut context = context!(self);
            context.charge_to(source);
            let buffers = &mut context.shared.buffers;
            if let Err(cause) = journal.keep(&source.recv, limit, &mut buffers.blocks, scratch) {
                if !behind {
                    self.end_coverage(client, Coverage::Uncovered, cause);
                }
                return;
            }
            // The journal's limit bounds this.
            let moved = target.send.take_blocks(buffers, &mut source.recv, u64::MAX);
            Stream::new(source, context).taken(moved);
            self.counts_of(client, server).into_iter().for_each(|it| it.bytes_to += moved as u64);
            self.enqueue(client);
            self.enqueue(server);
        }
        // Only a FIN can be left.
        self.pass_on(client, server);
    }
}

pub(super) fn is_over(tcb: &Tcb) -> bool {
    matches!(tcb.state, State::Closed | State::TimeWait)
}

fn takes_bytes(tcb: &Tcb) -> bool {
    tcb.state.can_send() && !tcb.has(TcbFlags::CLOSING)
}

/// Reads, drops and moves a server's bytes until the client's send queue holds `most`.
fn pump(
    covered: &mut Covered<'_>,
    server: &mut Tcb,
    client: &mut Tcb,
    most: u64,
    compares_validators: bool,
    buffers: &mut Buffers,
) -> Stop {
    let Covered { journal, scratch, .. } = covered;
    while !journal.is_finished() {
        if server.recv.is_empty() && !journal.is_behind() {
            return Stop::Drained;
        }
        if journal.catching_up().is_none() && client.send.len() + BLOCK_BYTES as u64 > most {
            return Stop::Full;
        }
        match journal.read(&server.recv, compares_validators, &mut buffers.blocks, scratch) {
            Err(cause) => return Stop::Doubt(cause),
            Ok(Piece::Skip(len)) => server.recv.consume(&mut buffers.blocks, len),
            Ok(Piece::Insert(framing)) => {
                if client.send.push_bytes(buffers, framing.as_bytes()) < framing.len() {
                    return Stop::Torn;
                }
            }
            Ok(Piece::Pass(len)) => {
                let rest = len - client.send.take_blocks(buffers, &mut server.recv, len as u64);
                if rest > 0 {
                    server.recv.peek(&buffers.blocks, 0, &mut scratch[..rest]);
                    let copied = client.send.push_bytes(buffers, &scratch[..rest]);
                    server.recv.consume(&mut buffers.blocks, copied);
                    if copied < rest {
                        return Stop::Doubt(ReplayCause::Memory);
                    }
                }
            }
            Ok(Piece::Wait) if journal.is_behind() => return Stop::Drained,
            // What is held back must leave room for its own rest.
            Ok(Piece::Wait) if server.recv.len() > server.rcv_limit as usize / 2 => {
                return Stop::Doubt(ReplayCause::BadResponse);
            }
            Ok(Piece::Wait) if (buffers.blocks.free() as usize) < blocks_for(server.mss.into()) => {
                return Stop::Doubt(ReplayCause::Memory);
            }
            Ok(Piece::Wait) => return Stop::Drained,
        }
    }
    Stop::Finished
}
