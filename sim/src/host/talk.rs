//! The exchange between a client and a server through a relay. The client first sends its identity and both lengths, so
//! each end can check every byte and detect those of another connection.

use super::work::pattern;

/// Where the relay listens.
pub const RELAY_PORT: u16 = 443;
/// The port of the relay to each pool.
pub const RELAY_PORTS: [u16; 2] = [RELAY_PORT, 444];
/// Where the backends listen.
pub const SERVER_PORT: u16 = 8443;
/// Bytes of what the client says first: three numbers.
pub const HEAD: u64 = 24;

/// One client's talk with a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Talk {
    /// No other talk of the world has this number.
    pub number: u64,
    /// Bytes that the client says after the head.
    pub up: u64,
    /// Bytes that the server says.
    pub down: u64,
}

impl Talk {
    /// The talk of a client's connection with this number.
    #[must_use]
    pub fn of(host: usize, job: usize, up: u64, down: u64) -> Talk {
        Talk { number: (host << 8 | job) as u64, up, down }
    }

    /// The client's machine.
    #[must_use]
    pub fn host(&self) -> usize {
        (self.number >> 8) as usize
    }

    /// Bytes that the client says altogether.
    #[must_use]
    pub fn sends(&self) -> u64 {
        HEAD + self.up
    }

    /// The head.
    #[must_use]
    pub fn head(&self) -> [u8; HEAD as usize] {
        let mut head = [0; HEAD as usize];
        for (place, number) in head.chunks_exact_mut(8).zip([self.number, self.up, self.down]) {
            place.copy_from_slice(&number.to_be_bytes());
        }
        head
    }

    /// The talk that begins with this head.
    #[must_use]
    pub fn of_head(head: &[u8; HEAD as usize]) -> Talk {
        let number = |at: usize| {
            head[at..at + 8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        Talk { number: number(0), up: number(8), down: number(16) }
    }

    /// Byte `at` of what the client says.
    #[must_use]
    pub fn client_says(&self, at: u64) -> u8 {
        match self.head().get(at as usize) {
            Some(byte) => *byte,
            None => pattern(at + self.number * 7_777),
        }
    }

    /// Byte `at` of what the server says. One that `differs` begins like the others.
    #[must_use]
    pub fn server_says(&self, at: u64, differs: bool) -> u8 {
        pattern(at + self.server_begins_at()) ^ u8::from(differs && at >= self.down / 16)
    }

    /// Where in the pattern the server's bytes begin.
    #[must_use]
    pub fn server_begins_at(&self) -> u64 {
        self.number * 7_777 + 1_000_003
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_knows_a_talk_by_its_head() {
        let talk = Talk { number: 3, up: 70_000, down: 1 << 40 };
        assert_eq!(Talk::of_head(&talk.head()), talk);
        assert_eq!(talk.client_says(7), 3);
        let other = Talk { number: 4, ..talk };
        let differ = |at| talk.client_says(at) != other.client_says(at);
        assert!((HEAD..HEAD + 100).filter(|at| differ(*at)).count() > 90);
    }
}
