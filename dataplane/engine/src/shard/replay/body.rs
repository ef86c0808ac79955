//! Finds the end of an answer's body (RFC 9112 6.3, 7.1).

use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Body {
    at: At,
    /// Bytes left of the body or of the chunk.
    left: u64,
}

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

    pub fn of_length(left: u64) -> Body {
        if left == 0 { Body::DONE } else { Body { at: At::Counted, left } }
    }

    /// Reads on, and returns how many of the bytes belong to the body. `None` if it is malformed.
    pub fn read(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut len = 0;
        while len < bytes.len() && *self != Body::DONE {
            match self.at {
                At::UntilClose => len = bytes.len(),
                At::Counted | At::Chunk => {
                    let n = self.left.min((bytes.len() - len) as u64);
                    self.left -= n;
                    len += n as usize;
                    if self.left == 0 {
                        self.at = if self.at == At::Chunk { At::ChunkCr } else { At::Done };
                    }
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
        Ok(Body { at, left: input.u64("rest of a body")? })
    }
}
