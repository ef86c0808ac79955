//! Reads certificates and private keys from PEM files.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use engine::tls::Secret;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_cert::der::Encode;

use crate::certificate::{self, Certificate};
use crate::{CertificateInfo, Environment, KeyType, LoadError};

pub(crate) struct PemFile<'a> {
    path: &'a Path,
    text: Secret,
}

impl PemFile<'_> {
    pub fn read(path: &Path) -> Result<PemFile<'_>, LoadError> {
        // Reading a pipe or a device might never end.
        let text = fs::metadata(path).and_then(|metadata| match metadata.is_file() {
            true => fs::read(path),
            false => Err(io::Error::other("not a regular file")),
        });
        let text = text.map_err(|error| LoadError::Unreadable(path.into(), error))?;
        Ok(PemFile { path, text: Secret::new(text) })
    }

    /// Returns all sections of one type.
    pub fn sections<T: PemObject>(&self) -> Result<Vec<T>, LoadError> {
        T::pem_slice_iter(&self.text).collect::<Result<_, _>>().map_err(|_| {
            // The headers of OpenSSL's traditional encryption are not valid Base64.
            match self.contains(b"Proc-Type: 4,ENCRYPTED") {
                true => LoadError::EncryptedKey(self.path.into()),
                false => LoadError::InvalidPem(self.path.into()),
            }
        })
    }

    /// Returns at least one certificate.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, LoadError> {
        let certificates = Some(self.sections()?).filter(|all| !all.is_empty());
        certificates.ok_or_else(|| LoadError::NoCertificate(self.path.into()))
    }

    fn key(&self, environment: &Environment) -> Result<Arc<dyn SigningKey>, LoadError> {
        let Some(key) = self.sections::<PrivateKeyDer<'_>>()?.into_iter().next() else {
            return Err(match self.contains(b"BEGIN ENCRYPTED PRIVATE KEY") {
                true => LoadError::EncryptedKey(self.path.into()),
                false => LoadError::NoKey(self.path.into()),
            });
        };
        let key = environment.provider.key_provider.load_private_key(key).ok();
        key.filter(|key| key.public_key().is_some_and(|public| KeyType::is_supported(&public)))
            .ok_or_else(|| LoadError::UnsupportedKey(self.path.into()))
    }

    fn contains(&self, text: &[u8]) -> bool {
        self.text.windows(text.len()).any(|window| window == text)
    }
}

/// Loads a certificate chain and its key, which is in the same file if `key_file` is `None`.
pub(crate) fn load_chain(
    cert_file: &Path,
    key_file: Option<&Path>,
    environment: &Environment,
) -> Result<(CertifiedKey, CertificateInfo), LoadError> {
    let file = PemFile::read(cert_file)?;
    let chain = file.certificates()?;
    let parsed = chain.iter().enumerate().map(|(index, der)| {
        certificate::parse(der)
            .ok_or_else(|| LoadError::InvalidCertificate(cert_file.into(), index + 1))
    });
    let parsed = parsed.collect::<Result<Vec<_>, _>>()?;
    let key = key_file.map_or(Ok(file), PemFile::read)?.key(environment)?;
    match parsed.iter().position(|certificate| is_key_of(&*key, certificate)) {
        Some(0) if certificate::is_in_order(&parsed) => {}
        Some(_) => return Err(LoadError::ChainOrder(cert_file.into())),
        None => {
            let key_file = key_file.unwrap_or(cert_file).into();
            return Err(LoadError::KeyMismatch { cert_file: cert_file.into(), key_file });
        }
    }
    let info = CertificateInfo::new(cert_file, &chain[0], &parsed[0], &parsed);
    Ok((CertifiedKey::new(chain, key), info))
}

/// Unlike [`CertifiedKey::keys_match`], this accepts X.509 version 1, which `openssl x509 -req` writes by default.
fn is_key_of(key: &dyn SigningKey, certificate: &Certificate) -> bool {
    let expected = certificate.tbs_certificate().subject_public_key_info().to_der();
    key.public_key().is_none_or(|public| expected.is_ok_and(|expected| expected == *public))
}
