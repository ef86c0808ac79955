//! What another server needs in order to go on: the client's unanswered bytes, and how far the
//! current answer has come. A plain conversation is one request and one answer, without heads.

use super::body::Body;
use super::hash::StreamHash;
use super::head::{self, Request, Response};
use crate::buffer::{Buffers, Chain, Pool, SendQueue};
use crate::config::Replay;
use crate::digest::Digest;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::stream::blocks_for;

#[derive(Debug, Default)]
pub(super) struct Journal {
    plain: bool,
    /// The client's bytes, from the first request without a complete answer.
    kept: Chain,
    /// How many of them are complete requests.
    complete: u32,
    answer: Answer,
    /// The point that a new server has to reach before the client gets more.
    goal: Option<Mark>,
    /// The head that the client got ends the connection.
    last: bool,
    /// The client got an interim response to the current request.
    interim_passed: bool,
    /// It came from an earlier server, so this one's are dropped.
    drops_interim: bool,
}

/// The current server's progress in the current answer.
#[derive(Debug, Default)]
struct Answer {
    /// Bytes of an incomplete head that were searched for its end.
    searched: u32,
    /// `None` before the head.
    body: Option<Body>,
    request_len: u32,
    closes: bool,
    fingerprint: u64,
    hash: StreamHash,
}

/// A point in a body.
#[derive(Clone, Copy, Debug)]
struct Mark {
    fingerprint: u64,
    len: u64,
    hash: u64,
}

/// What to do with the first bytes from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    /// Give so many to the client.
    Pass(usize),
    /// Drop so many, which the client has.
    Skip(usize),
    /// Wait for the rest of a head. Another server could not complete it.
    Wait,
}

impl Journal {
    pub fn new(protocol: Replay) -> Journal {
        let mut journal = Journal { plain: protocol == Replay::Plain, ..Journal::default() };
        journal.rewind();
        journal
    }

    pub fn protocol(&self) -> Replay {
        if self.plain { Replay::Plain } else { Replay::Http }
    }

    pub fn kept(&self) -> &Chain {
        &self.kept
    }

    /// Whether the server has yet to repeat something that the client has.
    pub fn is_behind(&self) -> bool {
        self.goal.is_some()
    }

    /// Whether all requests are answered.
    pub fn is_idle(&self) -> bool {
        !self.plain && self.kept.is_empty()
    }

    /// Whether a FIN at this point may be the regular end of the answer.
    pub fn may_end_here(&self) -> bool {
        !self.is_behind() && self.answer.body == Some(Body::UNTIL_CLOSE)
    }

    /// Whether the last answer of the connection is complete.
    pub fn is_finished(&self) -> bool {
        self.answer.body == Some(Body::DONE)
    }

    /// Whether the current server will close after this answer.
    pub fn server_closes(&self) -> bool {
        self.answer.closes
    }

    /// Copies bytes of the client. Returns false if they do not fit, or must not be sent twice.
    pub fn keep(&mut self, new: &Chain, limit: usize, pool: &mut Pool, scratch: &mut [u8]) -> bool {
        // The last quarter of the memory is for bytes that move.
        let spare = pool.free().saturating_sub(pool.allowance() / 4) as usize;
        if self.kept.len() + new.len() > limit || spare < blocks_for(new.len()) {
            return false;
        }
        let mut searched = self.kept.len() - self.complete as usize;
        for offset in (0..new.len()).step_by(scratch.len()) {
            let len = new.peek(pool, offset, scratch);
            self.kept.push(pool, &scratch[..len]);
        }
        if self.plain {
            return true;
        }
        while let Some(head) =
            head::copy(&self.kept, pool, self.complete as usize, searched, scratch)
        {
            let Some(request) = Request::parse(head) else { return false };
            self.complete += request.len as u32;
            searched = 0;
        }
        let len = self.kept.peek(pool, self.complete as usize, &mut scratch[..8]);
        Request::may_begin_with(&scratch[..len])
            && self.kept.len() - (self.complete as usize) < head::MAX_BYTES
    }

    /// Queues the kept bytes for a new server. Returns false if memory is short.
    pub fn repeat(&self, to: &mut SendQueue, buffers: &mut Buffers, scratch: &mut [u8]) -> bool {
        (0..self.kept.len()).step_by(scratch.len()).all(|offset| {
            let len = self.kept.peek(&buffers.blocks, offset, scratch);
            to.push_bytes(buffers, &scratch[..len]) == len
        })
    }

    /// Expects the current answer from its start, from a new server.
    pub fn rewind(&mut self) {
        let Answer { body, fingerprint, hash, .. } = std::mem::take(&mut self.answer);
        let begun = if self.plain { hash.len() > 0 } else { body.is_some() };
        if begun && self.goal.is_none() {
            self.goal = Some(Mark { fingerprint, len: hash.len(), hash: hash.value() });
        }
        self.drops_interim = self.interim_passed;
        self.answer.body = self.plain.then_some(Body::UNTIL_CLOSE);
    }

