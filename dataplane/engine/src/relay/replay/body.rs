//! Parses the framing of a response body to find its payload and its end (RFC 9112 6.3, 7.1).

use std::fmt::Write as _;

use arrayvec::ArrayString;

use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Body {
    state: ParseState,
    /// Bytes remaining in the body or in the current chunk.
    left: u64,
}

#[derive(Debug)]
pub(super) struct Malformed;

/// The parser state, which identifies the element that the next byte belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParseState {
    Done,
    UntilClose,
    Counted,
    SizeStart,
    Size,
    Extension,
    SizeLf,
    Chunk,
    ChunkCr,
    ChunkLf,
    TrailerStart,
    Trailer,
    TrailerLf,
    LastLf,
}

impl Body {
    pub const DONE: Body = Body { state: ParseState::Done, left: 0 };
    pub const UNTIL_CLOSE: Body = Body { state: ParseState::UntilClose, left: 0 };
    pub const CHUNKED: Body = Body { state: ParseState::SizeStart, left: 0 };
    /// The state after a chunk's payload and before its CRLF.
    pub const CHUNK_END: Body = Body { state: ParseState::ChunkCr, left: 0 };

    pub fn of_length(left: u64) -> Body {
        if left == 0 { Body::DONE } else { Body { state: ParseState::Counted, left } }
    }

    pub fn in_chunk(left: u64) -> Body {
        Body { state: ParseState::Chunk, left }
    }

    /// Returns the number of payload bytes before the next framing element.
    pub fn payload_left(&self) -> u64 {
        match self.state {
            ParseState::UntilClose => u64::MAX,
            ParseState::Counted | ParseState::Chunk => self.left,
            _ => 0,
        }
    }

    /// Advances by `len` payload bytes, which must not exceed [`Self::payload_left`].
    pub fn skip_payload(&mut self, len: u64) {
        if self.state != ParseState::UntilClose {
            self.left -= len;
            if self.left == 0 {
                self.state = if self.state == ParseState::Chunk {
                    ParseState::ChunkCr
                } else {
                    ParseState::Done
                };
            }
        }
    }

    /// Parses one framing element: the CRLF after a chunk, a size line, or the last chunk with the trailers. Returns
    /// the element's length and the resulting state, or `None` if the element is incomplete.
    pub fn read_framing<'a>(
        mut self,
        bytes: impl Iterator<Item = &'a u8>,
    ) -> Result<Option<(usize, Body)>, Malformed> {
        for (len, byte) in (1..).zip(bytes) {
            self.state = self.next_state(*byte).ok_or(Malformed)?;
            if matches!(self.state, ParseState::SizeStart | ParseState::Chunk | ParseState::Done) {
                return Ok(Some((len, self)));
            }
        }
        Ok(None)
    }

    /// Returns the framing that a client at this position needs before the next byte of a backend at another position,
    /// if any, and advances past it.
    pub fn realign(&mut self, backend: &Body) -> Option<ArrayString<18>> {
        let mut framing = ArrayString::new();
        let left = backend.payload_left();
        if *self == Body::CHUNKED && left > 0 {
            write!(framing, "{left:x}").ok()?;
            *self = Body::in_chunk(left);
        } else if *self == Body::CHUNK_END {
            *self = Body::CHUNKED;
        } else {
            return None;
        }
        framing.push_str("\r\n");
        Some(framing)
    }

    /// Parses `bytes` and returns how many of them belong to the body, or `None` if the body is malformed.
    pub fn read(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut len = 0;
        while len < bytes.len() && *self != Body::DONE {
            match self.state {
                ParseState::UntilClose | ParseState::Counted | ParseState::Chunk => {
                    let n = self.payload_left().min((bytes.len() - len) as u64);
                    self.skip_payload(n);
                    len += n as usize;
                }
                _ => {
                    self.state = self.next_state(bytes[len])?;
                    len += 1;
                }
            }
        }
        Some(len)
    }

    /// Parses one byte of chunked framing and returns the next state.
    fn next_state(&mut self, byte: u8) -> Option<ParseState> {
        Some(match (self.state, byte) {
            (ParseState::Size | ParseState::Extension, b'\r') => ParseState::SizeLf,
            (ParseState::SizeLf, b'\n') if self.left == 0 => ParseState::TrailerStart,
            (ParseState::SizeLf, b'\n') => ParseState::Chunk,
            (ParseState::ChunkCr, b'\r') => ParseState::ChunkLf,
            (ParseState::ChunkLf, b'\n') => ParseState::SizeStart,
            (ParseState::TrailerStart, b'\r') => ParseState::LastLf,
            (ParseState::Trailer, b'\r') => ParseState::TrailerLf,
            (ParseState::TrailerLf, b'\n') => ParseState::TrailerStart,
            (ParseState::LastLf, b'\n') => ParseState::Done,
            (_, b'\n') => return None,
            (ParseState::Size, b';') | (ParseState::Extension, _) => ParseState::Extension,
            (ParseState::TrailerStart | ParseState::Trailer, _) => ParseState::Trailer,
            (ParseState::SizeStart | ParseState::Size, _) => {
                self.left = self.left.checked_mul(16)? + u64::from(char::from(byte).to_digit(16)?);
                ParseState::Size
            }
            _ => return None,
        })
    }
}

impl Snapshot for Body {
    fn save(&self, out: &mut Writer<'_>) {
        out.u8(self.state as u8);
        out.u64(self.left);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Body, SnapshotError> {
        use ParseState::*;
        let all = [
            Done,
            UntilClose,
            Counted,
            SizeStart,
            Size,
            Extension,
            SizeLf,
            Chunk,
            ChunkCr,
            ChunkLf,
            TrailerStart,
            Trailer,
            TrailerLf,
            LastLf,
        ];
        let state = input.one_of(&all, "body parser state")?;
        let left = input.u64("remaining body length")?;
        let is_valid = match state {
            Counted | Chunk => left > 0,
            Size | Extension | SizeLf => true,
            _ => left == 0,
        };
        if is_valid {
            Ok(Body { state, left })
        } else {
            Err(input.invalid("remaining body length", left))
        }
    }
}
