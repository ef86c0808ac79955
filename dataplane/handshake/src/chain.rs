//! Loads a server's certificate chain and private key.

use std::path::Path;

use pem_file::PemReader;
use rustls::sign::{CertifiedKey, SigningKey};
use x509_cert::der::Encode;

use crate::certificate::{self, Certificate};
use crate::{CertificateInfo, Environment, KeyType, LoadError};

pub(crate) fn load(
    reader: &mut PemReader,
    cert_file: &Path,
    key_file: &Path,
    environment: &Environment,
) -> Result<(CertifiedKey, CertificateInfo), LoadError> {
    let (mut chain, mut parsed) = (Vec::new(), Vec::new());
    for (location, der) in reader.certificates(cert_file)? {
        parsed.push(certificate::parse(&der).ok_or(LoadError::InvalidCertificate(location))?);
        chain.push(der);
    }
    let key = environment.provider.key_provider.load_private_key(reader.key(key_file)?).ok();
    let key = key
        .filter(|key| key.public_key().is_some_and(|public| KeyType::is_supported(&public)))
        .ok_or_else(|| LoadError::UnsupportedKey(key_file.into()))?;
    match parsed.iter().position(|certificate| is_key_of(&*key, certificate)) {
        Some(0) if certificate::is_in_order(&parsed) => {}
        Some(_) => return Err(LoadError::ChainOrder(cert_file.into())),
        None => {
            let key_file = key_file.into();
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
