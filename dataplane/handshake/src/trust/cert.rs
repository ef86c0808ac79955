//! A certificate with its decoded extensions, and the rules that match it to its issuer.

use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use x509_cert::certificate::{Raw, TbsCertificateInner};
use x509_cert::der::asn1::{BitString, ObjectIdentifier};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::{self, Decode, ErrorKind};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, CrlDistributionPoints, ExtendedKeyUsage, KeyUsage,
    NameConstraints, SubjectAltName, SubjectKeyIdentifier,
};
use x509_cert::name::Name;

use crate::certificate::{self, Certificate};

pub(super) const NETSCAPE_TYPE: ObjectIdentifier =
    ObjectIdentifier::new_unwrap("2.16.840.1.113730.1.1");

#[derive(Debug)]
pub(super) struct Cert {
    pub der: CertificateDer<'static>,
    pub parsed: Certificate,
    pub subject: CanonicalName,
    issuer: IssuerId,
    key_id: Option<SubjectKeyIdentifier>,
    pub basic_constraints: Option<BasicConstraints>,
    pub key_usage: Option<KeyUsage>,
    pub extended_key_usage: Option<ExtendedKeyUsage>,
    pub netscape_type: Option<BitString>,
    pub alternative_names: Option<SubjectAltName>,
    pub name_constraints: Option<NameConstraints>,
    pub distribution_points: Option<CrlDistributionPoints>,
}

impl Cert {
    pub fn parse(der: &[u8]) -> der::Result<Cert> {
        let parsed = certificate::parse(der).ok_or(ErrorKind::Failed)?;
        let fields = parsed.tbs_certificate();
        let all = fields.extensions().map_or(&[][..], Vec::as_slice);
        Ok(Cert {
            der: der.to_vec().into(),
            subject: CanonicalName::new(fields.subject()),
            issuer: IssuerId::new(fields.issuer(), all)?,
            key_id: extension(all, SubjectKeyIdentifier::OID)?,
            basic_constraints: extension(all, BasicConstraints::OID)?,
            key_usage: extension(all, KeyUsage::OID)?,
            extended_key_usage: extension(all, ExtendedKeyUsage::OID)?,
            netscape_type: extension(all, NETSCAPE_TYPE)?,
            alternative_names: extension(all, SubjectAltName::OID)?,
            name_constraints: extension(all, NameConstraints::OID)?,
            distribution_points: extension(all, CrlDistributionPoints::OID)?,
            parsed,
        })
    }

    pub fn fields(&self) -> &TbsCertificateInner<Raw> {
        self.parsed.tbs_certificate()
    }

    pub fn not_before(&self) -> u64 {
        self.fields().validity().not_before.to_unix_duration().as_secs()
    }

    pub fn not_after(&self) -> u64 {
        certificate::not_after(&self.parsed)
    }

    pub fn check_validity(&self, now: u64) -> Result<(), CertificateError> {
        if now < self.not_before() {
            return Err(CertificateError::NotValidYet);
        }
        if now > self.not_after() { Err(CertificateError::Expired) } else { Ok(()) }
    }

    pub fn has_ca_flag(&self) -> bool {
        self.basic_constraints.as_ref().is_some_and(|constraints| constraints.ca)
    }

    /// Compares names, key identifiers and the type of key, but does not verify the signature.
    pub fn names_as_issuer(&self, issuer: &Cert) -> bool {
        // The first four arcs distinguish RSA (1.2.840.113549), ECDSA (1.2.840.10045) and Ed25519 (1.3.101.112).
        let signature = self.fields().signature().oid.arcs().take(4);
        let key = issuer.fields().subject_public_key_info().algorithm.oid.arcs().take(4);
        self.issuer.matches(issuer) && signature.eq(key)
    }

    pub fn is_self_signed(&self) -> bool {
        self.names_as_issuer(self)
    }

    /// Unlike a self-signed certificate, a self-issued one may be signed by another key of the same CA (RFC 5280 3.2).
    pub fn is_self_issued(&self) -> bool {
        self.subject == self.issuer.name
    }
}

/// The fields with which a certificate or a revocation list identifies its issuer.
#[derive(Debug)]
pub(super) struct IssuerId {
    name: CanonicalName,
    key: AuthorityKeyIdentifier,
}

impl IssuerId {
    pub fn new(name: &Name, extensions: &[Extension]) -> der::Result<IssuerId> {
        let key = extension(extensions, AuthorityKeyIdentifier::OID)?.unwrap_or_default();
        Ok(IssuerId { name: CanonicalName::new(name), key })
    }

    pub fn is_same(&self, other: &IssuerId) -> bool {
        let key_ids = self.key.key_identifier.as_ref().zip(other.key.key_identifier.as_ref());
        self.name == other.name && key_ids.is_none_or(|(own, other)| own == other)
    }

    pub fn matches(&self, issuer: &Cert) -> bool {
        let key_ids = self.key.key_identifier.as_ref().zip(issuer.key_id.as_ref());
        let serial = self.key.authority_cert_serial_number.as_ref();
        let is_parent = |name: &GeneralName| match name {
            GeneralName::DirectoryName(name) => CanonicalName::new(name) == issuer.issuer.name,
            _ => true,
        };
        self.name == issuer.subject
            && key_ids.is_none_or(|(expected, found)| *expected == found.0)
            && serial.is_none_or(|it| it.as_bytes() == issuer.fields().serial_number().as_bytes())
            && self.key.authority_cert_issuer.iter().flatten().all(is_parent)
    }
}

/// A distinguished name without differences in string type, case or spacing (RFC 5280 7.1).
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CanonicalName(Vec<(ObjectIdentifier, Vec<u8>)>);

impl CanonicalName {
    fn new(name: &Name) -> CanonicalName {
        let fold = |text: String| {
            text.split_ascii_whitespace().collect::<Vec<_>>().join(" ").to_ascii_lowercase().into()
        };
        let attributes = name.iter().map(|it| {
            (it.oid, certificate::text(&it.value).map_or_else(|| it.value.value().to_vec(), fold))
        });
        CanonicalName(attributes.collect())
    }
}

/// Decodes an extension, which must not occur twice (RFC 5280 4.2).
pub(super) fn extension<'a, T: Decode<'a, Error = der::Error>>(
    all: &'a [Extension],
    id: ObjectIdentifier,
) -> der::Result<Option<T>> {
    let mut matching = all.iter().filter(|extension| extension.extn_id == id);
    match (matching.next(), matching.next()) {
        (first, None) => first.map(|it| T::from_der(it.extn_value.as_bytes())).transpose(),
        _ => Err(ErrorKind::Failed.into()),
    }
}
