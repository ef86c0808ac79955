//! AES-256-GCM (NIST SP 800-38D, RFC 5116 5.2).

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroizing;

/// Length of the authentication tag, in bytes.
pub const TAG_BYTES: usize = 16;
/// Length of a key, in bytes.
pub const KEY_BYTES: usize = 32;

/// A key that is expanded on the stack for each message. Unlike [`Aead`], it never allocates, so it suits keys that an
/// unauthenticated datagram selects.
pub struct Key(pub(crate) Zeroizing<[u8; KEY_BYTES]>);

impl Key {
    /// Like [`Aead::seal`].
    #[must_use]
    pub fn seal(&self, counter: u64, aad: &[u8], text: &mut [u8]) -> [u8; TAG_BYTES] {
        let (key, nonce) = self.on_stack(counter);
        let tag = key.seal_in_place_separate_tag(nonce, ring::aead::Aad::from(aad), text);
        let tag = tag.expect("a datagram never exceeds the AES-GCM length limit");
        tag.as_ref().try_into().expect("an AES-GCM tag is 16 bytes long")
    }

    /// Like [`Aead::open`].
    #[must_use]
    pub fn open<'s>(&self, counter: u64, aad: &[u8], sealed: &'s mut [u8]) -> Option<&'s [u8]> {
        let (key, nonce) = self.on_stack(counter);
        Some(key.open_in_place(nonce, ring::aead::Aad::from(aad), sealed).ok()?)
    }

    #[must_use]
    pub fn expand(&self) -> Aead {
        Aead::new(&self.0)
    }

    fn on_stack(&self, counter: u64) -> (ring::aead::LessSafeKey, ring::aead::Nonce) {
        use ring::aead::{AES_256_GCM, LessSafeKey, Nonce, UnboundKey};
        let key =
            UnboundKey::new(&AES_256_GCM, &*self.0).expect("KEY_BYTES is the AES-256 key length");
        (LessSafeKey::new(key), Nonce::assume_unique_for_key(*nonce(counter).as_ref()))
    }
}

/// An expanded key for many messages. Only its creation allocates.
pub struct Aead(LessSafeKey);

impl Aead {
    #[must_use]
    pub fn new(key: &[u8; KEY_BYTES]) -> Aead {
        let key = UnboundKey::new(&AES_256_GCM, key).expect("KEY_BYTES is the AES-256 key length");
        Aead(LessSafeKey::new(key))
    }

    /// Encrypts `text` in place, and returns the tag that authenticates it together with `aad`. Never reuse a `counter`
    /// with the same key, because that allows forgery.
    #[must_use]
    pub fn seal(&self, counter: u64, aad: &[u8], text: &mut [u8]) -> [u8; TAG_BYTES] {
        let tag = self.0.seal_in_place_separate_tag(nonce(counter), Aad::from(aad), text);
        let tag = tag.expect("a datagram never exceeds the AES-GCM length limit");
        tag.as_ref().try_into().expect("an AES-GCM tag is 16 bytes long")
    }

    /// Like [`seal`](Self::seal) for the concatenation of `head` and `tail`, but without copying `tail`. `out` receives
    /// its ciphertext and then the tag.
    ///
    /// # Panics
    /// Panics unless `out` is [`TAG_BYTES`] longer than `tail`.
    pub fn seal_split(
        &self,
        counter: u64,
        aad: &[u8],
        head: &mut [u8],
        tail: &[u8],
        out: &mut [u8],
    ) {
        let sealed = self.0.seal_in_place_scatter(nonce(counter), Aad::from(aad), head, tail, out);
        sealed.expect("the output has the length of the tail and the tag");
    }

    /// Decrypts `sealed`, the ciphertext followed by its tag, in place. If the tag is not valid for the ciphertext,
    /// `aad` and `counter`, returns `None` and leaves garbage in `sealed`.
    #[must_use]
    pub fn open<'s>(&self, counter: u64, aad: &[u8], sealed: &'s mut [u8]) -> Option<&'s [u8]> {
        let text = self.0.open_in_place(nonce(counter), Aad::from(aad), sealed).ok()?;
        Some(text)
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(hidden)")
    }
}

impl fmt::Debug for Aead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Aead(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_detects_any_modification() {
        let key = Key([7; KEY_BYTES].into());
        let aead = key.expand();
        let mut sealed = b"confidential".to_vec();
        let tag = aead.seal(9, b"header", &mut sealed);
        assert_eq!(key.seal(9, b"header", &mut b"confidential".to_owned()), tag);
        assert_ne!(sealed, b"confidential");
        sealed.extend_from_slice(&tag);
        let open = |counter, aad: &[u8], mut sealed: Vec<u8>| {
            let text = aead.open(counter, aad, &mut sealed.clone()).map(<[u8]>::to_vec);
            assert_eq!(key.open(counter, aad, &mut sealed), text.as_deref());
            text
        };
        assert_eq!(open(9, b"header", sealed.clone()).as_deref(), Some(&b"confidential"[..]));
        assert_eq!(open(10, b"header", sealed.clone()), None);
        assert_eq!(open(9, b"Header", sealed.clone()), None);
        for index in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[index] ^= 1;
            assert_eq!(open(9, b"header", changed), None, "byte {index}");
        }
        assert_eq!(open(9, b"header", sealed[..TAG_BYTES - 1].to_vec()), None);
        assert_eq!(format!("{aead:?}"), "Aead(hidden)");
    }
}
