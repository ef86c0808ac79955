//! The invariants of chain selection, for the fuzzer.

use std::sync::LazyLock;

use pem_file::{Location, PemReader};
use rustls::pki_types::CertificateDer;

use super::{Cert, ClientTrust, path::MAX_PATH_LEN};
use crate::testing::EXPIRED_AT;

/// The origin of all trusted certificates. It appears only in messages.
static LOCATION: LazyLock<Location> = LazyLock::new(|| {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/ca.pem");
    PemReader::default().certificates(file.as_ref()).expect("the test CA is readable").remove(0).0
});

/// Verifies a chain of certificates in DER, and returns whether it is trusted.
///
/// # Panics
/// Panics if the selected path is not a chain from `leaf` to a trusted certificate.
pub fn check_chain(trusted: &[&[u8]], leaf: &[u8], others: &[&[u8]]) -> bool {
    let parse = |all: &[&[u8]]| Vec::from_iter(all.iter().filter_map(|der| Cert::parse(der).ok()));
    let trust = ClientTrust {
        contents_digest: Default::default(),
        der: Default::default(),
        authorities: parse(trusted).into_iter().map(|cert| (LOCATION.clone(), cert)).collect(),
        crls: Vec::new(),
        algorithms: rustls::crypto::aws_lc_rs::default_provider()
            .signature_verification_algorithms
            .all,
        subjects: Vec::new(),
        digest: [0; 32],
    };
    let (now, sent) = (EXPIRED_AT + 1, parse(others));
    let first = Cert::parse(leaf).ok();
    let path = first.as_ref().and_then(|first| trust.select_path(first, &sent, now));
    if let Some(path) = &path {
        let root = path[path.len() - 1];
        assert!(path.len() <= MAX_PATH_LEN && *path[0].der == *leaf);
        assert!(root.is_self_signed() && trusted.contains(&&root.der[..]));
        assert!(path.windows(2).all(|pair| pair[0].names_as_issuer(pair[1])));
    }
    let others = Vec::from_iter(others.iter().copied().map(CertificateDer::from));
    let is_trusted = trust.verify(&leaf.into(), &others, now).is_ok();
    assert!(!is_trusted || path.is_some());
    is_trusted
}
