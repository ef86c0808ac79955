//! The reasons why a service's TLS files cannot be used.

use std::io;
use std::path::PathBuf;

/// Why a [`Service`](crate::Service) cannot be loaded. A message never quotes a file's contents, which may contain a
/// private key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    #[error("no certificate is configured; set tls_cert_file")]
    NoCertificateFiles,
    #[error(
        "tls_cert_file lists {certificates} files but tls_key_file lists {keys}; list one key file for each \
         certificate file, in the same order"
    )]
    KeyFileCount { certificates: usize, keys: usize },
    #[error("cannot read {0}: {1}; check the path and its permissions")]
    Unreadable(PathBuf, io::Error),
    #[error(
        "invalid PEM data in {0}; check that the file is complete and has its original line breaks"
    )]
    InvalidPem(PathBuf),
    #[error(
        "no certificate in {0}: expected a PEM section \"BEGIN CERTIFICATE\"; convert a DER file with \
         `openssl x509 -inform der`"
    )]
    NoCertificate(PathBuf),
    /// The number is the certificate's position in the file, starting at 1.
    #[error(
        "certificate {1} in {0} is not a valid X.509 certificate; inspect it with `openssl x509 -text`"
    )]
    InvalidCertificate(PathBuf, usize),
    #[error(
        "no private key in {0}; set tls_key_file to the PEM file with the key, such as certbot's privkey.pem"
    )]
    NoKey(PathBuf),
    #[error("the private key in {0} is encrypted; decrypt it with `openssl pkey`")]
    EncryptedKey(PathBuf),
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
    #[error(
        "no revocation list in {0}: expected a PEM section \"BEGIN X509 CRL\"; convert a DER file with \
         `openssl crl -inform der`"
    )]
    NoCrl(PathBuf),
    #[error("invalid revocation list in {0}: {1}; use a version 2 list with a CRL number")]
    InvalidCrl(PathBuf, String),
    #[error("cannot configure TLS: {0}")]
    Provider(rustls::Error),
}
