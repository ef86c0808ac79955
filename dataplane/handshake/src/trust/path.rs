//! Selects one path from a certificate to a root, and verifies its signatures.

use std::cell::Cell;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use webpki::{EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};

use super::{Algorithms, Cert, ClientTrust};

/// The client's certificate, six intermediates and the root. webpki has the same limit.
pub(super) const MAX_PATH_LEN: usize = 8;

impl ClientTrust {
    /// Returns the path from `first` to a self-signed certificate in the CA file, without checking any signature.
    ///
    /// Like OpenSSL, this prefers the CA file to the certificates that the client has `sent`, stays in the file once
    /// it has reached it, and never backtracks.
    pub(super) fn select_path<'a>(
        &'a self,
        first: &'a Cert,
        mut sent: &'a [Cert],
        now: u64,
    ) -> Option<Vec<&'a Cert>> {
        if first.is_self_signed() {
            let listed = select_issuer(first, self.listed(), now)?;
            return (listed.der == first.der).then(|| vec![listed]);
        }
        let mut path = vec![first];
        while path.len() < MAX_PATH_LEN {
            let last = *path.last()?;
            if let Some(issuer) = select_issuer(last, self.listed(), now) {
                sent = &[];
                path.push(issuer);
                if issuer.is_self_signed() {
                    return Some(path);
                }
            } else {
                let unused = sent.iter().filter(|cert| path.iter().all(|it| it.der != cert.der));
                path.push(select_issuer(last, unused, now).filter(|it| !it.is_self_signed())?);
            }
        }
        None
    }
}

/// Returns the first matching certificate, preferably one that is currently valid.
fn select_issuer<'a>(
    cert: &Cert,
    candidates: impl Iterator<Item = &'a Cert>,
    now: u64,
) -> Option<&'a Cert> {
    let matching = candidates.filter(|candidate| cert.names_as_issuer(candidate));
    matching.min_by_key(|candidate| candidate.check_validity(now).is_err())
}

/// Has webpki verify exactly this path. It starts at the root, so it never uses a key that no trusted CA has signed.
pub(super) fn verify(path: &[&Cert], algorithms: Algorithms, now: u64) -> Result<(), Error> {
    // A pinned certificate is identical to an entry of the CA file, so it needs no signature.
    let [leaf, intermediates @ .., root] = path else { return Ok(()) };
    let intermediates: Vec<_> = intermediates.iter().map(|cert| cert.der[..].into()).collect();
    let is_selected = |found: &VerifiedPath<'_>| {
        let found = found.intermediate_certificates().map(|cert| cert.der());
        found.eq(intermediates.iter().cloned()).then_some(()).ok_or(Error::UnknownIssuer)
    };
    let anchors = [webpki::anchor_from_trusted_cert(&root.der)?];
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
    let visits = Visits(Cell::new(path.len() - 1));
    EndEntityCert::try_from(&leaf.der)?
        .verify_for_usage(
            algorithms,
            &anchors,
            &intermediates,
            now,
            visits,
            None,
            Some(&is_selected),
        )
        .map(drop)
}

/// The number of certificates that webpki may still visit. Without this limit, it would try every order of
/// intermediates that have the same name. The usage check is its only callback for each visit.
struct Visits(Cell<usize>);

impl ExtendedKeyUsageValidator for Visits {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        self.0.set(self.0.get().checked_sub(1).ok_or(Error::MaximumPathBuildCallsExceeded)?);
        webpki::KeyUsage::client_auth().validate(purposes)
    }
}
