//! Connects [`ClientTrust`] to rustls. Each success is recorded, so that later steps do not repeat the work.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::context::{self, input, invalid_input};
use crate::recording::Kind;
use crate::{ClientTrust, certificate};

#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub trust: Arc<ClientTrust>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

/// A client's certificate that was refused. The client has chosen the texts, so they must be escaped.
#[derive(Debug)]
pub struct RefusedCertificate {
    pub subject: String,
    pub issuer: String,
    pub cause: String,
}

impl RefusedCertificate {
    fn new(leaf: &CertificateDer<'_>, cause: &str) -> RefusedCertificate {
        let names = certificate::parse(leaf).map(|parsed| {
            let fields = parsed.tbs_certificate();
            [fields.subject(), fields.issuer()].map(ToString::to_string)
        });
        let [subject, issuer] = names.unwrap_or_default();
        let [subject, issuer, cause] =
            [&subject, &issuer, cause].map(|text| text.chars().take(256).collect());
        RefusedCertificate { subject, issuer, cause }
    }
}

/// Verifies the client's proof that it has the key of `leaf`.
fn verify_once<T>(
    leaf: &CertificateDer<'_>,
    verify: impl FnOnce() -> Result<T, Error>,
) -> Result<(), Error> {
    let cause = "the client lacks the certificate's key, or that key is unsupported";
    let verified = input(Kind::ClientVerified, |context| {
        verify().inspect_err(|_| context.refused = Some(RefusedCertificate::new(leaf, cause)))?;
        Ok(Vec::new())
    });
    verified.map(drop)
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
        let value = input(Kind::ClientVerified, |context| {
            let not_after =
                self.trust.verify(leaf, intermediates, now.as_secs()).map_err(|rejection| {
                    context.refused = Some(RefusedCertificate::new(leaf, &rejection.cause));
                    rejection.error
                })?;
            Ok(not_after.to_le_bytes().to_vec())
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
        verify_once(certificate, || {
            verify_tls12_signature(message, certificate, signature, &self.algorithms)
        })?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_once(certificate, || {
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        })?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
