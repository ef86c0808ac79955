//! Forwards an operator command to a group's primary and returns the outcome. Commands are opaque to this module.
//!
//! The sender retransmits a command until it receives the outcome. Commands are numbered, so the receiver executes each
//! one only once, and never an older command after a newer one.

use contract::{MAX_PEERS, PeerIndex};

use crate::message::Body;

const RETRANSMIT_US: u64 = 50_000;
/// A command fails if no outcome arrives within this time. The receiver may still have executed it.
const TIMEOUT_US: u64 = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandId {
    from: PeerIndex,
    /// Distinguishes the commands of a restarted peer from those of its previous incarnation.
    generation: u64,
    number: u64,
}

#[derive(Debug, Default)]
pub struct Commands {
    number: u64,
    pending: Option<Pending>,
    outcome: Option<bool>,
    /// Each peer's last command.
    received: [Received; MAX_PEERS],
}

#[derive(Debug)]
struct Pending {
    to: PeerIndex,
    text: Vec<u8>,
    due_us: u64,
    until_us: u64,
}

#[derive(Debug, Default)]
struct Received {
    generation: u64,
    number: u64,
    /// The command, until it is taken for execution.
    text: Option<Vec<u8>>,
    outcome: Option<bool>,
    reply_due: bool,
}

impl Commands {
    /// Queues a command for transmission, replacing any pending command.
    pub fn send(&mut self, now_us: u64, to: PeerIndex, text: Vec<u8>) {
        self.number += 1;
        self.pending = Some(Pending { to, text, due_us: now_us, until_us: now_us + TIMEOUT_US });
        self.outcome = None;
    }

    pub fn take_outcome(&mut self) -> Option<bool> {
        self.outcome.take()
    }

    pub fn take_received(&mut self) -> Option<(CommandId, Vec<u8>)> {
        PeerIndex::all().zip(&mut self.received).find_map(|(from, received)| {
            let Received { generation, number, .. } = *received;
            Some((CommandId { from, generation, number }, received.text.take()?))
        })
    }

    pub fn finish(&mut self, id: CommandId, done: bool) {
        let received = &mut self.received[id.from.as_usize()];
        if (received.generation, received.number) == (id.generation, id.number) {
            (received.outcome, received.reply_due) = (Some(done), true);
        }
    }

    pub(super) fn note_restart(&mut self, peer: PeerIndex) {
        let received = &mut self.received[peer.as_usize()];
        *received = Received { generation: received.generation + 1, ..Received::default() };
    }

    pub(super) fn receive_command(&mut self, from: PeerIndex, number: u64, text: &[u8]) {
        let received = &mut self.received[from.as_usize()];
        if number > received.number {
            let (generation, text) = (received.generation, Some(text.to_vec()));
            *received = Received { generation, number, text, ..Received::default() };
        } else if number == received.number {
            received.reply_due = true;
        }
    }

    pub(super) fn receive_outcome(&mut self, from: PeerIndex, number: u64, done: bool) {
        if number == self.number && self.pending.take_if(|pending| pending.to == from).is_some() {
            self.outcome = Some(done);
        }
    }

    pub(super) fn poll(&mut self, now_us: u64, mut send: impl FnMut(PeerIndex, Body<'_>)) {
        if self.pending.take_if(|pending| now_us >= pending.until_us).is_some() {
            self.outcome = Some(false);
        }
        if let Some(pending) = self.pending.as_mut().filter(|pending| now_us >= pending.due_us) {
            pending.due_us = now_us + RETRANSMIT_US;
            send(pending.to, Body::Command { number: self.number, text: &pending.text });
        }
        for (peer, received) in PeerIndex::all().zip(&mut self.received) {
            if std::mem::take(&mut received.reply_due)
                && let Some(done) = received.outcome
            {
                send(peer, Body::CommandOutcome { number: received.number, done });
            }
        }
    }
}
