//! The certificate authorities that are trusted in health checks over TLS.

use std::fmt;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Serialize, Serializer};

/// A set of CA certificates. Nodes compare its digest, because the file name may differ between nodes.
#[derive(Clone, PartialEq, Eq)]
pub struct Authorities(Vec<CertificateDer<'static>>);

impl Authorities {
    /// Parses CA certificates from PEM data.
    ///
    /// # Errors
    /// Fails if the data is not valid PEM, contains no certificate, or contains one that is not usable as a CA.
    pub fn from_pem(pem: &[u8]) -> Result<Authorities, String> {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let authorities = Authorities(all.map_err(|error| error.to_string())?);
        if authorities.0.is_empty() {
            return Err("no certificate found".to_owned());
        }
        authorities.store().map_err(|error| error.to_string())?;
        Ok(authorities)
    }

    pub(super) fn store(&self) -> Result<RootCertStore, rustls::Error> {
        let mut store = RootCertStore::empty();
        self.0.iter().try_for_each(|authority| store.add(authority.clone()))?;
        Ok(store)
    }

    fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for authority in &self.0 {
            hasher.update(authority);
        }
        hasher.finalize().to_hex().to_string()
    }
}

impl fmt::Debug for Authorities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authorities({})", self.digest())
    }
}

impl Serialize for Authorities {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.digest())
    }
}
