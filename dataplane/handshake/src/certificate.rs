//! The fields of X.509 certificates, and the warnings that follow from them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ring::digest::{SHA256, digest};
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::asn1::{ObjectIdentifier, UintRef};
use x509_cert::der::oid::db::{rfc5912, rfc8410};
use x509_cert::der::{DateTime, Decode};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

const EXPIRY_WARNING_DAYS: u64 = 14;
/// The largest RSA key whose signature takes less than a millisecond.
const MAX_FAST_RSA_BITS: usize = 2048;
/// With a larger RSA key, a signature could stall a worker for long enough to cause a failover.
const MAX_RSA_BITS: usize = 4096;

pub(crate) type Certificate = CertificateInner<Raw>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyType {
    Rsa { bits: usize },
    EcdsaP256,
    EcdsaP384,
    Ed25519,
    Other,
}

impl KeyType {
    /// Returns whether a server may use the key with this DER-encoded `SubjectPublicKeyInfo`.
    pub(crate) fn is_supported(der: &[u8]) -> bool {
        match SubjectPublicKeyInfoOwned::from_der(der).ok().as_ref().and_then(KeyType::of) {
            Some(KeyType::Rsa { bits }) => bits <= MAX_RSA_BITS,
            other => other.is_some(),
        }
    }

    fn of(key: &SubjectPublicKeyInfoOwned) -> Option<KeyType> {
        match key.algorithm.oid {
            rfc8410::ID_ED_25519 => Some(KeyType::Ed25519),
            rfc5912::RSA_ENCRYPTION => {
                let integers = Vec::<UintRef<'_>>::from_der(key.subject_public_key.raw_bytes());
                Some(KeyType::Rsa { bits: 8 * integers.ok()?.first()?.as_bytes().len() })
            }
            _ => match key.algorithm.parameters.as_ref()?.decode_as::<ObjectIdentifier>().ok()? {
                rfc5912::SECP_256_R_1 => Some(KeyType::EcdsaP256),
                rfc5912::SECP_384_R_1 => Some(KeyType::EcdsaP384),
                _ => None,
            },
        }
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyType::Rsa { bits } => write!(formatter, "RSA {bits}"),
            KeyType::EcdsaP256 => formatter.write_str("ECDSA P-256"),
            KeyType::EcdsaP384 => formatter.write_str("ECDSA P-384"),
            KeyType::Ed25519 => formatter.write_str("Ed25519"),
            KeyType::Other => formatter.write_str("other"),
        }
    }
}

/// The properties of a server certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    pub file: PathBuf,
    /// The DNS names in lowercase, or the common name if there are none.
    pub names: Vec<String>,
    pub key_type: KeyType,
    /// The start of the validity period, in Unix seconds.
    pub not_before: u64,
    /// The last second of the validity period, in Unix seconds.
    pub not_after: u64,
    /// The SHA-256 hash of the certificate's DER encoding.
    pub fingerprint: [u8; 32],
    /// The name of the issuer, if its certificate is not in the file.
    missing_issuer: Option<String>,
}

impl CertificateInfo {
    pub(crate) fn new(file: &Path, der: &[u8], leaf: &Certificate, chain: &[Certificate]) -> Self {
        let (fields, hash) = (leaf.tbs_certificate(), digest(&SHA256, der));
        CertificateInfo {
            file: file.into(),
            names: names(leaf),
            key_type: KeyType::of(leaf.tbs_certificate().subject_public_key_info())
                .unwrap_or(KeyType::Other),
            not_before: fields.validity().not_before.to_unix_duration().as_secs(),
            not_after: not_after(leaf),
            fingerprint: std::array::from_fn(|index| hash.as_ref()[index]),
            missing_issuer: (!has_issuer(leaf, chain)).then(|| fields.issuer().to_string()),
        }
    }

    pub(crate) fn warnings(&self, now: u64) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(issuer) = &self.missing_issuer {
            problems.push(format!(
                "is not followed by its issuer \"{issuer}\", so clients reject it unless they already have that \
                 certificate; add the intermediate certificates, as in certbot's fullchain.pem"
            ));
        }
        let (start, end) = (date(self.not_before), date(self.not_after));
        if now > self.not_after {
            problems.push(format!("expired at {end}; renew it and run `holdfast reload`"));
        } else if now < self.not_before {
            problems.push(format!("is not valid until {start}; check the system clock"));
        } else if self.not_after - now <= EXPIRY_WARNING_DAYS * 86_400 {
            problems.push(format!(
                "expires within {EXPIRY_WARNING_DAYS} days, at {end}; renew it and run `holdfast reload`"
            ));
        }
        if matches!(self.key_type, KeyType::Rsa { bits } if bits > MAX_FAST_RSA_BITS) {
            problems.push(format!(
                "has an {} key, so each full handshake pauses the poll loop for milliseconds; use ECDSA P-256 or \
                 RSA {MAX_FAST_RSA_BITS}",
                self.key_type
            ));
        }
        let file = self.file.display();
        problems.iter().map(|problem| format!("the certificate in {file} {problem}")).collect()
    }
}

pub(crate) fn parse(der: &[u8]) -> Option<Certificate> {
    Certificate::from_der(der).ok()
}

pub(crate) fn not_after(certificate: &Certificate) -> u64 {
    certificate.tbs_certificate().validity().not_after.to_unix_duration().as_secs()
}

pub(crate) fn common_name(certificate: &Certificate) -> Option<String> {
    Some(certificate.tbs_certificate().subject().common_name().ok()??.value().into_owned())
}

/// Returns false if a certificate's issuer appears before it in the chain, but not after it. Additional certificates
/// are allowed, since a cross-signed chain has more than one path.
pub(crate) fn is_in_order(chain: &[Certificate]) -> bool {
    chain.iter().enumerate().all(|(index, certificate)| {
        has_issuer(certificate, &chain[index..]) || !has_issuer(certificate, &chain[..index])
    })
}

fn has_issuer(certificate: &Certificate, candidates: &[Certificate]) -> bool {
    let issuer = certificate.tbs_certificate().issuer();
    candidates.iter().any(|candidate| candidate.tbs_certificate().subject() == issuer)
}

fn names(certificate: &Certificate) -> Vec<String> {
    let extension = certificate.tbs_certificate().get_extension::<SubjectAltName>();
    let alternatives = extension.ok().flatten().into_iter().flat_map(|(_, names)| names.0);
    let mut names: Vec<_> = alternatives
        .filter_map(|name| match name {
            GeneralName::DnsName(name) => Some(name.as_str().to_ascii_lowercase()),
            _ => None,
        })
        .collect();
    if names.is_empty() {
        names.extend(common_name(certificate).map(|name| name.to_ascii_lowercase()));
    }
    names
}

fn date(unix_seconds: u64) -> String {
    let date = DateTime::from_unix_duration(Duration::from_secs(unix_seconds));
    date.map_or_else(|_| unix_seconds.to_string(), |date| date.to_string())
}
