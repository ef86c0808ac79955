//! The fields of X.509 certificates, and the warnings that follow from them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ring::digest::{SHA256, digest};
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::asn1::{Any, BmpString, ObjectIdentifier, UintRef};
use x509_cert::der::oid::db::{rfc4519, rfc5912, rfc8410};
use x509_cert::der::{DateTime, Decode, Encode, Tag, Tagged};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

const EXPIRY_WARNING_DAYS: u64 = 14;
/// With a larger RSA key, a few clients could use up the CPU time for handshakes.
const MAX_RSA_BITS: usize = 4096;

pub(crate) type Certificate = CertificateInner<Raw>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
        if now < self.not_before {
            let start = date(self.not_before);
            problems.push(format!("is not valid until {start}; check the system clock"));
        } else {
            problems.extend(expiry_warning(self.not_after, now));
        }
        let file = self.file.display();
        problems.iter().map(|problem| format!("the certificate in {file} {problem}")).collect()
    }
}

/// Returns the predicate of a warning if `not_after` is near or has passed.
pub(crate) fn expiry_warning(not_after: u64, now: u64) -> Option<String> {
    let state = match not_after.checked_sub(now) {
        None => "expired".to_owned(),
        Some(left) if left > EXPIRY_WARNING_DAYS * 86_400 => return None,
        Some(_) => format!("expires within {EXPIRY_WARNING_DAYS} days,"),
    };
    Some(format!("{state} at {}; renew it and run `holdfast reload`", date(not_after)))
}

pub(crate) fn parse(der: &[u8]) -> Option<Certificate> {
    let retry = || Certificate::from_der(&without_long_ids(der)?).ok();
    Certificate::from_der(der).ok().or_else(retry)
}

/// Removes the noncritical extensions whose identifier `x509-cert` cannot represent, such as a UUID below 2.25.
fn without_long_ids(der: &[u8]) -> Option<Vec<u8>> {
    let mut parts = Vec::<Any>::from_der(der).ok()?;
    let mut fields: Vec<Any> = parts.first()?.decode_as().ok()?;
    let last = fields.last_mut()?;
    let mut extensions = Vec::<Vec<Any>>::from_der(last.value()).ok()?;
    extensions
        .retain(|it| !matches!(&it[..], [id, _] if id.decode_as::<ObjectIdentifier>().is_err()));
    *last = Any::new(last.tag(), extensions.to_der().ok()?).ok()?;
    parts[0] = Any::encode_from(&fields).ok()?;
    parts.to_der().ok()
}

pub(crate) fn not_after(certificate: &Certificate) -> u64 {
    certificate.tbs_certificate().validity().not_after.to_unix_duration().as_secs()
}

/// Returns the last common name, which is the most specific one, as in `/DC=org/CN=Users/CN=alice`.
pub(crate) fn common_name(certificate: &Certificate) -> Option<String> {
    text(attributes(certificate, rfc4519::COMMON_NAME).last()?)
}

/// Returns the values of one type in the subject.
pub(crate) fn attributes(
    certificate: &Certificate,
    id: ObjectIdentifier,
) -> impl Iterator<Item = &Any> {
    let subject = certificate.tbs_certificate().subject();
    subject.iter().filter(move |attribute| attribute.oid == id).map(|attribute| &attribute.value)
}

/// Decodes a string in a name. Like OpenSSL, this reads all single-byte types as Latin-1, because CAs often exceed
/// their character sets.
pub(crate) fn text(value: &Any) -> Option<String> {
    match value.tag() {
        Tag::Utf8String => String::from_utf8(value.value().to_vec()).ok(),
        Tag::BmpString => Some(value.decode_as::<BmpString>().ok()?.to_string()),
        Tag::PrintableString | Tag::Ia5String | Tag::TeletexString | Tag::NumericString => {
            Some(value.value().iter().copied().map(char::from).collect())
        }
        _ => None,
    }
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
