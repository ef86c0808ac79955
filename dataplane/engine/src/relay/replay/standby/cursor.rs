//! Tracks positions in the requests and responses of a connection.
//!
//! Without HTTP rules, a stream is treated as one endless body. The same applies from the first byte that cannot be
//! parsed, so unusual traffic is still compared, byte for byte.

use crate::buffer::{BLOCK_BYTES, Chain, Pool};
use crate::relay::replay::body::Body;
use crate::relay::replay::head::{self, Request, Response};
use crate::relay::replay::work::Work;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

/// The size of a message number in [`Requests::heads`].
const NUMBER_BYTES: usize = 4;

/// A position in a stream of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    /// [`Body::DONE`] if a head is next.
    pub body: Body,
    /// The number of heads before this position, excluding interim responses.
    messages: u32,
    /// The number of responses to HEAD requests before this position.
    head_responses: u32,
    /// Whether an interim response to the next request lies before this position.
    pub had_interim: bool,
    /// Number of bytes of an incomplete head that have already been searched for its end.
    searched: u32,
}

/// The next complete element of a response stream.
#[derive(Debug)]
pub(super) struct Piece<'a> {
    pub kind: Kind<'a>,
    pub len: usize,
    /// The position after a head or framing element, or before payload.
    cursor: Cursor,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "pieces exist only on the stack")]
pub(super) enum Kind<'a> {
    Head(Response<'a>),
    /// Payload, of which any prefix may be consumed.
    Payload,
    /// The last chunk and the trailers.
    End,
    /// An interim response, which is not compared because a backend may omit it (RFC 9110 10.1.1).
    Interim,
    /// Chunk framing, which is not compared because it depends on timing.
    Framing,
}

impl Piece<'_> {
    /// Returns the position after the first `len` bytes of the piece.
    pub fn after(&self, len: usize) -> Cursor {
        let mut cursor = self.cursor;
        if matches!(self.kind, Kind::Payload) {
            cursor.body.skip_payload(len as u64);
        }
        cursor
    }
}

impl Cursor {
    pub fn start(is_http: bool) -> Cursor {
        let body = if is_http { Body::DONE } else { Body::UNTIL_CLOSE };
        Cursor { body, messages: 0, head_responses: 0, had_interim: false, searched: 0 }
    }

    /// Parses the start of `from` without consuming it. Returns `None` if more data is needed. `is_head` is whether
    /// the next response belongs to a HEAD request.
    pub fn peek<'s>(
        &mut self,
        from: &Chain,
        is_head: bool,
        pool: &Pool,
        scratch: &'s mut [u8],
        work: &mut Work,
    ) -> Option<Piece<'s>> {
        if from.is_empty() {
            return None;
        }
        if self.body.payload_left() == 0 {
            let parsed = match self.body {
                Body::DONE => self.peek_head(from, is_head, pool, scratch),
                _ => self.peek_framing(from, pool),
            };
            let piece = parsed.as_ref().and_then(Option::as_ref);
            work.parsed(piece.map_or(from.len().min(head::MAX_BYTES), |piece| piece.len));
            match parsed {
                Some(None) if from.len() < head::MAX_BYTES => return None,
                Some(Some(piece)) => return Some(piece),
                _ => self.body = Body::UNTIL_CLOSE,
            }
        }
        let len = self.body.payload_left().min(from.len() as u64) as usize;
        work.passed(len.min(BLOCK_BYTES));
        Some(Piece { kind: Kind::Payload, len, cursor: *self })
    }

    /// Returns `None` if the head is malformed, and `Some(None)` if it is incomplete.
    fn peek_head<'s>(
        &mut self,
        from: &Chain,
        is_head: bool,
        pool: &Pool,
        scratch: &'s mut [u8],
    ) -> Option<Option<Piece<'s>>> {
        let len = from.peek(pool, 0, &mut scratch[..8]);
        Response::may_begin_with(&scratch[..len]).then_some(())?;
        let searched = std::mem::take(&mut self.searched) as usize;
        let Some(head) = head::copy(from, pool, 0, searched, scratch) else {
            self.searched = from.len() as u32;
            return Some(None);
        };
        let response = Response::parse(head, Request::unseen(is_head)).ok()?;
        let (mut cursor, mut kind) =
            (Cursor { had_interim: response.body.is_none(), ..*self }, Kind::Interim);
        if let Some(body) = response.body {
            (cursor.body, kind) = (body, Kind::Head(response));
            cursor.messages = cursor.messages.wrapping_add(1);
            cursor.head_responses = cursor.head_responses.wrapping_add(is_head.into());
        }
        Some(Some(Piece { kind, len: head.len(), cursor }))
    }

    /// Returns `None` if the framing is malformed, and `Some(None)` if it is incomplete.
    fn peek_framing(&self, from: &Chain, pool: &Pool) -> Option<Option<Piece<'static>>> {
        let bytes = from.slices(pool, 0).flatten().take(head::MAX_BYTES);
        Some(self.body.read_framing(bytes).ok()?.map(|(len, body)| {
            let kind = if body == Body::DONE { Kind::End } else { Kind::Framing };
            Piece { kind, len, cursor: Cursor { body, ..*self } }
        }))
    }
}

