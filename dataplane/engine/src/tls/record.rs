//! Encrypts and decrypts single records (RFC 8446 5.2; RFC 5246 6.2.3.3, RFC 5288 3 and RFC 7905 2 for TLS 1.2).
//!
//! After an upgrade, a new release retransmits records that the old one has framed. The output of [`seal`] is therefore
//! part of the snapshot format, and must never change.

use arrayvec::ArrayVec;
use aws_lc_rs::aead::{Aad, NONCE_LEN, Nonce};

use super::keys::RecordKeys;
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

/// The location of a cipher's input, which must be contiguous.
#[derive(Clone, Copy)]
pub(super) enum Input<'a> {
    Slice(&'a [u8]),
    /// The input has been gathered in the output buffer.
    InPlace,
}

/// Encrypts `plaintext` into `record`, which has the record's final length. In-place plaintext follows the prefix.
pub(super) fn seal(
    keys: &mut RecordKeys,
    seq: u64,
    content_type: u8,
    plaintext: Input<'_>,
    record: &mut [u8],
) {
    let (nonce, body_len) = (keys.nonce(seq), (record.len() - HEADER_LEN) as u16);
    let len = record.len() - keys.overhead();
    let (prefix, rest) = record.split_at_mut(keys.prefix_len());
    let (body, suffix) = rest.split_at_mut(len);
    let (outer_type, inner_type): (u8, &[u8]) = match keys.version {
        Version::Tls12 => (content_type, &[]),
        Version::Tls13 => (APPLICATION_DATA, &[content_type]),
    };
    prefix[0] = outer_type;
    prefix[1..3].copy_from_slice(&LEGACY_VERSION);
    prefix[3..HEADER_LEN].copy_from_slice(&body_len.to_be_bytes());
    let explicit = &mut prefix[HEADER_LEN..];
    explicit.copy_from_slice(&nonce[NONCE_LEN - explicit.len()..]);
    let (nonce, aad) = (Nonce::assume_unique_for_key(nonce), keys.aad(seq, prefix, len));
    let key = keys.expanded();
    let sealed = match plaintext {
        Input::Slice(text) => {
            key.seal_out_of_place_scatter(nonce, aad, text, body, inner_type, suffix)
        }
        Input::InPlace => key.seal_in_place_scatter(nonce, aad, body, inner_type, suffix),
    };
    sealed.expect("the record has the length of its plaintext and overhead");
}

/// Decrypts the next record into `out`, which has the record's length. Returns the content type and the plaintext.
pub(super) fn open<'r>(
    keys: &mut RecordKeys,
    record: Input<'_>,
    out: &'r mut [u8],
) -> Result<(u8, &'r [u8]), TlsFailure> {
    let len = out.len().checked_sub(keys.prefix_len() + TAG_LEN).ok_or(TlsFailure::BadRecord)?;
    let (prefix, rest) = out.split_at_mut(keys.prefix_len());
    let (opened, tag) = rest.split_at_mut(len);
    let prefix = match record {
        Input::Slice(record) => &record[..prefix.len()],
        Input::InPlace => prefix,
    };
    let (mut nonce, explicit) = (keys.nonce(keys.seq), &prefix[HEADER_LEN..]);
    nonce[NONCE_LEN - explicit.len()..].copy_from_slice(explicit);
    let (nonce, aad) = (Nonce::assume_unique_for_key(nonce), keys.aad(keys.seq, prefix, len));
    let key = keys.expanded();
    let result = match record {
        Input::Slice(record) => {
            let (ciphertext, tag) = record[prefix.len()..].split_at(len);
            key.open_separate_gather(nonce, aad, ciphertext, tag, opened)
        }
        Input::InPlace => key.open_in_place_separate_tag(nonce, aad, tag, opened).map(drop),
    };
    result.map_err(|_| TlsFailure::BadRecord)?;
    keys.advance();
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
