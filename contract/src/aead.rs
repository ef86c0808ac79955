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
        ring_seal(&ring_key(&self.0), counter, aad, text)
    }

    /// Like [`Aead::open`].
    #[must_use]
    pub fn open<'s>(&self, counter: u64, aad: &[u8], sealed: &'s mut [u8]) -> Option<&'s [u8]> {
        ring_open(&ring_key(&self.0), counter, aad, sealed)
    }

    #[must_use]
    pub fn expand(&self) -> Aead {
        Aead::new(&self.0)
    }
}

/// An expanded key for many messages. Only its creation allocates.
pub struct Aead(Library);

/// Both libraries produce the same bytes, but each is faster on some processors.
enum Library {
    AwsLc(LessSafeKey),
    Ring(Box<ring::aead::LessSafeKey>),
}

/// Returns whether the processor has vector AES but no AVX-512, without which `aws-lc-rs` does not use it.
fn is_ring_faster() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("vaes") && !is_x86_feature_detected!("avx512f");
    #[cfg(not(target_arch = "x86_64"))]
    false
}

impl Aead {
    #[must_use]
    pub fn new(key: &[u8; KEY_BYTES]) -> Aead {
        Aead::with_library(key, is_ring_faster())
    }

    fn with_library(key: &[u8; KEY_BYTES], uses_ring: bool) -> Aead {
        if uses_ring {
            return Aead(Library::Ring(Box::new(ring_key(key))));
        }
        let key = UnboundKey::new(&AES_256_GCM, key).expect("KEY_BYTES is the AES-256 key length");
        Aead(Library::AwsLc(LessSafeKey::new(key)))
    }

    /// Encrypts `text` in place, and returns the tag that authenticates it together with `aad`. Never reuse a `counter`
    /// with the same key, because that allows forgery.
    #[must_use]
    pub fn seal(&self, counter: u64, aad: &[u8], text: &mut [u8]) -> [u8; TAG_BYTES] {
        match &self.0 {
            Library::AwsLc(key) => {
                let tag = key.seal_in_place_separate_tag(nonce(counter), Aad::from(aad), text);
                let tag = tag.expect("a datagram never exceeds the AES-GCM length limit");
                tag.as_ref().try_into().expect("an AES-GCM tag is 16 bytes long")
            }
            Library::Ring(key) => ring_seal(key, counter, aad, text),
        }
    }

    /// Like [`seal`](Self::seal), but avoids copying `tail` if possible. `out` starts with the rest of the text, which is
    /// followed by space for `tail` and the tag.
    ///
    /// # Panics
    /// Panics if `out` lacks that space.
    pub fn seal_split(&self, counter: u64, aad: &[u8], out: &mut [u8], tail: &[u8]) {
        let text_len = out.len() - TAG_BYTES;
        let head_len = text_len - tail.len();
        match &self.0 {
            Library::AwsLc(key) => {
                let (head, rest) = out.split_at_mut(head_len);
                key.seal_in_place_scatter(nonce(counter), Aad::from(aad), head, tail, rest)
                    .expect("the output has the length of the tail and the tag");
            }
            Library::Ring(key) => {
                let (text, tag) = out.split_at_mut(text_len);
                text[head_len..].copy_from_slice(tail);
                tag.copy_from_slice(&ring_seal(key, counter, aad, text));
            }
        }
    }

    /// Decrypts `sealed`, the ciphertext followed by its tag, in place. If the tag is not valid for the ciphertext,
    /// `aad` and `counter`, returns `None` and leaves garbage in `sealed`.
    #[must_use]
    pub fn open<'s>(&self, counter: u64, aad: &[u8], sealed: &'s mut [u8]) -> Option<&'s [u8]> {
        match &self.0 {
            Library::AwsLc(key) => {
                Some(key.open_in_place(nonce(counter), Aad::from(aad), sealed).ok()?)
            }
            Library::Ring(key) => ring_open(key, counter, aad, sealed),
        }
    }
}

impl Drop for Aead {
    /// Unlike `aws-lc-rs`, `ring` does not wipe an expanded key.
    fn drop(&mut self) {
        if let Library::Ring(key) = &mut self.0 {
            **key = ring_key(&[0; KEY_BYTES]);
            std::hint::black_box(key);
        }
    }
}

fn ring_key(key: &[u8; KEY_BYTES]) -> ring::aead::LessSafeKey {
    let key = ring::aead::UnboundKey::new(&ring::aead::AES_256_GCM, key);
    ring::aead::LessSafeKey::new(key.expect("KEY_BYTES is the AES-256 key length"))
}

fn ring_seal(
    key: &ring::aead::LessSafeKey,
    counter: u64,
    aad: &[u8],
    text: &mut [u8],
) -> [u8; TAG_BYTES] {
    let tag = key.seal_in_place_separate_tag(ring_nonce(counter), ring::aead::Aad::from(aad), text);
    let tag = tag.expect("a datagram never exceeds the AES-GCM length limit");
    tag.as_ref().try_into().expect("an AES-GCM tag is 16 bytes long")
}

fn ring_open<'s>(
    key: &ring::aead::LessSafeKey,
    counter: u64,
    aad: &[u8],
    sealed: &'s mut [u8],
) -> Option<&'s [u8]> {
    Some(key.open_in_place(ring_nonce(counter), ring::aead::Aad::from(aad), sealed).ok()?)
}

fn ring_nonce(counter: u64) -> ring::aead::Nonce {
    ring::aead::Nonce::assume_unique_for_key(*nonce(counter).as_ref())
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
    fn both_libraries_produce_the_same_datagram() {
        let libraries = [false, true].map(|ring| Aead::with_library(&[7; KEY_BYTES], ring));
        let [one, other] = libraries.each_ref().map(|aead| {
            let mut out = [&b"head"[..], &[0; 3000 + TAG_BYTES]].concat();
            aead.seal_split(9, b"header", &mut out, &[1; 3000]);
            out
        });
        assert_eq!(one, other);

        for aead in libraries {
            let text = aead.open(9, b"header", &mut one.clone()).map(<[u8]>::to_vec);
            assert_eq!(text, Some([&b"head"[..], &[1; 3000]].concat()));
            assert_eq!(aead.open(8, b"header", &mut one.clone()), None);
        }
    }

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
