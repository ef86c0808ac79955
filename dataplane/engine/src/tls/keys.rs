//! TLS secrets. They are wiped when they are dropped, and `Debug` never prints them.

use std::fmt;
use std::ops::{Deref, DerefMut};

use aws_lc_rs::aead::{self, LessSafeKey, NONCE_LEN, UnboundKey};
use ring::hkdf;
use zeroize::Zeroizing;

use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::time::Instant;

const MAX_KEY_LEN: usize = 32;
const MAX_SECRET_LEN: usize = 48;

/// Secret bytes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret<T: zeroize::Zeroize = Vec<u8>>(Zeroizing<T>);

impl<T: zeroize::Zeroize> Secret<T> {
    pub fn new(bytes: T) -> Secret<T> {
        Secret(Zeroizing::new(bytes))
    }
}

impl<T: zeroize::Zeroize> Deref for Secret<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: zeroize::Zeroize> DerefMut for Secret<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: zeroize::Zeroize> fmt::Debug for Secret<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("<secret>")
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    Tls12,
    #[default]
    Tls13,
}

impl Version {
    pub(super) const ALL: [Version; 2] = [Version::Tls12, Version::Tls13];

    /// Returns the name that OpenSSL and the PROXY protocol use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Version::Tls12 => "TLSv1.2",
            Version::Tls13 => "TLSv1.3",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cipher {
    Aes128Gcm,
    Aes256Gcm,
    ChaCha20Poly1305,
}

impl Cipher {
    const ALL: [Cipher; 3] = [Cipher::Aes128Gcm, Cipher::Aes256Gcm, Cipher::ChaCha20Poly1305];

    fn aead(self) -> &'static aead::Algorithm {
        match self {
            Cipher::Aes128Gcm => &aead::AES_128_GCM,
            Cipher::Aes256Gcm => &aead::AES_256_GCM,
            Cipher::ChaCha20Poly1305 => &aead::CHACHA20_POLY1305,
        }
    }

    /// Returns the key derivation function of the TLS 1.3 suite with this cipher (RFC 8446 B.4).
    fn hkdf(self) -> hkdf::Algorithm {
        if self == Cipher::Aes256Gcm { hkdf::HKDF_SHA384 } else { hkdf::HKDF_SHA256 }
    }

    fn secret_len(self) -> usize {
        hkdf::KeyType::len(&self.hkdf())
    }
}

/// The keys for one direction of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrafficKeys {
    pub(super) version: Version,
    pub(super) cipher: Cipher,
    /// The sequence number of the next record.
    pub(super) seq: u64,
    /// The traffic secret, from which a KeyUpdate derives the next keys. TLS 1.2 has none.
    secret: Secret<[u8; MAX_SECRET_LEN]>,
    key: Secret<[u8; MAX_KEY_LEN]>,
    iv: Secret<[u8; NONCE_LEN]>,
}

impl TrafficKeys {
    /// Derives TLS 1.3 keys from a traffic secret (RFC 8446 7.3). `seq` is the sequence number of the next record.
    /// Returns `None` if the secret's length does not match the cipher.
    #[must_use]
    pub fn tls13(cipher: Cipher, secret: &[u8], seq: u64) -> Option<TrafficKeys> {
        (secret.len() == cipher.secret_len()).then(|| {
            let mut keys = TrafficKeys::zeroed(Version::Tls13, cipher, seq);
            keys.secret[..secret.len()].copy_from_slice(secret);
            keys.derive();
            keys
        })
    }

    /// Creates TLS 1.2 keys. For AES-GCM, `iv` is the salt followed by a mask for the explicit nonce. Returns `None` if
    /// a length does not match the cipher.
    #[must_use]
    pub fn tls12(cipher: Cipher, key: &[u8], iv: &[u8], seq: u64) -> Option<TrafficKeys> {
        (key.len() == cipher.aead().key_len() && iv.len() == NONCE_LEN).then(|| {
            let mut keys = TrafficKeys::zeroed(Version::Tls12, cipher, seq);
            keys.key[..key.len()].copy_from_slice(key);
            keys.iv.copy_from_slice(iv);
            keys
        })
    }

    fn zeroed(version: Version, cipher: Cipher, seq: u64) -> TrafficKeys {
        let (secret, key, iv) = (Secret::new([0; _]), Secret::new([0; _]), Secret::new([0; _]));
        TrafficKeys { version, cipher, seq, secret, key, iv }
    }

