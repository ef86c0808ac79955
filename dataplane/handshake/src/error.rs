//! The reasons why a service's TLS files cannot be used.

use std::path::PathBuf;

use pem_file::{Location, PemError};

/// Why a [`Service`](crate::Service) cannot be loaded. A message never quotes a file's contents, which may contain a
/// private key.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("no certificate is configured; set tls_cert_file")]
    NoCertificateFiles,
    #[error(
        "tls_cert_file lists {certificates} files but tls_key_file lists {keys}; list one key file for each \
         certificate file, in the same order"
    )]
    KeyFileCount { certificates: usize, keys: usize },
    #[error(transparent)]
    Pem(#[from] PemError),
    #[error("invalid X.509 certificate in {0}; inspect it with `openssl x509 -text`")]
    InvalidCertificate(Location),
    #[error(
        "unsupported private key in {0}; use ECDSA with P-256 or P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits"
    )]
    UnsupportedKey(PathBuf),
    #[error(
        "the private key in {key_file} does not match the certificate in {cert_file}; use the key for which the \
         certificate was issued"
    )]
    KeyMismatch { cert_file: PathBuf, key_file: PathBuf },
    #[error(
        "the certificates in {0} are out of order; put the server's certificate first, and each issuer after the \
         certificate that it signed"
    )]
    ChainOrder(PathBuf),
    #[error(
        "the certificate chain in {file} is too large: {len} bytes, and the limit is {limit}; keep only the server's \
         certificate and its intermediates"
    )]
    ChainTooLarge { file: PathBuf, len: usize, limit: usize },
    #[error(
        "the names of the authorities in {0} do not fit in a handshake; keep only those that issue client certificates"
    )]
    TooManyAuthorities(PathBuf),
    #[error(
        "the revocation list {0} has no effect without client certificates; set tls_client_ca_file"
    )]
    CrlWithoutAuthorities(PathBuf),
    #[error("invalid revocation list in {0}: {1}; use a complete version 2 list with a CRL number")]
    InvalidCrl(Location, String),
    #[error("cannot configure TLS: {0}")]
    Provider(rustls::Error),
}
