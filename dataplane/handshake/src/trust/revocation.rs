//! Certificate revocation lists (RFC 5280 5 and 6.3).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::OnceLock;

use rustls::CertificateError;
use x509_cert::certificate::Raw;
use x509_cert::crl::TbsCertList;
use x509_cert::der::asn1::{Any, AnyRef, BitString};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::{self, Decode, Encode, Tagged};
use x509_cert::ext::pkix::crl::dp::DistributionPoint;
use x509_cert::ext::pkix::name::DistributionPointName::FullName;
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, BaseCrlNumber, IssuingDistributionPoint};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

use super::cert::{Cert, IssuerId, extension};
use super::{Algorithms, ClientTrust};

/// The INTEGER 0 in DER.
const VERSION_1: [u8; 3] = [2, 1, 0];

#[derive(Debug, thiserror::Error)]
pub(super) enum CrlError {
    #[error("it is malformed")]
    Malformed(#[from] der::Error),
    #[error("it is a delta list or an indirect list, or covers only some reasons")]
    Partial,
    #[error("it has an unsupported critical extension")]
    CriticalExtension,
}

#[derive(Debug)]
pub(super) struct Crl {
    pub issuer: IssuerId,
    pub scope: Option<IssuingDistributionPoint>,
    /// The issuer's name, for messages.
    pub name: String,
    pub this_update: u64,
    pub next_update: u64,
    serials: BTreeSet<Vec<u8>>,
    signed: Vec<u8>,
    algorithm: Any,
    signature: BitString,
    /// The key that has verified the signature, so that handshakes do not hash a large list again.
    signer: OnceLock<SubjectPublicKeyInfoOwned>,
}

impl Crl {
    pub fn parse(der: &[u8]) -> Result<Crl, CrlError> {
        let [signed, algorithm, signature] = Vec::<AnyRef<'_>>::from_der(der)?[..] else {
            return Err(CrlError::Malformed(der::ErrorKind::Failed.into()));
        };

        // x509-cert requires the version field, which a list of version 1 omits (RFC 5280 5.1.2.1).
        let version: &[u8] =
            if signed.value().first() == VERSION_1.first() { &[] } else { &VERSION_1 };
        let fields: TbsCertList<Raw> =
            Any::new(signed.tag(), [version, signed.value()].concat())?.decode_as()?;
        // RFC 5280 5.1.1.2: the algorithm must be the same inside and outside the signed part.
        if fields.signature != algorithm.decode_as()? {
            return Err(CrlError::Malformed(der::ErrorKind::Failed.into()));
        }
        let extensions = fields.crl_extensions.unwrap_or_default();
        let entries = fields.revoked_certificates.unwrap_or_default();

        // A certificate that is absent from a partial list may still have been revoked.
        let scope = extension(&extensions, IssuingDistributionPoint::OID)?;
        let is_partial = |scope: &IssuingDistributionPoint| {
            scope.indirect_crl
                || scope.only_some_reasons.is_some()
                || scope.only_contains_attribute_certs
        };
        let is_delta = extensions.iter().any(|extension| extension.extn_id == BaseCrlNumber::OID);
        if is_delta || scope.as_ref().is_some_and(is_partial) {
            return Err(CrlError::Partial);
        }

        // RFC 5280 5.2, 5.3: a list with an unsupported critical extension must not be used.
        let known = [IssuingDistributionPoint::OID, AuthorityKeyIdentifier::OID];
        let unknown = extensions.iter().filter(|extension| !known.contains(&extension.extn_id));
        let entry_extensions =
            entries.iter().flat_map(|entry| &entry.crl_entry_extensions).flatten();
        if unknown.chain(entry_extensions).any(|extension| extension.critical) {
            return Err(CrlError::CriticalExtension);
        }

