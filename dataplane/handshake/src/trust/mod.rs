//! Decides whether a client's certificate chain is trusted.
//!
//! A chain that OpenSSL refuses, as HAProxy and nginx configure it, must be refused here too. webpki is not sufficient
//! for that: it ignores key usage and most fields of a root, uses only an issuer's first revocation list, and tries all
//! orders of the client's certificates. Therefore `path` selects one path and has webpki verify it, and `usage`,
//! `names` and `revocation` add the missing checks. `report` describes the files to the operator.

mod cert;
mod names;
mod path;
mod rejection;
mod report;
mod revocation;
pub mod testing;
mod usage;

use std::collections::BTreeSet;
use std::path::Path;

use pem_file::{Location, PemReader};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, SignatureVerificationAlgorithm,
};
use rustls::{CertificateError, DistinguishedName};

use crate::{Digest, Environment, LoadError, digest};
use cert::Cert;
use rejection::Rejection;
pub use report::{Expiry, TrustKind};
use revocation::Crl;

/// The number of certificates that a client may send, including its own and any that are not needed.
/// With the limit on the length of a path, this bounds the signature checks that a client can cause.
const MAX_CERTIFICATES: usize = 10;
/// Change this when a check is added, so that tickets from nodes without that check are not accepted.
const RULES: &[u8] = b"client certificate rules 2";

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// The client CAs and revocation lists of a service.
#[derive(Debug)]
pub struct ClientTrust {
    authorities: Vec<(Location, Cert)>,
    /// Empty if revocation is not checked.
    crls: Vec<(Location, Crl)>,
    algorithms: Algorithms,
    pub(crate) subjects: Vec<DistinguishedName>,
    digest: Digest,
    contents_digest: Digest,
    der: TrustDer,
}

/// The client CAs and revocation lists of a service in DER, without anything else that their files contain.
#[derive(Clone, Debug, Default)]
pub struct TrustDer {
    pub authorities: Vec<Vec<u8>>,
    pub crls: Vec<Vec<u8>>,
}

impl ClientTrust {
    pub(crate) fn load(
        reader: &mut PemReader,
        ca_file: &Path,
        crl_file: Option<&Path>,
        environment: &Environment,
    ) -> Result<ClientTrust, LoadError> {
        let authorities = reader.certificates(ca_file)?;
        let crls = crl_file.map_or(Ok(Vec::new()), |file| reader.crls(file))?;
        ClientTrust::new(authorities, crls, environment)
    }

    /// `file` is where `der` is stored, for messages.
    pub(crate) fn from_der(
        der: TrustDer,
        file: &Path,
        environment: &Environment,
    ) -> Result<ClientTrust, LoadError> {
        let location = || Location { file: file.into(), line: 1 };
        let authorities = der.authorities.into_iter().map(|der| (location(), der.into())).collect();
        let crls = der.crls.into_iter().map(|der| (location(), der.into())).collect();
        ClientTrust::new(authorities, crls, environment)
    }

    fn new(
        certificates: Vec<(Location, CertificateDer<'static>)>,
        lists: Vec<(Location, CertificateRevocationListDer<'static>)>,
        environment: &Environment,
    ) -> Result<ClientTrust, LoadError> {
        let (mut authorities, mut subjects, mut crls) = (Vec::new(), Vec::new(), Vec::new());
        let mut digests = BTreeSet::new();
        let mut all = TrustDer::default();
        for (location, der) in certificates {
            let (Ok(cert), Ok(anchor)) =
                (Cert::parse(&der), webpki::anchor_from_trusted_cert(&der))
            else {
                return Err(LoadError::InvalidCertificate(location));
            };
            digests.insert(digest([&der]));
            subjects.push(DistinguishedName::in_sequence(&anchor.subject));
            authorities.push((location, cert));
            all.authorities.push(der.to_vec());
        }
        for (location, der) in lists {
            digests.insert(digest([&der]));
            match Crl::parse(&der) {
                Ok(crl) => crls.push((location, crl)),
                Err(error) => return Err(LoadError::InvalidCrl(location, error.to_string())),
            }
            all.crls.push(der.to_vec());
        }

        let contents_digest = digest(&digests);
        digests.insert(digest([RULES]));
        let algorithms = environment.provider.signature_verification_algorithms.all;
        Ok(ClientTrust {
            authorities,
            crls,
            algorithms,
            subjects,
            digest: digest(digests),
            contents_digest,
            der: all,
        })
    }

    /// Like [`Self::digest`], but the same in every release, so that it can be stored.
    #[must_use]
    pub fn contents_digest(&self) -> [u8; 32] {
        self.contents_digest
    }

    #[must_use]
    pub fn der(&self) -> &TrustDer {
        &self.der
    }

    /// Returns the name of each list's issuer, and when the list was issued, in seconds since 1970.
    pub fn lists_issued(&self) -> impl Iterator<Item = (&str, u64)> {
        self.crls.iter().map(|(_, crl)| (&*crl.name, crl.this_update))
    }

    /// Returns the files of the CAs and lists, with repetitions.
    pub fn files(&self) -> impl Iterator<Item = &Path> {
        let lists = self.crls.iter().map(|(location, _)| location);
        self.authorities.iter().map(|(location, _)| location).chain(lists).map(|it| &*it.file)
    }

    /// Returns when the newest CA or list was issued, in seconds since 1970.
    #[must_use]
    pub fn issued_unix(&self) -> u64 {
        let lists = self.crls.iter().map(|(_, crl)| crl.this_update);
        self.listed().map(Cert::not_before).chain(lists).max().unwrap_or(0)
    }

    /// Identifies the CAs and lists, regardless of their order, their formatting and the file names.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// Verifies a chain, and returns the last second in which the result is valid.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: u64,
    ) -> Result<u64, Rejection> {
        if others.len() >= MAX_CERTIFICATES {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        let parse =
            |der: &CertificateDer<'_>| Cert::parse(der).or(Err(CertificateError::BadEncoding));
        let (leaf, others) =
            (parse(leaf)?, others.iter().map(parse).collect::<Result<Vec<_>, _>>()?);
        let path = self.select_path(&leaf, &others, now).ok_or(CertificateError::UnknownIssuer)?;
        for (index, cert) in path.iter().enumerate() {
            cert.check_validity(now).map_err(|error| Rejection::at(index, cert, error))?;
        }
        // The signatures come before all checks whose cost depends on the contents of the certificates.
        path::verify(&path, self.algorithms, now)?;
        usage::check(&path)?;
        names::check(&path)?;
        let mut valid_until = u64::MAX;
        for (index, cert) in path.iter().enumerate() {
            let issuer = path.get(index + 1).unwrap_or(cert);
            let next_update = self
                .check_revocation(cert, issuer, now)
                .map_err(|error| Rejection::at(index, cert, error))?;
            valid_until = valid_until.min(cert.not_after()).min(next_update);
        }
        Ok(valid_until)
    }

    fn listed(&self) -> impl Iterator<Item = &Cert> {
        self.authorities.iter().map(|(_, cert)| cert)
    }
}
