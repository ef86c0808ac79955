//! TLS configuration for etcd: trusted CAs and the client certificate.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use thiserror::Error;
use tokio_rustls::TlsConnector;

/// Maximum size of a PEM file. The limit also prevents an endless read from a pipe or device.
const MAX_FILE_BYTES: usize = 4 << 20;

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
    #[error("{}: {error}", .path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("{}: invalid PEM file: expected {expected}: {error}", .path.display())]
    NotPem { path: PathBuf, expected: &'static str, error: pem::Error },
    #[error("{}: no certificate found", .path.display())]
    Empty { path: PathBuf },
    #[error("{}: {error}", .path.display())]
    Rejected { path: PathBuf, error: rustls::Error },
}

impl Tls {
    /// Checks that the files can be loaded.
    ///
    /// # Errors
    /// Returns an error if a file is missing or invalid.
    pub fn check(&self) -> Result<(), TlsError> {
        self.connector().map(drop)
    }

    pub(crate) fn connector(&self) -> Result<TlsConnector, TlsError> {
        let rejected = |path: &Path| {
            let path = path.to_owned();
            move |error| TlsError::Rejected { path, error }
        };
        let mut roots = RootCertStore::empty();
        for authority in certificates(&self.authorities)? {
            roots.add(authority).map_err(rejected(&self.authorities))?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let versions = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(rejected(&self.authorities))?;
        let config = versions.with_root_certificates(roots);
        let config = match &self.identity {
            None => config.with_no_client_auth(),
            Some(Identity { certificate, key }) => config
                .with_client_auth_cert(certificates(certificate)?, private_key(key)?)
                .map_err(rejected(certificate))?,
        };
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    let unreadable = |error| TlsError::Unreadable { path: path.to_owned(), error };
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > MAX_FILE_BYTES {
        let message = format!(
            "the file exceeds the limit of {} MiB; check the path, or make the file smaller",
            MAX_FILE_BYTES >> 20
        );
        return Err(unreadable(io::Error::new(io::ErrorKind::FileTooLarge, message)));
    }
    Ok(bytes)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read_file(path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let not_pem =
        |error| TlsError::NotPem { path: path.to_owned(), expected: "certificates", error };
    let all = all.map_err(not_pem)?;
    if all.is_empty() { Err(TlsError::Empty { path: path.to_owned() }) } else { Ok(all) }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let not_pem =
        |error| TlsError::NotPem { path: path.to_owned(), expected: "a private key", error };
    PrivateKeyDer::from_pem_slice(&read_file(path)?).map_err(not_pem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_above_the_size_limit_are_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path();
        file.as_file().set_len(MAX_FILE_BYTES as u64).unwrap();
        assert_eq!(read_file(path).unwrap().len(), MAX_FILE_BYTES);

        file.as_file().set_len(MAX_FILE_BYTES as u64 + 1).unwrap();
        let expected = format!("{}: the file exceeds the limit of 4 MiB", path.display());
        for error in [certificates(path).unwrap_err(), private_key(path).unwrap_err()] {
            assert!(error.to_string().starts_with(&expected), "{error}");
        }
    }
}
