//! Checks that each certificate of a path, including the root, may be used in its position.

use rustls::CertificateError;
use x509_cert::Version;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280;

use super::Rejection;
use super::cert::{Cert, NETSCAPE_TYPE};

const NETSCAPE_CLIENT: u8 = 0x80;
/// The extensions that may be critical. Policies have no effect, because none is required.
const SUPPORTED: [ObjectIdentifier; 11] = [
    rfc5280::ID_CE_BASIC_CONSTRAINTS,
    rfc5280::ID_CE_KEY_USAGE,
    rfc5280::ID_CE_EXT_KEY_USAGE,
    rfc5280::ID_CE_SUBJECT_ALT_NAME,
    rfc5280::ID_CE_NAME_CONSTRAINTS,
    rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS,
    rfc5280::ID_CE_CERTIFICATE_POLICIES,
    rfc5280::ID_CE_POLICY_CONSTRAINTS,
    rfc5280::ID_CE_POLICY_MAPPINGS,
    rfc5280::ID_CE_INHIBIT_ANY_POLICY,
    NETSCAPE_TYPE,
];
/// OpenSSL enforces these even if they are not critical: IP address and AS number delegations (RFC 3779), and proxy
/// certificates (RFC 3820).
const UNSUPPORTED: [ObjectIdentifier; 3] = [
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.7"),
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.8"),
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.14"),
];

pub(super) fn check(path: &[&Cert]) -> Result<(), Rejection> {
    let is_allowed = |(index, cert): (usize, &&Cert)| match index {
        0 => may_be_client(cert),
        _ => may_issue(cert) && allows_intermediates(cert, &path[1..index]),
    };
    let misused = path.iter().enumerate().find(|entry| !is_allowed(*entry));
    misused.map_or(Ok(()), |(index, cert)| {
        Err(Rejection::at(index, cert, CertificateError::InvalidPurpose))
    })
}

pub(super) fn may_be_client(cert: &Cert) -> bool {
    let netscape_type = cert.netscape_type.as_ref().map(|bits| bits.raw_bytes().first());
    is_for_clients(cert)
        && cert.key_usage.is_none_or(|usage| usage.digital_signature() || usage.key_agreement())
        && netscape_type.is_none_or(|bits| bits.is_some_and(|bits| bits & NETSCAPE_CLIENT != 0))
}

pub(super) fn may_issue(cert: &Cert) -> bool {
    let is_legacy_root = cert.basic_constraints.is_none()
        && cert.is_self_signed()
        && (cert.fields().version() == Version::V1 || cert.key_usage.is_some());
    is_for_clients(cert)
        && (cert.has_ca_flag() || is_legacy_root)
        && cert.key_usage.is_none_or(|usage| usage.key_cert_sign())
}

/// RFC 5280 4.2.1.9.
fn allows_intermediates(cert: &Cert, below: &[&Cert]) -> bool {
    let limit = cert.basic_constraints.as_ref().and_then(|it| it.path_len_constraint);
    limit.is_none_or(|limit| below.iter().filter(|it| !it.is_self_issued()).count() <= limit.into())
}

fn is_for_clients(cert: &Cert) -> bool {
    let purposes = cert.extended_key_usage.as_ref();
    purposes.is_none_or(|purposes| purposes.0.contains(&rfc5280::ID_KP_CLIENT_AUTH))
        && cert.fields().extensions().into_iter().flatten().all(|it| match it.critical {
            true => SUPPORTED.contains(&it.extn_id),
            false => !UNSUPPORTED.contains(&it.extn_id),
        })
}
