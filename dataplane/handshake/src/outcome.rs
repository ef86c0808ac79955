//! Translates the result of a rustls handshake into the engine's types.

use engine::tls::{Cipher, Details, Outcome, Secret, TlsFailure, TrafficKeys, Version};
use rustls::{
    AlertDescription as Alert, CertificateError, CipherSuite, ConnectionTrafficSecrets, Error,
    HandshakeKind, InvalidMessage, KeyLog, PeerIncompatible, ProtocolVersion, ServerConnection,
};

use crate::certificate;
use crate::context::{self, Context};

/// Captures the TLS 1.3 traffic secrets, which a KeyUpdate needs. rustls exports only the keys derived from them.
#[derive(Debug)]
pub(crate) struct TrafficSecrets;

impl KeyLog for TrafficSecrets {
    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        context::with(|context| match label {
            "CLIENT_TRAFFIC_SECRET_0" => context.client_secret = Secret::new(secret.to_vec()),
            "SERVER_TRAFFIC_SECRET_0" => context.server_secret = Secret::new(secret.to_vec()),
            _ => {}
        });
    }

    fn will_log(&self, label: &str) -> bool {
        label.ends_with("_TRAFFIC_SECRET_0")
    }
}

/// Returns the outcome of a completed handshake, or `None` if the record layer does not support its cipher.
pub(crate) fn established(tls: ServerConnection, context: &Context) -> Option<Outcome> {
    let details = details(&tls)?;
    let keys = |(seq, keys), secret: &[u8]| {
        let (cipher, key, iv) = match keys {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (Cipher::Aes128Gcm, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (Cipher::Aes256Gcm, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (Cipher::ChaCha20Poly1305, key, iv)
            }
            _ => return None,
        };
        match details.version {
            Version::Tls12 => TrafficKeys::tls12(cipher, key.as_ref(), iv.as_ref(), seq),
            _ => TrafficKeys::tls13(cipher, secret, seq),
        }
    };
    let extracted = tls.dangerous_extract_secrets().ok()?;
    let send = keys(extracted.tx, &context.server_secret)?;
    let receive = keys(extracted.rx, &context.client_secret)?;
    Some(Outcome::established(send, receive, details))
}

pub(crate) fn details(tls: &ServerConnection) -> Option<Details> {
    let mut details = Details::default();
    if tls.protocol_version()? == ProtocolVersion::TLSv1_2 {
        details.version = Version::Tls12;
    }
    details.cipher_suite = openssl_name(tls.negotiated_cipher_suite()?.suite()).to_owned();
    // rustls keeps a trailing dot, with which a client could evade a backend's rule for the name in the PROXY header.
    details.server_name = tls.server_name().unwrap_or_default().trim_end_matches('.').to_owned();
    details.alpn = String::from_utf8_lossy(tls.alpn_protocol().unwrap_or_default()).into_owned();
    details.client_name = tls.peer_certificates().and_then(<[_]>::first).map(|leaf| {
        certificate::parse(leaf).and_then(|it| certificate::common_name(&it)).unwrap_or_default()
    });
    details.is_resumed = tls.handshake_kind() == Some(HandshakeKind::Resumed);
    Some(details)
}

fn openssl_name(suite: CipherSuite) -> &'static str {
    use CipherSuite::*;
    match suite {
        TLS13_AES_128_GCM_SHA256 => "TLS_AES_128_GCM_SHA256",
        TLS13_AES_256_GCM_SHA384 => "TLS_AES_256_GCM_SHA384",
        TLS13_CHACHA20_POLY1305_SHA256 => "TLS_CHACHA20_POLY1305_SHA256",
        TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256 => "ECDHE-ECDSA-AES128-GCM-SHA256",
        TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384 => "ECDHE-ECDSA-AES256-GCM-SHA384",
        TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256 => "ECDHE-ECDSA-CHACHA20-POLY1305",
        TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 => "ECDHE-RSA-AES128-GCM-SHA256",
        TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384 => "ECDHE-RSA-AES256-GCM-SHA384",
        TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256 => "ECDHE-RSA-CHACHA20-POLY1305",
        _ => "",
    }
}

pub(crate) fn failure(error: &Error, context: &Context) -> TlsFailure {
    match error {
        Error::PeerIncompatible(reason) => incompatibility(reason, context),
        Error::NoApplicationProtocol => TlsFailure::Alpn,
        Error::NoCertificatesPresented => TlsFailure::ClientCertificateMissing,
        Error::InvalidCertificate(
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. },
        ) => TlsFailure::ClientCertificateExpired,
        Error::InvalidCertificate(CertificateError::Revoked) => {
            TlsFailure::ClientCertificateRevoked
        }
        Error::InvalidCertificate(_) | Error::InvalidCertRevocationList(_) => {
            TlsFailure::ClientCertificateInvalid
        }
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA,
        ) => TlsFailure::CertificateRejected,
        Error::AlertReceived(Alert::ProtocolVersion) => TlsFailure::Version,
        Error::AlertReceived(Alert::CloseNotify | Alert::UserCanceled) => TlsFailure::Closed,
        Error::AlertReceived(_) => TlsFailure::Alert,
        Error::DecryptError => TlsFailure::BadRecord,
        Error::InvalidMessage(
            InvalidMessage::HandshakePayloadTooLarge | InvalidMessage::CertificatePayloadTooLarge,
        ) => TlsFailure::TooLarge,
        // These are failures of the node, not of the client.
        Error::FailedToGetCurrentTime | Error::FailedToGetRandomBytes => TlsFailure::Interrupted,
        _ => TlsFailure::Protocol,
    }
}

fn incompatibility(reason: &PeerIncompatible, context: &Context) -> TlsFailure {
    use PeerIncompatible::*;
    match reason {
        // Clients older than TLS 1.2 send no signature algorithms, and rustls checks those before the version.
        SignatureAlgorithmsExtensionRequired
        | SupportedVersionsExtensionRequired
        | Tls12NotOffered
        | Tls12NotOfferedOrEnabled => TlsFailure::Version,
        NoSignatureSchemesInCommon => TlsFailure::NoCertificate,
        NoCipherSuitesInCommon if context.lacks_certificate => TlsFailure::NoCertificate,
        NoCipherSuitesInCommon
        | NoKxGroupsInCommon
        | NoEcPointFormatsInCommon
        | UncompressedEcPointsRequired => TlsFailure::Cipher,
        _ => TlsFailure::Protocol,
    }
}