    /// Switches to the keys that follow a KeyUpdate (RFC 8446 7.2).
    pub(super) fn update(&mut self) {
        let len = self.cipher.secret_len();
        expand_label(&self.prk(), b"traffic upd", &mut self.secret[..len]);
        self.derive();
        self.seq = 0;
    }

    fn derive(&mut self) {
        let (secret, key_len) = (self.prk(), self.cipher.aead().key_len());
        expand_label(&secret, b"key", &mut self.key[..key_len]);
        expand_label(&secret, b"iv", &mut *self.iv);
    }

    fn prk(&self) -> hkdf::Prk {
        hkdf::Prk::new_less_safe(self.cipher.hkdf(), &self.secret[..self.cipher.secret_len()])
    }

    /// Returns the nonce of a record (RFC 8446 5.3, RFC 7905 2).
    pub(super) fn nonce(&self, seq: u64) -> [u8; NONCE_LEN] {
        let mut nonce = *self.iv;
        nonce[4..].iter_mut().zip(seq.to_be_bytes()).for_each(|(byte, mask)| *byte ^= mask);
        nonce
    }
}

/// Traffic keys that are in use, with their key schedule. Only the traffic keys are replicated.
#[derive(Debug)]
pub(super) struct RecordKeys {
    traffic: TrafficKeys,
    /// AWS-LC allocates about 600 bytes for an expanded key, and wipes them when it is dropped.
    expanded: Option<LessSafeKey>,
}

impl RecordKeys {
    pub fn new(traffic: TrafficKeys) -> RecordKeys {
        RecordKeys { traffic, expanded: None }
    }

    /// Returns the expanded key. It is created on first use, so a backup does not expand the keys for sending.
    pub fn expanded(&mut self) -> &LessSafeKey {
        self.expanded.get_or_insert_with(|| {
            let algorithm = self.traffic.cipher.aead();
            let key = UnboundKey::new(algorithm, &self.traffic.key[..algorithm.key_len()]);
            LessSafeKey::new(key.expect("the key has the algorithm's length"))
        })
    }

    /// Moves to the next sequence number.
    pub fn advance(&mut self) {
        self.traffic.seq += 1;
    }

    /// Switches to the keys that follow a KeyUpdate.
    pub fn update(&mut self) {
        self.traffic.update();
        self.expanded = None;
    }
}

// `DerefMut` would allow the traffic keys to change without their expanded key.
impl Deref for RecordKeys {
    type Target = TrafficKeys;

    fn deref(&self) -> &TrafficKeys {
        &self.traffic
    }
}

/// HKDF-Expand-Label with an empty context (RFC 8446 7.1).
fn expand_label(secret: &hkdf::Prk, label: &[u8], out: &mut [u8]) {
    struct Len(usize);
    impl hkdf::KeyType for Len {
        fn len(&self) -> usize {
            self.0
        }
    }
    const PREFIX: &[u8] = b"tls13 ";
    let lengths = [0, out.len() as u8, (PREFIX.len() + label.len()) as u8];
    let info = [&lengths[..], PREFIX, label, &[0]];
    let expanded = secret.expand(&info, Len(out.len())).and_then(|okm| okm.fill(out));
    expanded.expect("the output is no longer than one hash");
}

impl Snapshot for TrafficKeys {
    fn save(&self, out: &mut Writer<'_>) {
        out.u8(self.version as u8);
        out.u8(self.cipher as u8);
        out.u64(self.seq);
        [&self.secret[..], &self.key[..], &self.iv[..]].into_iter().for_each(|part| out.raw(part));
    }

    fn restore(input: &mut Reader<'_>) -> Result<TrafficKeys, SnapshotError> {
        Ok(TrafficKeys {
            version: input.one_of(&Version::ALL, "TLS version")?,
            cipher: input.one_of(&Cipher::ALL, "TLS cipher")?,
            seq: input.total("TLS sequence number")?,
            secret: Secret::new(input.array("TLS traffic secret")?),
            key: Secret::new(input.array("TLS key")?),
            iv: Secret::new(input.array("TLS IV")?),
        })
    }
}

/// A key that encrypts session tickets. A shard stores it only to replicate it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TicketKey {
    pub secret: Secret<[u8; 32]>,
    /// The shard time at which the key was added.
    pub added_at: Instant,
}

impl TicketKey {
    /// How long a key encrypts new tickets. It decrypts them for twice as long.
    pub const ROTATION_US: u64 = 6 * 3600 * 1_000_000;
}
