//! Certificates for tests. Their keys are public, so they must never protect real traffic.
//!
//! Each constant is PEM text. [`CA`] is the root of all certificates, which are valid from 2020 to 2120 unless stated
//! otherwise. A server's constant contains its certificate, an intermediate and its key. `testdata/generate` creates
//! the files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::tls::Version;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

pub use crate::trust::testing::check_chain;
use crate::{Environment, ServiceSettings};

/// The name in the server certificates, which are also valid for `localhost`.
pub const SERVER_NAME: &str = "www.example.test";
/// 2020-01-01 in Unix seconds.
pub const NOT_BEFORE: u64 = 1_577_836_800;
/// 2120-01-01 in Unix seconds.
pub const NOT_AFTER: u64 = 4_733_510_400;
/// 2021-01-01 in Unix seconds.
pub const EXPIRED_AT: u64 = 1_609_459_200;

pub const CA: &str = include_str!("../testdata/ca.pem");
/// A server with a P-256 key in PKCS#8 format.
pub const ECDSA: &str = include_str!("../testdata/ecdsa.pem");
/// A server with another P-256 key, in SEC1 format.
pub const RENEWED: &str = include_str!("../testdata/renewed.pem");
/// A server whose certificate is valid until [`EXPIRED_AT`].
pub const EXPIRED: &str = include_str!("../testdata/expired.pem");
/// A server for only `*.example.test`, with a P-384 key.
pub const WILDCARD: &str = include_str!("../testdata/wildcard.pem");
/// A server for only `other.test`.
pub const ED25519: &str = include_str!("../testdata/ed25519.pem");
/// A server with a 2048-bit key in PKCS#1 format.
pub const RSA: &str = include_str!("../testdata/rsa.pem");
pub const RSA_3072: &str = include_str!("../testdata/rsa3072.pem");
/// The certificate and key of the client `alice`.
pub const CLIENT: &str = include_str!("../testdata/client.pem");
/// The client `bob`, whose certificate is valid until [`EXPIRED_AT`].
pub const CLIENT_EXPIRED: &str = include_str!("../testdata/client-expired.pem");
/// The client `carol`, who is listed in [`CRL`].
pub const CLIENT_REVOKED: &str = include_str!("../testdata/client-revoked.pem");
pub const CLIENT_SELF_SIGNED: &str = include_str!("../testdata/client-self-signed.pem");
pub const CRL: &str = include_str!("../testdata/crl.pem");

/// Splits a string into its PEM sections.
#[must_use]
pub fn sections(pem: &str) -> Vec<String> {
    pem.split("-----BEGIN").skip(1).map(|section| format!("-----BEGIN{section}")).collect()
}

/// Writes a file and returns its path.
///
/// # Panics
/// Panics if the file cannot be written.
pub fn write(directory: &Path, name: &str, text: &str) -> PathBuf {
    let path = directory.join(name);
    fs::write(&path, text).expect("the directory is writable");
    path
}

/// Writes a server's `fullchain.pem` and `privkey.pem` as certbot does, and returns settings for TLS 1.2 and 1.3.
///
/// # Panics
/// Panics if the files cannot be written.
pub fn write_server(directory: &Path, server: &str) -> ServiceSettings {
    let (keys, chain): (Vec<_>, Vec<_>) =
        sections(server).into_iter().partition(|section| section.contains("PRIVATE KEY"));
    ServiceSettings {
        cert_files: vec![write(directory, "fullchain.pem", &chain.concat())],
        key_files: vec![write(directory, "privkey.pem", &keys.concat())],
        min_version: Version::Tls12,
        ..ServiceSettings::default()
    }
}

/// Returns the certificates in PEM text.
///
/// # Panics
/// Panics if the text is not valid PEM.
#[must_use]
pub fn chain(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().expect("valid PEM")
}

/// Returns the private key in PEM text.
///
/// # Panics
/// Panics if there is none.
#[must_use]
pub fn key(pem: &str) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).expect("a private key")
}

/// Configures a client that trusts [`CA`], uses only `version`, and presents `identity`, such as [`CLIENT`].
///
/// # Panics
/// Panics if the provider does not support the version or the key.
#[must_use]
pub fn client_config(
    environment: &Environment,
    version: Version,
    identity: Option<&str>,
) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(chain(CA));
    let version = match version {
        Version::Tls12 => &rustls::version::TLS12,
        _ => &rustls::version::TLS13,
    };
    let (provider, time) = (Arc::clone(&environment.provider), Arc::clone(&environment.time));
    let builder = ClientConfig::builder_with_details(provider, time)
        .with_protocol_versions(&[version])
        .expect("a supported version")
        .with_root_certificates(roots);
    match identity {
        Some(pem) => builder.with_client_auth_cert(chain(pem), key(pem)).expect("a supported key"),
        None => builder.with_no_client_auth(),
    }
}
