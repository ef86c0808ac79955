//! The recorded inputs of a handshake.
//!
//! The format is a [`Header`] followed by entries, each with a kind, a 16-bit length and a value. It needs no version:
//! a build that reads it differently produces different output, which interrupts the handshake.

use engine::tls::Secret;

use crate::Digest;

const HEADER_LEN: usize = 2 * size_of::<Digest>() + size_of::<u64>();
/// Sufficient for a handshake with an ECDSA certificate.
const INITIAL_CAPACITY: usize = 384;

/// The kind of an entry. Nodes exchange these numbers, so new kinds must be appended.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Random,
    Time,
    KeyExchange,
    EphemeralKey,
    SharedSecret,
    Certificate,
    Signature,
    ClientVerified,
    TicketsEnabled,
    TicketEncrypted,
    TicketDecrypted,
}

pub(crate) struct Header {
    /// The digest of the settings with which the handshake began.
    pub settings: Digest,
    /// The hash of all output so far.
    pub output: Digest,
    /// The ID of the rustls connection in the cache of the worker that performed the last step.
    pub cache_id: u64,
}

impl Header {
    pub fn read(recorded: &[u8]) -> Option<Header> {
        let (settings, rest) = recorded.split_first_chunk()?;
        let (output, rest) = rest.split_first_chunk()?;
        let cache_id = u64::from_le_bytes(*rest.first_chunk()?);
        Some(Header { settings: *settings, output: *output, cache_id })
    }
}

pub(crate) struct Recording {
    bytes: Secret,
    /// The offset of the next entry.
    position: usize,
}

impl Recording {
    /// Opens the recording of the earlier steps, which is empty in the first step.
    pub fn new(recorded: &[u8]) -> Recording {
        let mut bytes = Secret::new(Vec::with_capacity(recorded.len().max(INITIAL_CAPACITY)));
        bytes.extend_from_slice(recorded);
        bytes.resize(recorded.len().max(HEADER_LEN), 0);
        Recording { bytes, position: HEADER_LEN }
    }

    pub fn is_at_end(&self) -> bool {
        self.position == self.bytes.len()
    }

    /// Returns the next entry, or `None` if it is missing or of another kind.
    pub fn read(&mut self, kind: Kind) -> Option<Secret> {
        let (&[found, low, high], rest) = self.bytes[self.position..].split_first_chunk()?;
        let value = rest.get(..u16::from_le_bytes([low, high]).into())?;
        self.position = self.bytes.len() - rest.len() + value.len();
        (found == kind as u8).then(|| Secret::new(value.to_vec()))
    }

    /// Appends an entry. Returns `None` if the value is too long.
    pub fn append(&mut self, kind: Kind, value: &[u8]) -> Option<()> {
        let [low, high] = u16::try_from(value.len()).ok()?.to_le_bytes();
        let prefix = [kind as u8, low, high];
        self.position = self.bytes.len() + prefix.len() + value.len();
        if self.position > self.bytes.capacity() {
            // A vector that reallocates does not wipe its old allocation.
            let mut larger = Secret::new(Vec::with_capacity(self.position + INITIAL_CAPACITY));
            larger.extend_from_slice(&self.bytes);
            self.bytes = larger;
        }
        self.bytes.extend_from_slice(&prefix);
        self.bytes.extend_from_slice(value);
        Some(())
    }

    /// Returns the recording for the next step.
    pub fn export(&self, header: &Header) -> Secret {
        let Header { settings, output, cache_id } = header;
        let entries = &self.bytes[HEADER_LEN..];
        Secret::new([settings, output, &cache_id.to_le_bytes()[..], entries].concat())
    }
}