    /// Reads the front of a server's bytes. `None`: they are not understood, or differ from what
    /// the client has.
    pub fn read(&mut self, from: &Chain, pool: &mut Pool, scratch: &mut [u8]) -> Option<Piece> {
        let piece = match &mut self.answer.body {
            None => self.read_head(from, pool, scratch)?,
            Some(body) => {
                let bytes = from.front(pool);
                let most = self.goal.map_or(u64::MAX, |goal| goal.len - self.answer.hash.len());
                let len = body.read(&bytes[..most.min(bytes.len() as u64) as usize])?;
                self.answer.hash.update(&bytes[..len]);
                if self.is_behind() { Piece::Skip(len) } else { Piece::Pass(len) }
            }
        };
        let Some(body) = self.answer.body else { return Some(piece) };
        if let Some(goal) = self.goal {
            if body == Body::DONE || self.answer.fingerprint != goal.fingerprint {
                return None;
            }
            if self.answer.hash.len() == goal.len {
                if self.answer.hash.value() != goal.hash {
                    return None;
                }
                self.goal = None;
            }
        } else if body == Body::DONE && !self.last {
            self.forget_request(pool);
        }
        Some(piece)
    }

    fn read_head(&mut self, from: &Chain, pool: &Pool, scratch: &mut [u8]) -> Option<Piece> {
        let request = Request::parse(head::copy(&self.kept, pool, 0, 0, scratch)?)?;
        if request.len > self.complete as usize || !Response::may_begin_with(from.front(pool)) {
            return None;
        }
        let searched = std::mem::take(&mut self.answer.searched) as usize;
        let Some(head) = head::copy(from, pool, 0, searched, scratch) else {
            self.answer.searched = from.len() as u32;
            return (from.len() < head::MAX_BYTES).then_some(Piece::Wait);
        };
        let Response { body, closes, fingerprint } = Response::parse(head, request)?;
        let request_len = request.len as u32;
        self.answer = Answer { body, request_len, closes, fingerprint, ..Answer::default() };
        if self.is_behind() || body.is_none() && self.drops_interim {
            return Some(Piece::Skip(head.len()));
        }
        self.interim_passed |= body.is_none();
        self.last = closes;
        Some(Piece::Pass(head.len()))
    }

    fn forget_request(&mut self, pool: &mut Pool) {
        let len = std::mem::take(&mut self.answer).request_len;
        self.kept.consume(pool, len as usize);
        self.complete -= len;
        (self.interim_passed, self.drops_interim) = (false, false);
    }

    pub fn release(mut self, pool: &mut Pool) {
        self.kept.clear(pool);
    }

    pub fn summarize(&self, digest: &mut Digest) {
        let kept = (self.kept.len() as u64) << 32 | u64::from(self.complete);
        let goal = self.goal.map_or(0, |goal| goal.hash);
        digest.fold_all(&[kept, goal, self.answer.fingerprint, self.answer.hash.value()]);
    }

    pub fn is_valid(&self) -> bool {
        self.complete as usize <= self.kept.len()
            && self.answer.request_len <= self.complete
            && self.goal.is_none_or(|goal| self.answer.hash.len() <= goal.len)
            && !self.is_finished()
    }

    pub fn save(&self, pool: &Pool, out: &mut Writer<'_>) {
        out.bool(self.plain);
        self.kept.save(pool, out);
        out.u32(self.complete);
        self.answer.save(out);
        out.bool(self.goal.is_some());
        if let Some(Mark { fingerprint, len, hash }) = self.goal {
            [fingerprint, len, hash].iter().for_each(|&word| out.u64(word));
        }
        [self.last, self.interim_passed, self.drops_interim].iter().for_each(|&on| out.bool(on));
    }

    pub fn restore(pool: &mut Pool, input: &mut Reader<'_>) -> Result<Journal, SnapshotError> {
        let what = "journal of a relay";
        let mark = |input: &mut Reader<'_>| {
            Ok(Mark {
                fingerprint: input.u64(what)?,
                len: input.u64(what)?,
                hash: input.u64(what)?,
            })
        };
        Ok(Journal {
            plain: input.bool(what)?,
            kept: Chain::restore(pool, input)?,
            complete: input.u32(what)?,
            answer: Answer::restore(input)?,
            goal: input.bool(what)?.then(|| mark(input)).transpose()?,
            last: input.bool(what)?,
            interim_passed: input.bool(what)?,
            drops_interim: input.bool(what)?,
        })
    }
}

impl Snapshot for Answer {
    fn save(&self, out: &mut Writer<'_>) {
        out.u32(self.searched);
        out.bool(self.body.is_some());
        self.body.iter().for_each(|body| body.save(out));
        out.u32(self.request_len);
        out.bool(self.closes);
        out.u64(self.fingerprint);
        self.hash.save(out);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Answer, SnapshotError> {
        let what = "answer of a server";
        Ok(Answer {
            searched: input.u32(what)?,
            body: input.bool(what)?.then(|| Body::restore(input)).transpose()?,
            request_len: input.u32(what)?,
            closes: input.bool(what)?,
            fingerprint: input.u64(what)?,
            hash: StreamHash::restore(input)?,
        })
    }
}
