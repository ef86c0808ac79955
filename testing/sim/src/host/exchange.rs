//! The test protocol between a client and a backend behind a relay. The client first sends an ID and the lengths of
//! both directions, so each side can verify every byte and detect data from another connection.

use super::work::pattern;

/// The port that the relay listens on.
pub const RELAY_PORT: u16 = 443;
/// The relay port of each pool.
pub const RELAY_PORTS: [u16; 3] = [RELAY_PORT, 444, 445];
/// The port that the backends listen on.
pub const BACKEND_PORT: u16 = 8443;
/// Length in bytes of the header that the client sends first, which consists of three numbers.
pub const HEADER_LEN: u64 = 24;

/// One exchange of data between a client and a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exchange {
    /// An ID that is unique within the world.
    pub number: u64,
    /// Number of bytes that the client sends after the header.
    pub up: u64,
    /// Number of bytes that the backend sends.
    pub down: u64,
}

impl Exchange {
    /// Creates the exchange for connection `job` of client `host`.
    #[must_use]
    pub fn of(host: usize, job: usize, up: u64, down: u64) -> Exchange {
        Exchange { number: (host << 8 | job) as u64, up, down }
    }

    /// Returns the index of the client host.
    #[must_use]
    pub fn host(&self) -> usize {
        (self.number >> 8) as usize
    }

    /// Returns the total number of bytes that the client sends.
    #[must_use]
    pub fn upload_len(&self) -> u64 {
        HEADER_LEN + self.up
    }

    /// Encodes the header.
    #[must_use]
    pub fn header(&self) -> [u8; HEADER_LEN as usize] {
        let mut header = [0; HEADER_LEN as usize];
        for (field, number) in header.chunks_exact_mut(8).zip([self.number, self.up, self.down]) {
            field.copy_from_slice(&number.to_be_bytes());
        }
        header
    }

    /// Decodes an exchange from its header.
    #[must_use]
    pub fn from_header(header: &[u8; HEADER_LEN as usize]) -> Exchange {
        let number = |at: usize| {
            header[at..at + 8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        Exchange { number: number(0), up: number(8), down: number(16) }
    }

    /// Returns the byte at offset `at` of the client's stream.
    #[must_use]
    #[inline]
    pub fn client_byte(&self, at: u64) -> u8 {
        if at < HEADER_LEN { self.header()[at as usize] } else { pattern(at + self.number * 7_777) }
    }

    /// Returns the byte at offset `at` of the backend's stream. With `differs`, only the first part matches the other
    /// backends.
    #[must_use]
    #[inline]
    pub fn backend_byte(&self, at: u64, differs: bool) -> u8 {
        pattern(at + self.backend_offset()) ^ u8::from(differs && at >= self.down / 16)
    }

    /// Returns the offset in the pattern at which the backend's stream starts.
    #[must_use]
    pub fn backend_offset(&self) -> u64 {
        self.number * 7_777 + 1_000_003
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_identifies_the_exchange() {
        let exchange = Exchange { number: 3, up: 70_000, down: 1 << 40 };
        assert_eq!(Exchange::from_header(&exchange.header()), exchange);
        assert_eq!(exchange.client_byte(7), 3);
        let other = Exchange { number: 4, ..exchange };
        let differ = |at| exchange.client_byte(at) != other.client_byte(at);
        assert!((HEADER_LEN..HEADER_LEN + 100).filter(|at| differ(*at)).count() > 90);
    }
}
