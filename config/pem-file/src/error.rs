//! The reasons why a PEM file cannot be used.

use std::io;
use std::path::PathBuf;

use crate::Location;

/// A message never quotes a file's contents, which may include a private key.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    #[error("cannot read {0}: {1}; check the path and its permissions")]
    Unreadable(PathBuf, io::Error),
    #[error("invalid PEM data in {0}: {1}")]
    Invalid(Location, Problem),
    #[error("no certificate in {0}: expected a PEM section \"BEGIN CERTIFICATE\"")]
    NoCertificate(PathBuf),
    #[error(
        "no private key in {0}; configure the PEM file with the key, such as certbot's privkey.pem"
    )]
    NoKey(PathBuf),
    #[error("no revocation list in {0}: expected a PEM section \"BEGIN X509 CRL\"")]
    NoCrl(PathBuf),
    #[error("the private key in {0} is encrypted; decrypt it with `openssl pkey`")]
    EncryptedKey(Location),
    #[error("unexpected second private key in {0}; use one file for each key")]
    SecondKey(Location),
    #[error(
        "the revocation list in {0} would not be checked; remove it, or move it to tls_crl_file if it is for clients"
    )]
    UnusedCrl(Location),
}

/// A syntax error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error(
        "expected text; save a UTF-16 file as UTF-8, or convert DER data with `openssl x509 -inform der` or \
         `openssl crl -inform der`"
    )]
    Binary,
    #[error(
        "malformed BEGIN line; expected a separate, unindented line with five hyphens at each end"
    )]
    Boundary,
    #[error("the section has no valid BEGIN line; check that the file is complete")]
    MissingBegin,
    #[error("the section has no matching END line; check that the file is complete")]
    MissingEnd,
    #[error("invalid Base64; check that the section is complete and contains no other text")]
    Base64,
    #[error(
        "unsupported type of section; remove it, or convert it with `openssl x509`, `openssl pkcs7 -print_certs` or \
         `openssl pkey`"
    )]
    Label,
}
