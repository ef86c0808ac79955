//! The ephemeral private keys of TLS 1.2 handshakes.
//!
//! TLS 1.2 needs such a key for one round trip, and `ring` cannot export it. It stays on the worker that created it, so
//! a handshake that moves to another worker during that round trip is interrupted.

use std::collections::BTreeMap;
use std::fmt;

use rustls::crypto::ActiveKeyExchange;

/// Bounds the memory that abandoned handshakes can hold, to about 5 MiB for each worker.
pub(crate) const MAX_KEYS: usize = 16_384;
pub(crate) const MAX_AGE_SECONDS: u64 = 120;

struct Entry {
    created_at: u64,
    key: Box<dyn ActiveKeyExchange>,
}

#[derive(Default)]
pub(crate) struct EphemeralKeys {
    /// The IDs increase, so the oldest key is first.
    entries: BTreeMap<u64, Entry>,
    last_id: u64,
}

impl EphemeralKeys {
    /// Stores a key and returns its ID. Drops the oldest key if there are too many.
    pub fn insert(&mut self, key: Box<dyn ActiveKeyExchange>, now: u64) -> u64 {
        self.expire(now);
        if self.entries.len() >= MAX_KEYS {
            self.entries.pop_first();
        }
        self.last_id += 1;
        self.entries.insert(self.last_id, Entry { created_at: now, key });
        self.last_id
    }

    /// Removes and returns a key. Other workers use the same IDs, so the public key must match too.
    pub fn take(&mut self, id: u64, public: &[u8], now: u64) -> Option<Box<dyn ActiveKeyExchange>> {
        self.expire(now);
        self.entries.get(&id).filter(|entry| entry.key.pub_key() == public)?;
        Some(self.entries.remove(&id)?.key)
    }

    fn expire(&mut self, now: u64) {
        while let Some(oldest) = self.entries.first_entry()
            && now.saturating_sub(oldest.get().created_at) > MAX_AGE_SECONDS
        {
            oldest.remove();
        }
    }
}

impl fmt::Debug for EphemeralKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "<{} keys>", self.entries.len())
    }
}
