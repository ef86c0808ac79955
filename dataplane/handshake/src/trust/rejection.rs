//! Explains to the operator why a client's chain is not trusted.

use rustls::CertificateError;

use super::Cert;

#[derive(Debug)]
pub(crate) struct Rejection {
    /// Selects the alert and the counter.
    pub error: CertificateError,
    pub cause: String,
}

impl Rejection {
    /// Blames the certificate at `index` of a path.
    pub(super) fn at(index: usize, cert: &Cert, error: CertificateError) -> Rejection {
        let Rejection { error, cause } = error.into();
        let cause =
            if index == 0 { cause } else { format!("CA {}: {cause}", cert.fields().subject()) };
        Rejection { error, cause }
    }
}

impl From<CertificateError> for Rejection {
    fn from(error: CertificateError) -> Rejection {
        use CertificateError::*;
        let cause = match error {
            Expired => "the certificate has expired",
            NotValidYet => "the certificate is not valid yet",
            Revoked => "the certificate has been revoked",
            UnknownRevocationStatus => {
                "its issuer's revocation list is missing, has expired or has an invalid signature"
            }
            UnknownIssuer => "the chain does not lead to a root in tls_client_ca_file",
            InvalidPurpose => {
                "its key usage, basic constraints or a critical extension forbid this use"
            }
            NotValidForName => "a name violates the name constraints of a CA",
            BadSignature => "a certificate in the chain has an invalid signature",
            ApplicationVerificationFailure => "the client has sent too many certificates",
            _ => "a certificate or its subject is malformed",
        };
        Rejection { error, cause: cause.into() }
    }
}

impl From<webpki::Error> for Rejection {
    fn from(error: webpki::Error) -> Rejection {
        use webpki::Error::*;
        let cause = match error {
            InvalidSignatureForPublicKey => return CertificateError::BadSignature.into(),
            UnsupportedCertVersion => "a certificate has X.509 version 1".into(),
            CaUsedAsEndEntity => "the client's certificate has CA:TRUE".into(),
            EndEntityUsedAsCa => "an issuer lacks CA:TRUE".into(),
            RequiredEkuNotFoundContext(_) => "the extended key usage lacks clientAuth".into(),
            NameConstraintViolation => {
                "a name violates the name constraints of a CA, or their type is unsupported".into()
            }
            UnsupportedSignatureAlgorithmContext(_) => {
                "a signature algorithm is unsupported, such as SHA-1".into()
            }
            other => format!("the chain is invalid: {other}"),
        };
        Rejection { error: CertificateError::BadEncoding, cause }
    }
}
