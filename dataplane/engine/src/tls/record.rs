//! Encrypts and decrypts single records (RFC 8446 5.2; RFC 5246 6.2.3.3, RFC 5288 3 and RFC 7905 2 for TLS 1.2).
//!
//! After an upgrade, a new release retransmits records that the old one has framed. The output of [`seal`] is therefore
//! part of the snapshot format, and must never change.

use arrayvec::ArrayVec;
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};

use super::{Cipher, TlsFailure, TrafficKeys, Version};

/// The length of a record's header.
pub const HEADER_LEN: usize = 5;
pub(super) const MAX_PLAINTEXT_LEN: usize = 1 << 14;
/// The maximum length of a record, including its header (RFC 8446 5.2).
pub(super) const MAX_RECORD_LEN: usize = HEADER_LEN + MAX_PLAINTEXT_LEN + 256;
const TAG_LEN: usize = 16;
const EXPLICIT_NONCE_LEN: usize = 8;
const LEGACY_VERSION: [u8; 2] = [3, 3];

pub(super) const ALERT: u8 = 21;
pub(super) const HANDSHAKE: u8 = 22;
pub(super) const APPLICATION_DATA: u8 = 23;

/// Returns the length of the record that starts with `header`, including the header.
#[must_use]
pub fn record_len(header: &[u8; HEADER_LEN]) -> usize {
    HEADER_LEN + usize::from(u16::from_be_bytes([header[3], header[4]]))
}

impl TrafficKeys {
    /// Returns the offset of the plaintext within a record.
    pub(super) fn prefix_len(&self) -> usize {
        let is_explicit = self.version == Version::Tls12 && self.cipher != Cipher::ChaCha20Poly1305;
        HEADER_LEN + if is_explicit { EXPLICIT_NONCE_LEN } else { 0 }
    }

    /// Returns how much longer a record is than its plaintext.
    pub(super) fn overhead(&self) -> usize {
        self.prefix_len() + usize::from(self.version == Version::Tls13) + TAG_LEN
    }

    fn aad(&self, seq: u64, header: &[u8], plaintext_len: usize) -> Aad<ArrayVec<u8, 13>> {
        let parts: [&[u8]; 3] = match self.version {
            Version::Tls13 => [&header[..HEADER_LEN], &[], &[]],
            Version::Tls12 => {
                [&seq.to_be_bytes(), &header[..3], &(plaintext_len as u16).to_be_bytes()]
            }
        };
        Aad::from(parts.into_iter().flatten().copied().collect())
    }
}

/// Encrypts a record in place. `record` has the record's final length, and holds the plaintext after the prefix.
pub(super) fn seal(
    (keys, key): (&TrafficKeys, &LessSafeKey),
    seq: u64,
    content_type: u8,
    record: &mut [u8],
) {
    let (nonce, body_len) = (keys.nonce(seq), (record.len() - HEADER_LEN) as u16);
    let (prefix, rest) = record.split_at_mut(keys.prefix_len());
    let (body, tag) = rest.split_at_mut(rest.len() - TAG_LEN);
    prefix[0] = content_type;
    if keys.version == Version::Tls13 {
        (prefix[0], body[body.len() - 1]) = (APPLICATION_DATA, content_type);
    }
    prefix[1..3].copy_from_slice(&LEGACY_VERSION);
    prefix[3..HEADER_LEN].copy_from_slice(&body_len.to_be_bytes());
    let explicit = &mut prefix[HEADER_LEN..];
    explicit.copy_from_slice(&nonce[NONCE_LEN - explicit.len()..]);
    let aad = keys.aad(seq, prefix, body.len());
    let sealed = key.seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), aad, body);
    tag.copy_from_slice(sealed.expect("a record is shorter than the cipher's limit").as_ref());
}

/// Decrypts the next record in place, and returns its content type and plaintext.
pub(super) fn open<'r>(
    keys: &mut TrafficKeys,
    key: &LessSafeKey,
    record: &'r mut [u8],
) -> Result<(u8, &'r [u8]), TlsFailure> {
    let len = record.len().checked_sub(keys.prefix_len() + TAG_LEN).ok_or(TlsFailure::BadRecord)?;
    let (prefix, body) = record.split_at_mut(keys.prefix_len());
    let (mut nonce, explicit) = (keys.nonce(keys.seq), &prefix[HEADER_LEN..]);
    nonce[NONCE_LEN - explicit.len()..].copy_from_slice(explicit);
    let aad = keys.aad(keys.seq, prefix, len);
    let opened = key.open_in_place(Nonce::assume_unique_for_key(nonce), aad, body);
    let opened = opened.map_err(|_| TlsFailure::BadRecord)?;
    keys.seq += 1;
    let (content_type, plaintext) = match keys.version {
        Version::Tls12 => (prefix[0], &*opened),
        Version::Tls13 => {
            // RFC 8446 5.4: the content type is the last byte before the padding.
            let end = opened.iter().rposition(|&byte| byte != 0);
            let end = end.filter(|_| prefix[0] == APPLICATION_DATA).ok_or(TlsFailure::Protocol)?;
            (opened[end], &opened[..end])
        }
    };
    if plaintext.len() > MAX_PLAINTEXT_LEN {
        return Err(TlsFailure::Protocol);
    }
    Ok((content_type, plaintext))
}
