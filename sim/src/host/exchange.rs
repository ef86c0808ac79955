//! The exchange between a client and a server through a relay. The client first sends its identity and both lengths, so
//! each end can check every byte and detect those of another connection.

use super::work::pattern;

/// Where the relay listens.
pub const RELAY_PORT: u16 = 443;
/// The port of the relay to each pool.
pub const RELAY_PORTS: [u16; 2] = [RELAY_PORT, 444];
/// Where the backends listen.
pub const BACKEND_PORT: u16 = 8443;
/// Bytes of what the client says first: three numbers.
pub const HEADER_LEN: u64 = 24;

/// One client's talk with a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exchange {
    /// No other talk of the world has this number.
    pub number: u64,
    /// Bytes that the client says after the head.
    pub up: u64,
    /// Bytes that the server says.
    pub down: u64,
}

impl Exchange {
    /// The talk of a client's connection with this number.
    #[must_use]
    pub fn of(host: usize, job: usize, up: u64, down: u64) -> Exchange {
        Exchange { number: (host << 8 | job) as u64, up, down }
    }

    /// The client's machine.
    #[must_use]
    pub fn host(&self) -> usize {
        (self.number >> 8) as usize
    }

    /// Bytes that the client says altogether.
    #[must_use]
    pub fn upload_len(&self) -> u64 {
        HEADER_LEN + self.up
    }

    /// The head.
    #[must_use]
    pub fn header(&self) -> [u8; HEADER_LEN as usize] {
        let mut header = [0; HEADER_LEN as usize];
        for (field, number) in header.chunks_exact_mut(8).zip([self.number, self.up, self.down]) {
            field.copy_from_slice(&number.to_be_bytes());
        }
        header
    }

    /// The talk that begins with this head.
    #[must_use]
    pub fn from_header(header: &[u8; HEADER_LEN as usize]) -> Exchange {
        let number = |at: usize| {
            header[at..at + 8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        Exchange { number: number(0), up: number(8), down: number(16) }
    }

    /// Byte `at` of what the client says.
    #[must_use]
    pub fn client_byte(&self, at: u64) -> u8 {
        match self.header().get(at as usize) {
            Some(byte) => *byte,
            None => pattern(at + self.number * 7_777),
        }
    }

    /// Byte `at` of what the server says. One that `differs` begins like the others.
    #[must_use]
    pub fn backend_byte(&self, at: u64, differs: bool) -> u8 {
        pattern(at + self.backend_offset()) ^ u8::from(differs && at >= self.down / 16)
    }

    /// Where in the pattern the server's bytes begin.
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