/// Follows the client's requests to find those with the method HEAD, whose responses have no body (RFC 9112 6.3).
#[derive(Debug)]
pub(super) struct Requests {
    cursor: Cursor,
    /// The start of an incomplete head.
    partial: Chain,
    /// The numbers of the HEAD requests whose responses have not been compared yet.
    heads: Chain,
}

impl Requests {
    pub fn new(is_http: bool) -> Requests {
        Requests { cursor: Cursor::start(is_http), partial: Chain::new(), heads: Chain::new() }
    }

    /// Parses the client's next bytes.
    pub fn observe(
        &mut self,
        mut bytes: &[u8],
        pool: &mut Pool,
        scratch: &mut [u8],
        work: &mut Work,
    ) {
        while !bytes.is_empty() {
            let payload = self.cursor.body.payload_left();
            let used = match self.cursor.body {
                Body::DONE => self.read_head(bytes, pool, scratch),
                _ => self.cursor.body.read(bytes),
            };
            let Some(used) = used else {
                self.cursor.body = Body::UNTIL_CLOSE;
                return self.partial.clear(pool);
            };
            work.passed(bytes.len());
            work.parsed((used as u64).saturating_sub(payload) as usize);
            bytes = &bytes[used..];
        }
    }

    /// Returns how many of `bytes` belong to the current head, or `None` if it is malformed or memory is exhausted.
    fn read_head(&mut self, bytes: &[u8], pool: &mut Pool, scratch: &mut [u8]) -> Option<usize> {
        let before = self.partial.len();
        (self.partial.push(pool, bytes) == bytes.len()).then_some(())?;
        let Some(head) = head::copy(&self.partial, pool, 0, before, scratch) else {
            return (self.partial.len() < head::MAX_BYTES).then_some(bytes.len());
        };
        self.partial.clear(pool);
        if head.starts_with(b"HEAD ") {
            (pool.free() > 0).then_some(())?;
            self.heads.push(pool, &self.cursor.messages.to_le_bytes());
        }
        self.cursor.messages = self.cursor.messages.wrapping_add(1);
        self.cursor.body = Request::body_of(head)?;
        head.len().checked_sub(before)
    }

    /// Returns whether the next response at `cursor` belongs to a HEAD request. `compared` is the position up to which
    /// responses have been compared.
    pub fn is_head(
        &self,
        cursor: &Cursor,
        compared: &Cursor,
        pool: &Pool,
        work: &mut Work,
    ) -> bool {
        if self.heads.is_empty() {
            return false;
        }
        let index = cursor.head_responses.wrapping_sub(compared.head_responses) as usize;
        work.passed(index * NUMBER_BYTES);
        let mut number = [0; NUMBER_BYTES];
        self.heads.peek(pool, index * NUMBER_BYTES, &mut number) == NUMBER_BYTES
            && u32::from_le_bytes(number) == cursor.messages
    }

    /// Forgets the oldest HEAD request.
    pub fn pop_head(&mut self, pool: &mut Pool) {
        self.heads.consume(pool, NUMBER_BYTES);
    }

    pub fn chains(&self) -> [&Chain; 2] {
        [&self.partial, &self.heads]
    }

    pub fn release(&mut self, pool: &mut Pool) {
        self.partial.clear(pool);
        self.heads.clear(pool);
    }

    pub fn save(&self, pool: &Pool, out: &mut Writer<'_>) {
        self.cursor.save(out);
        self.chains().iter().for_each(|chain| chain.save(pool, out));
    }

    pub fn restore(pool: &mut Pool, input: &mut Reader<'_>) -> Result<Requests, SnapshotError> {
        let (cursor, partial) = (Cursor::restore(input)?, Chain::restore(pool, input)?);
        Ok(Requests { cursor, partial, heads: Chain::restore(pool, input)? })
    }
}

impl Snapshot for Cursor {
    fn save(&self, out: &mut Writer<'_>) {
        self.body.save(out);
        [self.messages, self.head_responses, self.searched].iter().for_each(|n| out.u32(*n));
        out.bool(self.had_interim);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Cursor, SnapshotError> {
        let (body, what) = (Body::restore(input)?, "position in a message");
        let (messages, head_responses) = (input.u32(what)?, input.u32(what)?);
        Ok(Cursor {
            body,
            messages,
            head_responses,
            searched: input.u32(what)?,
            had_interim: input.bool(what)?,
        })
    }
}
