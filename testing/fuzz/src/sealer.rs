//! Encrypts a client's TLS records, independently of the engine's record layer.

use engine::tls::{Cipher, TrafficKeys};
use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

pub const HANDSHAKE: u8 = 22;
pub const APPLICATION_DATA: u8 = 23;
const KEY_UPDATE_LEN: usize = 5;

#[derive(Clone)]
pub struct Sealer {
    is_tls13: bool,
    cipher: Cipher,
    aead: &'static aead::Algorithm,
    hmac: hmac::Algorithm,
    secret: Vec<u8>,
    key: Vec<u8>,
    iv: Vec<u8>,
    seq: u64,
    /// The number of bytes of the next KeyUpdate that have been encrypted.
    update_len: usize,
}

impl Sealer {
    /// Creates a sealer for one of six suites. Even numbers select TLS 1.3.
    pub fn new(suite: u8) -> Sealer {
        let (cipher, aead, hmac) = match suite / 2 % 3 {
            0 => (Cipher::Aes128Gcm, &aead::AES_128_GCM, hmac::HMAC_SHA256),
            1 => (Cipher::Aes256Gcm, &aead::AES_256_GCM, hmac::HMAC_SHA384),
            _ => (Cipher::ChaCha20Poly1305, &aead::CHACHA20_POLY1305, hmac::HMAC_SHA256),
        };
        let (is_tls13, [secret, key, iv]) = (suite.is_multiple_of(2), Default::default());
        let mut sealer =
            Sealer { is_tls13, cipher, aead, hmac, secret, key, iv, seq: 0, update_len: 0 };
        sealer.set_secret(vec![1; hmac.digest_algorithm().output_len()]);
        sealer
    }

    pub fn is_tls13(&self) -> bool {
        self.is_tls13
    }

    /// Returns the keys that decrypt the next record.
    pub fn keys(&self) -> TrafficKeys {
        let keys = if self.is_tls13 {
            TrafficKeys::tls13(self.cipher, &self.secret, self.seq)
        } else {
            TrafficKeys::tls12(self.cipher, &self.key, &self.iv, self.seq)
        };
        keys.expect("the lengths match the cipher")
    }

    fn set_secret(&mut self, secret: Vec<u8>) {
        (self.secret, self.seq, self.update_len) = (secret, 0, 0);
        (self.key, self.iv) =
            (self.derive("key", self.aead.key_len()), self.derive("iv", NONCE_LEN));
    }

    /// Derives at most one hash of output from the traffic secret (RFC 8446 7.1, RFC 5869 2.3).
    fn derive(&self, label: &str, len: usize) -> Vec<u8> {
        let info =
            [&[0, len as u8, 6 + label.len() as u8][..], b"tls13 ", label.as_bytes(), &[0, 1]];
        hmac::sign(&hmac::Key::new(self.hmac, &self.secret), &info.concat()).as_ref()[..len]
            .to_vec()
    }

    /// Returns the next record, and changes the keys after a KeyUpdate. TLS 1.2 has no padding.
    pub fn seal(&mut self, content_type: u8, content: &[u8], padding: usize) -> Vec<u8> {
        let seq = u128::from(self.seq).to_be_bytes();
        let nonce: [u8; NONCE_LEN] = std::array::from_fn(|at| self.iv[at] ^ seq[4 + at]);
        let header = |kind, len: usize| vec![kind, 3, 3, (len >> 8) as u8, len as u8];
        let mut body = content.to_vec();
        let (prefix, aad) = if self.is_tls13 {
            body.push(content_type);
            body.resize(body.len() + padding, 0);
            let header = header(APPLICATION_DATA, body.len() + self.aead.tag_len());
            (header.clone(), header)
        } else {
            let explicit = if self.cipher == Cipher::ChaCha20Poly1305 { &[] } else { &nonce[4..] };
            let outer = header(content_type, explicit.len() + body.len() + self.aead.tag_len());
            ([&outer, explicit].concat(), [&seq[8..], &header(content_type, body.len())].concat())
        };
        LessSafeKey::new(UnboundKey::new(self.aead, &self.key).expect("the length is valid"))
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(aad),
                &mut body,
            )
            .expect("the record is short");
        self.seq += 1;
        if self.is_tls13 && content_type == HANDSHAKE {
            self.update_len += content.len();
            if self.update_len == KEY_UPDATE_LEN {
                self.set_secret(self.derive("traffic upd", self.secret.len()));
            }
        }
        [prefix, body].concat()
    }
}
