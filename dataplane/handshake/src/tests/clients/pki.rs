//! Builds certificates and revocation lists, including invalid ones that a library would refuse to write.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use rustls::pki_types::alg_id;
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};
use x509_cert::der::asn1::{ObjectIdentifier, UtcTime};
use x509_cert::der::{Encode, Length};

use crate::testing;

pub const UTF8: u8 = 0x0c;
pub const IA5: u8 = 0x16;
pub const COMMON_NAME: &str = "2.5.4.3";
pub const KEY_ID: &str = "2.5.29.14";
pub const BASIC_CONSTRAINTS: &str = "2.5.29.19";
pub const AUTHORITY_KEY_ID: &str = "2.5.29.35";
pub const TRUE: &[u8] = &[1, 1, 0xff];
pub const DAY: i64 = 86_400;

/// Returns a time relative to the start of the tests. The other proxies use the system clock.
pub fn time(offset: i64) -> u64 {
    static START: LazyLock<Duration> = LazyLock::new(|| SystemTime::UNIX_EPOCH.elapsed().unwrap());
    START.as_secs().saturating_add_signed(offset)
}

pub fn tlv(tag: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
    let len = Length::try_from(value.as_ref().len()).unwrap().to_der().unwrap();
    [&[tag], &len[..], value.as_ref()].concat()
}

pub fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    tlv(0x30, parts.concat())
}

pub fn oid(text: &str) -> Vec<u8> {
    ObjectIdentifier::new_unwrap(text).to_der().unwrap()
}

pub fn attribute(id: &str, tag: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
    tlv(0x31, sequence(&[&oid(id), &tlv(tag, value)]))
}

pub fn extension(id: &str, is_critical: bool, value: &[u8]) -> Vec<u8> {
    sequence(&[&oid(id), if is_critical { TRUE } else { &[] }, &tlv(4, value)])
}

pub fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

fn date(offset: i64) -> Vec<u8> {
    UtcTime::from_unix_duration(Duration::from_secs(time(offset))).unwrap().to_der().unwrap()
}

fn bits(bytes: &[u8]) -> Vec<u8> {
    tlv(3, [&[0], bytes].concat())
}

