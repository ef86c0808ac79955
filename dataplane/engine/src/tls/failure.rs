//! The reasons why a TLS handshake or session fails.

macro_rules! failures {
    ($($(#[doc = $doc:literal])* $failure:ident = $name:literal,)*) => {
        /// Why a TLS handshake or session failed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum TlsFailure {
            $($(#[doc = $doc])* $failure,)*
        }

        impl TlsFailure {
            /// All failures. Snapshots and the log store indices into this list, so new ones must be appended.
            pub const ALL: &[TlsFailure] = &[$(TlsFailure::$failure,)*];

            /// Returns the name used in metrics and logs.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(TlsFailure::$failure => $name,)*
                }
            }

            /// Returns a description for the manual.
            #[must_use]
            pub fn description(self) -> &'static str {
                match self {
                    $(TlsFailure::$failure => concat!($($doc),*).trim_start(),)*
                }
            }
        }
    };
}

failures! {
    /// The client's first bytes were not a TLS handshake; it may have used `http://`.
    NotTls = "not_tls",
    /// The client closed or reset the connection during the handshake.
    Closed = "closed",
    /// The handshake took longer than `tls_handshake_ms`, without its time in the queue.
    Timeout = "timeout",
    /// The client was idle at the limit of `tls_max_handshakes`, and was reset to make room for a newer one.
    Overload = "overload",
    /// The client sent more than 32 KiB during the handshake, or sent it in more than 16 parts.
    TooLarge = "too_large",
    /// The client supports no TLS version that the service allows.
    Version = "version",
    /// The client supports none of the cipher suites or key exchange groups.
    Cipher = "cipher",
    /// The service has no certificate whose key type the client supports.
    NoCertificate = "no_certificate",
    /// The client offered none of the protocols in `tls_alpn`.
    Alpn = "alpn",
    /// The client rejected the certificate, for example because of its name, issuer or expiry.
    CertificateRejected = "certificate_rejected",
    /// The client sent no certificate.
    ClientCertificateMissing = "client_certificate_missing",
    /// The client's certificate has expired or is not valid yet.
    ClientCertificateExpired = "client_certificate_expired",
    /// The client's certificate has been revoked.
    ClientCertificateRevoked = "client_certificate_revoked",
    /// The client's certificate is invalid, or its issuer is unknown or has no current revocation list.
    ClientCertificateInvalid = "client_certificate_invalid",
    /// The client sent a fatal alert.
    Alert = "alert",
    /// The client sent a malformed or unexpected message.
    Protocol = "protocol",
    /// A record could not be decrypted.
    BadRecord = "bad_record",
    /// The client closed the connection in the middle of a record.
    Truncated = "truncated",
    /// The client tried to renegotiate a TLS 1.2 session.
    Renegotiation = "renegotiation",
    /// The client sent more than 32 records without data in quick succession.
    EmptyRecords = "empty_records",
    /// A TLS 1.2 session with AES-GCM has sent 256 GiB, the safe limit for one key.
    KeyExhausted = "key_exhausted",
    /// A failover, upgrade or reload interrupted the handshake, and the node could not continue it.
    Interrupted = "interrupted",
    /// The buffers were exhausted.
    Memory = "memory",
}
