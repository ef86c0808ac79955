//! Reports the CAs and revocation lists that cause clients to be refused, or that soon will.

use std::path::PathBuf;

use pem_file::Location;
use rustls::CertificateError;

use super::revocation::{Crl, newest_current};
use super::{Cert, ClientTrust, usage};
use crate::certificate::expiry_warning;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrustKind {
    Ca,
    Crl,
}

/// The time after which a CA or a revocation list causes its clients to be refused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    pub kind: TrustKind,
    /// The distinguished name of the CA.
    pub name: String,
    /// In Unix seconds.
    pub not_after: u64,
    pub file: PathBuf,
}

impl Expiry {
    pub(crate) fn warning(&self, now: u64) -> Option<String> {
        let what = match self.kind {
            TrustKind::Ca => "client CA",
            TrustKind::Crl => "revocation list of",
        };
        let (name, file) = (&self.name, self.file.display());
        Some(format!("the {what} \"{name}\" in {file} {}", expiry_warning(self.not_after, now)?))
    }
}

impl ClientTrust {
    /// Returns the earliest expiry for each kind and name. An entry whose renewal is also listed does not count.
    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        let expiry = |kind, name, not_after, location: &Location| Expiry {
            kind,
            name,
            not_after,
            file: location.file.clone(),
        };
        let authorities = self
            .authorities
            .iter()
            .filter(|(_, old)| self.versions_of(old).all(|new| new.not_after() <= old.not_after()));
        let authorities = authorities.map(|(location, cert)| {
            expiry(TrustKind::Ca, cert.fields().subject().to_string(), cert.not_after(), location)
        });
        let crls = self.crls.iter().filter(|(_, old)| {
            old.next_update != u64::MAX && !self.crls.iter().any(|(_, new)| renews(new, old))
        });
        let crls =
            crls.map(|(at, crl)| expiry(TrustKind::Crl, crl.name.clone(), crl.next_update, at));
        let mut all: Vec<_> = authorities.chain(crls).collect();
        all.sort();
        all.dedup_by(|later, first| (later.kind, &later.name) == (first.kind, &first.name));
        all
    }

    /// Returns a message for each entry of the CA file whose clients are currently refused.
    #[must_use]
    pub fn problems(&self, now: u64) -> Vec<String> {
        let message = |(location, cert): &(Location, Cert)| {
            let (problem, name) = (self.problem(cert, now)?, cert.fields().subject());
            let is_replaced = cert.check_validity(now).is_err()
                && self.versions_of(cert).any(|other| other.check_validity(now).is_ok());
            (!is_replaced)
                .then(|| format!("clients of \"{name}\" in {location} are refused: {problem}"))
        };
        self.authorities.iter().filter_map(message).collect()
    }

    #[must_use]
    pub fn refuses_all(&self, now: u64) -> bool {
        self.listed().all(|cert| !cert.is_self_signed() || self.problem(cert, now).is_some())
    }

    /// Returns why the clients of the authority `cert` are refused, with the remedy.
    fn problem(&self, cert: &Cert, now: u64) -> Option<&'static str> {
        match cert.check_validity(now) {
            Ok(()) => {}
            Err(CertificateError::Expired) => return Some("it has expired; renew or remove it"),
            Err(_) => return Some("it is not valid yet; check the system clock"),
        }

        let is_root = cert.is_self_signed();
        let has_valid_usage = usage::may_issue(cert) || (is_root && usage::may_be_client(cert));
        if !has_valid_usage {
            return Some(
                "it is not a CA for client certificates; check its extensions with `openssl x509 -text`",
            );
        }

        // A root is its own issuer.
        let issuer = match self.select_path(cert, &[], now) {
            Some(path) => path.get(1).copied().unwrap_or(cert),
            None if !is_root => {
                return Some(
                    "its chain is incomplete; add its issuers, including the self-signed root",
                );
            }
            None => cert,
        };
        if !is_root && !self.is_supported_intermediate(cert) {
            return Some(
                "it has an unsupported signature algorithm or critical extension; reissue it",
            );
        }

        // Revocation lists are optional, but once there is one, every authority needs its own.
        if self.crls.is_empty() {
            return None;
        }
        let Some(crl) = newest_current(self.lists_of(cert), now) else {
            return Some(
                "its revocation list is missing, has expired or is not valid yet; update tls_crl_file",
            );
        };
        if !crl.is_signed_by(cert, self.algorithms) {
            return Some(
                "its revocation list has an invalid signature, or it may not sign lists; update tls_crl_file",
            );
        }

        match self.check_revocation(cert, issuer, now) {
            Ok(_) => None,
            Err(CertificateError::Revoked) => Some("it has been revoked; remove it"),
            Err(_) => Some("no valid revocation list of its issuer covers it; update tls_crl_file"),
        }
    }

    fn is_supported_intermediate(&self, cert: &Cert) -> bool {
        let algorithm = x509_cert::der::Any::encode_from(cert.fields().signature());
        let mut supported = self.algorithms.iter().map(|it| it.signature_alg_id());
        algorithm.is_ok_and(|algorithm| supported.any(|id| id.as_ref() == algorithm.value()))
            && webpki::EndEntityCert::try_from(&cert.der).is_ok()
    }

    /// Returns the listed certificates with the same name and key.
    fn versions_of<'a>(&'a self, cert: &'a Cert) -> impl Iterator<Item = &'a Cert> {
        let key = cert.fields().subject_public_key_info();
        self.listed().filter(move |it| {
            it.subject == cert.subject && it.fields().subject_public_key_info() == key
        })
    }
}

fn renews(new: &Crl, old: &Crl) -> bool {
    new.next_update > old.next_update && new.issuer.is_same(&old.issuer) && new.scope == old.scope
}
