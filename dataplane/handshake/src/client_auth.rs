//! Verifies client certificates. Each success is recorded, so that later steps do not repeat the work.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::context::{self, input};
use crate::pem::PemFile;
use crate::recording::Kind;
use crate::{Digest, Environment, LoadError, certificate, digest};

#[derive(Debug)]
pub(crate) struct ClientVerifier {
    base: Arc<dyn ClientCertVerifier>,
    /// Identifies the authorities and revocation lists.
    pub digest: Digest,
}

impl ClientVerifier {
    pub fn load(
        ca_file: &Path,
        crl_file: Option<&Path>,
        environment: &Environment,
    ) -> Result<ClientVerifier, LoadError> {
        let authorities = PemFile::read(ca_file)?.certificates()?;
        let mut roots = RootCertStore::empty();
        for (index, authority) in authorities.iter().enumerate() {
            let added = roots.add(authority.clone());
            added.map_err(|_| LoadError::InvalidCertificate(ca_file.into(), index + 1))?;
        }
        let mut crls: Vec<CertificateRevocationListDer<'_>> = Vec::new();
        if let Some(file) = crl_file {
            crls = PemFile::read(file)?.sections()?;
            if crls.is_empty() {
                return Err(LoadError::NoCrl(file.into()));
            }
        }
        let digest = digest([digest(&authorities), digest(&crls)]);
        let provider = Arc::clone(&environment.provider);
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        // There is at least one authority, so only a revocation list can be at fault.
        let base = builder.with_crls(crls).build().map_err(|error| {
            LoadError::InvalidCrl(crl_file.unwrap_or(ca_file).into(), error.to_string())
        })?;
        Ok(ClientVerifier { base, digest })
    }
}

fn verify_once<T>(verify: impl FnOnce() -> Result<T, Error>) -> Result<(), Error> {
    input(Kind::ClientVerified, |_| verify().map(|_| Vec::new())).map(drop)
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.base.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        verify_once(|| self.base.verify_client_cert(leaf, intermediates, now))?;
        // Resumption does not verify the certificate again, so a ticket must not outlive it.
        let not_after = certificate::parse(leaf).map_or(0, |leaf| certificate::not_after(&leaf));
        context::with(|context| context.ticket_deadline = context.ticket_deadline.min(not_after));
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_once(|| self.base.verify_tls12_signature(message, certificate, signature))?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_once(|| self.base.verify_tls13_signature(message, certificate, signature))?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.base.supported_verify_schemes()
    }
}
