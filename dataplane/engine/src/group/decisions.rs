//! The results that one input obtained from the ledger, as 16-bit little-endian numbers in the order of their use.

/// The maximum size of the decisions of one input. Further clients of that input are treated as over the limit.
pub const MAX_DECISION_BYTES: usize = 2048;

#[derive(Debug, Default)]
pub(super) struct Decisions {
    bytes: Vec<u8>,
    /// The number of bytes that a backup has used.
    position: usize,
}

impl Decisions {
    pub fn new() -> Decisions {
        Decisions { bytes: Vec::with_capacity(MAX_DECISION_BYTES), position: 0 }
    }

    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn clear(&mut self) {
        self.load(&[]);
    }

    pub fn has_space(&self) -> bool {
        self.bytes.len() < MAX_DECISION_BYTES
    }

    pub fn record(&mut self, decision: u16) {
        self.bytes.extend(decision.to_le_bytes());
    }

    pub fn load(&mut self, bytes: &[u8]) {
        self.bytes.clear();
        self.bytes.extend(bytes.iter().take(MAX_DECISION_BYTES));
        self.position = 0;
    }

    pub fn read(&mut self) -> Option<u16> {
        let bytes = self.bytes[self.position..].first_chunk()?;
        self.position += bytes.len();
        Some(u16::from_le_bytes(*bytes))
    }
}
