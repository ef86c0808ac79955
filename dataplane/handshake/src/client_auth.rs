//! Connects [`ClientTrust`] to rustls. Each success is recorded, so that later steps do not repeat the work.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::ClientTrust;
use crate::context::{self, input, invalid_input};
use crate::recording::Kind;

#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub trust: Arc<ClientTrust>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

fn verify_once<T>(verify: impl FnOnce() -> Result<T, Error>) -> Result<(), Error> {
    input(Kind::ClientVerified, |_| verify().map(|_| Vec::new())).map(drop)
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.trust.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let value = input(Kind::ClientVerified, |_| {
            Ok(self.trust.verify(leaf, intermediates, now.as_secs())?.to_le_bytes().to_vec())
        })?;
        // Resumption does not verify the chain again, so a ticket must not outlive its certificates or their lists.
        let not_after = u64::from_le_bytes(*value.first_chunk().ok_or_else(invalid_input)?);
        context::with(|context| context.ticket_deadline = context.ticket_deadline.min(not_after));
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_once(|| verify_tls12_signature(message, certificate, signature, &self.algorithms))?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_once(|| verify_tls13_signature(message, certificate, signature, &self.algorithms))?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
