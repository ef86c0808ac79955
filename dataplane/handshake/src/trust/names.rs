//! Checks the names in certificate subjects. webpki applies name constraints only to alternative names, but backends
//! identify a client by its common name.

use rustls::CertificateError;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::oid::db::{rfc3280, rfc4519};
use x509_cert::der::{Tag, Tagged};
use x509_cert::ext::pkix::NameConstraints;
use x509_cert::ext::pkix::name::GeneralName;

use super::Cert;
use crate::certificate::{attributes, text};

/// An internationalized email address (RFC 8398).
const UTF8_MAILBOX: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.8.9");

pub(super) fn check(path: &[&Cert]) -> Result<(), CertificateError> {
    if !path.iter().all(|cert| has_readable_subject(cert)) {
        return Err(CertificateError::BadEncoding);
    }
    for (index, issuer) in path.iter().enumerate().skip(1) {
        let is_satisfied = |constraints| {
            allows_common_names(constraints, path[0])
                && path[..index].iter().all(|cert| allows_mailboxes(constraints, cert))
        };
        if !issuer.name_constraints.as_ref().is_none_or(is_satisfied) {
            return Err(CertificateError::NotValidForName);
        }
    }
    Ok(())
}

/// A backend could mistake a name that contains NUL for its first part.
fn has_readable_subject(cert: &Cert) -> bool {
    cert.fields().subject().iter().all(|attribute| match text(&attribute.value) {
        Some(text) => !text.contains('\0'),
        None => attribute.oid != rfc4519::COMMON_NAME && attribute.value.tag() == Tag::BitString,
    })
}

/// As in OpenSSL, a common name counts as a DNS name if it looks like one and the certificate has no other.
fn allows_common_names(constraints: &NameConstraints, leaf: &Cert) -> bool {
    let is_host = |name: &String| {
        name.contains('.')
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
    };
    let names = attributes(&leaf.parsed, rfc4519::COMMON_NAME).filter_map(text);
    alternative_names(leaf).any(|name| matches!(name, GeneralName::DnsName(_)))
        || names.filter(is_host).all(|name| {
            allows(constraints, |base| match base {
                GeneralName::DnsName(base) => Some(is_in_domain(&name, base.as_str())),
                _ => None,
            })
        })
}

/// RFC 5280 4.2.1.10. An address in an unsupported format fails any constraint on addresses.
fn allows_mailboxes(constraints: &NameConstraints, cert: &Cert) -> bool {
    let subtrees = constraints.permitted_subtrees.iter().chain(&constraints.excluded_subtrees);
    if !subtrees.flatten().any(|subtree| matches!(subtree.base, GeneralName::Rfc822Name(_))) {
        return true;
    }
    let is_allowed = |(user, host): (&str, &str)| {
        allows(constraints, |base| match base {
            GeneralName::Rfc822Name(base) => Some(is_mailbox_in(user, host, base.as_str())),
            _ => None,
        })
    };
    let is_utf8 =
        |name: &_| matches!(name, GeneralName::OtherName(it) if it.type_id == UTF8_MAILBOX);
    !alternative_names(cert).any(is_utf8)
        && attributes(&cert.parsed, rfc3280::EMAIL_ADDRESS).all(|value| {
            let address = text(value).filter(|_| value.tag() == Tag::Ia5String);
            address.is_some_and(|address| address.rsplit_once('@').is_some_and(is_allowed))
        })
}

/// `contains` returns whether a subtree contains the name, or `None` if the subtree is for another type of name.
fn allows(constraints: &NameConstraints, contains: impl Fn(&GeneralName) -> Option<bool>) -> bool {
    let [is_permitted, is_excluded] =
        [&constraints.permitted_subtrees, &constraints.excluded_subtrees]
            .map(|subtrees| subtrees.iter().flatten().filter_map(|it| contains(&it.base)).max());
    is_permitted != Some(false) && is_excluded != Some(true)
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    host.to_ascii_lowercase().strip_suffix(&domain.to_ascii_lowercase()).is_some_and(|prefix| {
        prefix.is_empty() || prefix.ends_with('.') || domain.is_empty() || domain.starts_with('.')
    })
}

fn is_mailbox_in(user: &str, host: &str, base: &str) -> bool {
    match base.rsplit_once('@') {
        Some((name, domain)) => {
            (name.is_empty() || name == user) && domain.eq_ignore_ascii_case(host)
        }
        None if base.starts_with('.') => is_in_domain(host, base),
        None => base.eq_ignore_ascii_case(host),
    }
}

fn alternative_names(cert: &Cert) -> impl Iterator<Item = &GeneralName> {
    cert.alternative_names.iter().flat_map(|names| &names.0)
}