        Ok(Crl {
            issuer: IssuerId::new(&fields.issuer, &extensions)?,
            scope,
            name: fields.issuer.to_string(),
            this_update: fields.this_update.to_unix_duration().as_secs(),
            next_update: fields
                .next_update
                .map_or(u64::MAX, |time| time.to_unix_duration().as_secs()),
            serials: entries.iter().map(|entry| entry.serial_number.as_bytes().to_vec()).collect(),
            signed: signed.to_der()?,
            algorithm: algorithm.into(),
            signature: signature.decode_as()?,
            signer: OnceLock::new(),
        })
    }

    pub fn is_signed_by(&self, issuer: &Cert, algorithms: Algorithms) -> bool {
        let key = issuer.fields().subject_public_key_info();
        if self.signer.get().is_none() && self.verify(key, algorithms).is_some() {
            self.signer.get_or_init(|| key.clone());
        }
        self.signer.get() == Some(key) && issuer.key_usage.is_none_or(|usage| usage.crl_sign())
    }

    fn verify(&self, key: &SubjectPublicKeyInfoOwned, algorithms: Algorithms) -> Option<()> {
        let key_type = Any::encode_from(&key.algorithm).ok()?;
        let algorithm = algorithms.iter().find(|it| {
            it.signature_alg_id().as_ref() == self.algorithm.value()
                && it.public_key_alg_id().as_ref() == key_type.value()
        })?;
        let (key, signature) = (key.subject_public_key.as_bytes()?, self.signature.as_bytes()?);
        algorithm.verify_signature(key, &self.signed, signature).ok()
    }

    /// Returns whether the list would contain this certificate of its issuer, whatever the reason for revoking it.
    fn covers(&self, cert: &Cert) -> bool {
        let is_excluded = self.scope.as_ref().is_some_and(|scope| match cert.has_ca_flag() {
            true => scope.only_contains_user_certs,
            false => scope.only_contains_ca_certs,
        });
        let own = self.scope.as_ref().and_then(|scope| scope.distribution_point.as_ref());
        let is_own = |point: &&DistributionPoint| match (own, &point.distribution_point) {
            (Some(FullName(own)), Some(FullName(names))) => own.iter().any(|it| names.contains(it)),
            _ => own.is_none(),
        };
        let points = cert.distribution_points.iter().flat_map(|points| &points.0);
        let point = points.filter(|point| point.crl_issuer.is_none()).find(is_own);
        !is_excluded && point.map_or(own.is_none(), |point| point.reasons.is_none())
    }
}

impl ClientTrust {
    /// Checks that a certificate is not revoked, and returns the last second for which that is known.
    ///
    /// Every list of the issuer can revoke it, so the result does not depend on their order or their dates.
    pub(super) fn check_revocation(
        &self,
        cert: &Cert,
        issuer: &Cert,
        now: u64,
    ) -> Result<u64, CertificateError> {
        if self.crls.is_empty() {
            return Ok(u64::MAX);
        }
        let serial = cert.fields().serial_number().as_bytes();
        if self.lists_of(issuer).any(|crl| crl.serials.contains(serial)) {
            return Err(CertificateError::Revoked);
        }
        newest_current(self.lists_of(issuer).filter(|crl| crl.covers(cert)), now)
            .filter(|crl| crl.is_signed_by(issuer, self.algorithms))
            .map(|crl| crl.next_update)
            .ok_or(CertificateError::UnknownRevocationStatus)
    }

    pub(super) fn lists_of<'a>(&'a self, issuer: &'a Cert) -> impl Iterator<Item = &'a Crl> {
        self.crls.iter().map(|(_, crl)| crl).filter(|crl| crl.issuer.matches(issuer))
    }
}

pub(super) fn newest_current<'a>(
    lists: impl Iterator<Item = &'a Crl>,
    now: u64,
) -> Option<&'a Crl> {
    let current = lists.filter(|crl| (crl.this_update..=crl.next_update).contains(&now));
    current.min_by_key(|crl| Reverse(crl.this_update))
}
