//! Generates requests and verifies their responses.

use super::http::{self, Http};
use super::{Index, base};
use crate::load::errors::RunError;
use crate::load::transport::Stream;
use engine::buffer::pattern;

/// The request to send and the response to expect.
#[derive(Debug, Clone)]
pub enum Exchange {
    /// A chunk of the pattern, which the server echoes.
    Echo {
        /// Request size in bytes.
        size: u32,
        /// Buffer for one request.
        request: Vec<u8>,
    },
    /// An HTTP GET request.
    Http(Http),
}

/// Receive state of a connection's next response.
#[derive(Debug, Default)]
pub struct Incoming {
    /// Number of response bytes received so far. For HTTP, this is 1 if a response is incomplete.
    received: u32,
    http: Option<Box<http::Incoming>>,
}

impl Incoming {
    /// Returns whether an incomplete response has been received.
    pub fn is_partial(&self) -> bool {
        self.received > 0
    }
}

impl Exchange {
    /// Creates an echo exchange with requests of `size` bytes.
    pub fn echo(size: u32) -> Exchange {
        Exchange::Echo { size, request: vec![0; size as usize] }
    }

    /// Creates an HTTP exchange for `path`. If `closes` is true, each request includes `Connection: close`.
    pub fn http(host: &str, path: &str, closes: bool) -> Exchange {
        Exchange::Http(Http::new(host, path, closes))
    }

    /// Returns the request size in bytes.
    pub fn request_len(&self) -> u32 {
        match self {
            Exchange::Echo { size, .. } => *size,
            Exchange::Http(http) => http.request_len(),
        }
    }

    /// Writes the last `left` bytes of request `number` on a connection. Returns the number of bytes that the stream
    /// accepted.
    #[inline]
    pub fn write(&mut self, stream: &mut impl Stream, index: Index, number: u64, left: u32) -> u32 {
        let written = match self {
            Exchange::Echo { size, request } => {
                let chunk = &mut request[..left as usize];
                let sent = u64::from(*size - left);
                pattern::fill(echo_at(index, number, *size) + sent, chunk);
                stream.write(chunk)
            }
            Exchange::Http(http) => stream.write(http.last_bytes(left)),
        };
        // The count is at most `left`, so the cast is lossless.
        written as u32
    }

    /// Verifies received data, starting within the response to request `number` on a connection. Returns the number of
    /// responses completed.
    ///
    /// # Errors
    /// Returns the error and its offset in `bytes` if verification fails.
    #[inline]
    pub fn verify(
        &mut self,
        incoming: &mut Incoming,
        index: Index,
        number: u64,
        bytes: &[u8],
    ) -> Result<u64, (RunError, usize)> {
        match self {
            Exchange::Echo { size, .. } => {
                let at = echo_at(index, number, *size) + u64::from(incoming.received);
                let matching = pattern::matching(at, bytes);
                if matching < bytes.len() {
                    return Err((RunError::DataMismatch, matching));
                }
                let received = incoming.received as usize + bytes.len();
                let size = *size as usize;
                if received < size {
                    incoming.received = received as u32;
                    return Ok(0);
                }
                if received == size {
                    incoming.received = 0;
                    return Ok(1);
                }
                incoming.received = (received % size) as u32;
                Ok((received / size) as u64)
            }
            Exchange::Http(http) => {
                let partial = incoming.http.get_or_insert_default();
                let complete = http.verify(partial, bytes)?;
                incoming.received = u32::from(!partial.is_empty());
                Ok(complete)
            }
        }
    }
}

/// Returns the pattern offset at which request `number` of a connection starts.
#[inline]
fn echo_at(index: Index, number: u64, size: u32) -> u64 {
    base(index).wrapping_add(number.wrapping_mul(size.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_complete_for_any_chunk_size() {
        let mut exchange = Exchange::echo(10);
        let mut bytes = vec![0; 100];
        pattern::fill(base(3) + 20, &mut bytes);
        for chunk_size in 1..60 {
            let mut incoming = Incoming::default();
            let mut completed = 2;
            for chunk in bytes.chunks(chunk_size) {
                completed += exchange.verify(&mut incoming, 3, completed, chunk).unwrap();
            }
            assert_eq!((completed, incoming.is_partial()), (12, false), "chunk size {chunk_size}");
        }
        bytes[25] ^= 1;
        let corrupted = exchange.verify(&mut Incoming::default(), 3, 2, &bytes);
        assert_eq!(corrupted, Err((RunError::DataMismatch, 25)));
        let other_connection = exchange.verify(&mut Incoming::default(), 4, 2, &bytes);
        assert!(other_connection.is_err());
    }
}