/// Runs `openssl` in a directory with the files `key` and `message`.
fn openssl(arguments: &str, key: &[u8], message: &[u8]) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("key"), key).unwrap();
    std::fs::write(directory.path().join("message"), message).unwrap();
    let output =
        Command::new("openssl").args(arguments.split(' ')).current_dir(&directory).output();
    let output = output.expect("the openssl command is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[derive(Clone, Debug)]
pub enum Key {
    P256(Arc<EcdsaKeyPair>),
    /// `ring` does not sign with weak keys or hashes, so this uses the `openssl` command.
    Rsa {
        private: Vec<u8>,
        public: Vec<u8>,
        hash: &'static str,
    },
}

impl Key {
    pub fn p256() -> Key {
        let (algorithm, random) = (&ECDSA_P256_SHA256_ASN1_SIGNING, SystemRandom::new());
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        Key::P256(Arc::new(EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap()))
    }

    pub fn rsa_1024() -> Key {
        static KEY: LazyLock<Key> = LazyLock::new(|| {
            let private = openssl("genrsa 1024", &[], &[]);
            Key::Rsa {
                public: openssl("pkey -in key -pubout -outform der", &private, &[]),
                private,
                hash: "sha256",
            }
        });
        KEY.clone()
    }

    pub fn rsa_2048(hash: &'static str) -> Key {
        let key =
            rustls::crypto::ring::sign::any_supported_type(&testing::key(testing::RSA)).unwrap();
        Key::Rsa { public: key.public_key().unwrap().to_vec(), private: testing::RSA.into(), hash }
    }

    fn public(&self) -> Vec<u8> {
        match self {
            Key::P256(key) => {
                sequence(&[&tlv(0x30, alg_id::ECDSA_P256), &bits(key.public_key().as_ref())])
            }
            Key::Rsa { public, .. } => public.clone(),
        }
    }

    fn signature_algorithm(&self) -> Vec<u8> {
        match self {
            Key::P256(_) => tlv(0x30, alg_id::ECDSA_SHA256),
            Key::Rsa { hash: "sha1", .. } => sequence(&[&oid("1.2.840.113549.1.1.5"), &[5, 0]]),
            Key::Rsa { .. } => tlv(0x30, alg_id::RSA_PKCS1_SHA256),
        }
    }

    fn signed(&self, body: &[u8]) -> Vec<u8> {
        let signature = match self {
            Key::P256(_) => self.sign(body).unwrap(),
            Key::Rsa { private, hash, .. } => {
                openssl(&format!("dgst -{hash} -sign key message"), private, body)
            }
        };
        sequence(&[body, &self.signature_algorithm(), &bits(&signature)])
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, _: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(self.clone()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self {
            Key::P256(_) => SignatureAlgorithm::ECDSA,
            Key::Rsa { .. } => SignatureAlgorithm::RSA,
        }
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let pss = "dgst -sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:32 -sign key message";
        Ok(match self {
            Key::P256(key) => key.sign(&SystemRandom::new(), message).unwrap().as_ref().to_vec(),
            Key::Rsa { private, .. } => openssl(pss, private, message),
        })
    }

    fn scheme(&self) -> SignatureScheme {
        match self {
            Key::P256(_) => SignatureScheme::ECDSA_NISTP256_SHA256,
            Key::Rsa { .. } => SignatureScheme::RSA_PSS_SHA256,
        }
    }
}

/// The contents of a certificate. Times are offsets for [`time`].
#[derive(Clone)]
pub struct Subject {
    /// The encoded attributes.
    pub name: Vec<u8>,
    pub key: Key,
    pub serial: u32,
    pub validity: [i64; 2],
    /// A certificate without extensions has version 1.
    pub extensions: Vec<Vec<u8>>,
    /// Replaces the issuer's key.
    pub signer: Option<Key>,
}

impl Subject {
    pub fn new(name: &str, is_ca: bool) -> Subject {
        let constraints = sequence(&[if is_ca { TRUE } else { &[] }]);
        Subject {
            name: attribute(COMMON_NAME, UTF8, name),
            key: Key::p256(),
            serial: next_serial(),
            validity: [-30 * DAY, 90 * DAY],
            extensions: vec![extension(BASIC_CONSTRAINTS, true, &constraints)],
            signer: None,
        }
    }

    pub fn reissued(&self) -> Subject {
        Subject { serial: next_serial(), ..self.clone() }
    }

    /// Adds or replaces a noncritical extension.
    pub fn set(&mut self, id: &str, value: &[u8]) {
        self.extensions.retain(|extension| !extension[2..].starts_with(&oid(id)));
        self.extensions.push(extension(id, false, value));
    }

    pub fn issued_by(&self, issuer: &Subject) -> Vec<u8> {
        let key = self.signer.as_ref().unwrap_or(&issuer.key);
        let if_v3 = |field| if self.extensions.is_empty() { Vec::new() } else { field };
        key.signed(&sequence(&[
            &if_v3(tlv(0xa0, [2, 1, 2])),
            &self.serial.to_der().unwrap(),
            &key.signature_algorithm(),
            &tlv(0x30, &issuer.name),
            &tlv(0x30, self.validity.map(date).concat()),
            &tlv(0x30, &self.name),
            &self.key.public(),
            &if_v3(tlv(0xa3, tlv(0x30, self.extensions.concat()))),
        ]))
    }
}

fn next_serial() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The contents of a revocation list.
#[derive(Clone)]
pub struct List {
    pub validity: [i64; 2],
    pub revoked: Vec<u32>,
    pub extensions: Vec<Vec<u8>>,
    /// Replaces the issuer's key.
    pub signer: Option<Key>,
    /// Replaces the issuer's name.
    pub name: Option<Vec<u8>>,
}

impl List {
    pub fn new(days: [i64; 2], revoked: &[u32]) -> List {
        let extensions = vec![extension("2.5.29.20", false, &(100 + days[0]).to_der().unwrap())];
        List {
            validity: days.map(|it| it * DAY),
            revoked: revoked.into(),
            extensions,
            signer: None,
            name: None,
        }
    }

    pub fn issued_by(&self, issuer: &Subject) -> Vec<u8> {
        let key = self.signer.as_ref().unwrap_or(&issuer.key);
        let entry = |serial: &u32| sequence(&[&serial.to_der().unwrap(), &date(self.validity[0])]);
        let entries: Vec<_> = self.revoked.iter().flat_map(entry).collect();
        let if_v2 = |field| if self.extensions.is_empty() { Vec::new() } else { field };
        key.signed(&sequence(&[
            &if_v2(vec![2, 1, 1]),
            &key.signature_algorithm(),
            &tlv(0x30, self.name.as_ref().unwrap_or(&issuer.name)),
            &self.validity.map(date).concat(),
            &if entries.is_empty() { entries } else { tlv(0x30, entries) },
            &if_v2(tlv(0xa0, tlv(0x30, self.extensions.concat()))),
        ]))
    }
}
