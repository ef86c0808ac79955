//! TLS configuration for etcd: trusted CAs and the client certificate.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use pem_file::{Location, PemError, PemReader};
use rustls::{ClientConfig, RootCertStore};
use thiserror::Error;
use tokio_rustls::TlsConnector;

/// Paths of PEM files. The files are read for each connection, so renewed certificates apply without a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The CA certificates for etcd. System roots are not trusted, because an impostor could choose the primary.
    pub authorities: PathBuf,
    /// The client certificate, if etcd requires one.
    pub identity: Option<Identity>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The certificate chain.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

#[derive(Debug, Error)]
pub enum TlsError {
    #[error(transparent)]
    Pem(#[from] PemError),
    #[error("invalid CA certificate in {0}: {1}")]
    InvalidAuthority(Location, rustls::Error),
    #[error("{}: {error}", .path.display())]
    Rejected { path: PathBuf, error: rustls::Error },
}

impl Tls {
    /// Checks that the files can be loaded, and returns a warning for each section that is not used.
    ///
    /// # Errors
    /// Returns an error if a file is missing or invalid.
    pub fn check(&self) -> Result<Vec<String>, TlsError> {
        Ok(self.load()?.1)
    }

    pub(crate) fn connector(&self) -> Result<TlsConnector, TlsError> {
        Ok(TlsConnector::from(Arc::new(self.load()?.0)))
    }

    fn load(&self) -> Result<(ClientConfig, Vec<String>), TlsError> {
        let mut reader = PemReader::default();
        let rejected = |path: &Path| {
            let path = path.to_owned();
            move |error| TlsError::Rejected { path, error }
        };
        let mut roots = RootCertStore::empty();
        for (location, authority) in reader.certificates(&self.authorities)? {
            roots.add(authority).map_err(|error| TlsError::InvalidAuthority(location, error))?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let versions = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(rejected(&self.authorities))?;
        let config = versions.with_root_certificates(roots);
        let config = match &self.identity {
            None => config.with_no_client_auth(),
            Some(Identity { certificate, key }) => {
                let chain = reader.certificates(certificate)?.into_iter().map(|(_, der)| der);
                config
                    .with_client_auth_cert(chain.collect(), reader.key(key)?)
                    .map_err(rejected(certificate))?
            }
        };
        Ok((config, reader.finish()?))
    }
}
