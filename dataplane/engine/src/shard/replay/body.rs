//! Finds the payload and the end of a response's body (RFC 9112 6.3, 7.1).

use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Body {
    at: At,
    /// Bytes left of the body or of the chunk.
    left: u64,
}

/// The framing of chunks is invalid.
#[derive(Debug)]
pub(super) struct Malformed;

/// What the next byte belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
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
    pub const DONE: Body = Body { at: At::Done, left: 0 };
    pub const UNTIL_CLOSE: Body = Body { at: At::UntilClose, left: 0 };
    pub const CHUNKED: Body = Body { at: At::SizeStart, left: 0 };
    /// After a chunk's payload, and before its line end.
    pub const CHUNK_END: Body = Body { at: At::ChunkCr, left: 0 };

    pub fn of_length(left: u64) -> Body {
        if left == 0 { Body::DONE } else { Body { at: At::Counted, left } }
    }

    /// In a chunk with this much payload left.
    pub fn in_chunk(left: u64) -> Body {
        Body { at: At::Chunk, left }
    }

    /// How much payload follows before any framing.
    pub fn payload_left(&self) -> u64 {
        match self.at {
            At::UntilClose => u64::MAX,
            At::Counted | At::Chunk => self.left,
            _ => 0,
        }
    }

    /// Moves past at most [`Self::payload_left`] bytes.
    pub fn skip_payload(&mut self, len: u64) {
        if self.at != At::UntilClose {
            self.left -= len;
            if self.left == 0 {
                self.at = if self.at == At::Chunk { At::ChunkCr } else { At::Done };
            }
        }
    }

    /// Reads one element of framing: the end of a chunk, a size line, or the last chunk with the trailers. Returns its
    /// length and the state after it, if it is complete.
    pub fn read_framing<'a>(
        mut self,
        bytes: impl Iterator<Item = &'a u8>,
    ) -> Result<Option<(usize, Body)>, Malformed> {
        for (len, byte) in (1..).zip(bytes) {
            self.at = self.after(*byte).ok_or(Malformed)?;
            if matches!(self.at, At::SizeStart | At::Chunk | At::Done) {
                return Ok(Some((len, self)));
            }
        }
        Ok(None)
    }

    /// Reads on, and returns how many of the bytes belong to the body. `None` if it is malformed.
    pub fn read(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut len = 0;
        while len < bytes.len() && *self != Body::DONE {
            match self.at {
                At::UntilClose | At::Counted | At::Chunk => {
                    let n = self.payload_left().min((bytes.len() - len) as u64);
                    self.skip_payload(n);
                    len += n as usize;
                }
                _ => {
                    self.at = self.after(bytes[len])?;
                    len += 1;
                }
            }
        }
        Some(len)
    }

    /// Reads one byte of the framing of chunks.
    fn after(&mut self, byte: u8) -> Option<At> {
        Some(match (self.at, byte) {
            (At::Size | At::Extension, b'\r') => At::SizeLf,
            (At::SizeLf, b'\n') if self.left == 0 => At::TrailerStart,
            (At::SizeLf, b'\n') => At::Chunk,
            (At::ChunkCr, b'\r') => At::ChunkLf,
            (At::ChunkLf, b'\n') => At::SizeStart,
            (At::TrailerStart, b'\r') => At::LastLf,
            (At::Trailer, b'\r') => At::TrailerLf,
            (At::TrailerLf, b'\n') => At::TrailerStart,
            (At::LastLf, b'\n') => At::Done,
            (_, b'\n') => return None,
            (At::Size, b';') | (At::Extension, _) => At::Extension,
            (At::TrailerStart | At::Trailer, _) => At::Trailer,
            (At::SizeStart | At::Size, _) => {
                self.left = self.left.checked_mul(16)? + u64::from(char::from(byte).to_digit(16)?);
                At::Size
            }
            _ => return None,
        })
    }
}

impl Snapshot for Body {
    fn save(&self, out: &mut Writer<'_>) {
        out.u8(self.at as u8);
        out.u64(self.left);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Body, SnapshotError> {
        use At::*;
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
        let at = input.one_of(&all, "place in a body")?;
        let left = input.u64("rest of a body")?;
        let is_valid = match at {
            Counted | Chunk => left > 0,
            Size | Extension | SizeLf => true,
            _ => left == 0,
        };
        if is_valid { Ok(Body { at, left }) } else { Err(input.invalid("rest of a body", left)) }
    }
}
