//! The certificate authorities that are trusted in health checks over TLS.

use std::fmt;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use serde::{Serialize, Serializer};

/// A set of CA certificates. Nodes compare its digest, because the file name may differ between nodes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Authorities(Vec<CertificateDer<'static>>);

impl Authorities {
    /// Adds a CA certificate.
    ///
    /// # Errors
    /// Fails if the certificate is malformed.
    pub fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), rustls::Error> {
        RootCertStore::empty().add(certificate.clone())?;
        self.0.push(certificate);
        Ok(())
    }

    pub fn store(&self) -> Result<RootCertStore, rustls::Error> {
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
