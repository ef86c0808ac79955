//! A client's chain together with a service's CA file and revocation lists.

use std::ops::{Index, IndexMut};

use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::pki::*;
use crate::tests::*;

/// A certificate, and where it appears.
#[derive(Clone)]
pub struct Entry {
    pub cert: Subject,
    /// Another certificate of the same issuer, which precedes this one wherever it appears.
    pub twin: Option<Subject>,
    pub is_listed: bool,
    pub is_sent: bool,
    /// The lists that this certificate signs.
    pub lists: Vec<List>,
}

/// Index 0 is the client, and the last index is the root.
#[derive(Clone)]
pub struct Case {
    pub entries: Vec<Entry>,
    pub checks_revocation: bool,
    /// Further certificates that the client sends directly after its own.
    pub extra: Vec<Vec<u8>>,
}

impl Case {
    /// `shape` has a letter for each certificate: `s` if the client sends it, `l` if the CA file lists it, `b` for
    /// both, and `-` for neither.
    pub fn new(shape: &str) -> Case {
        let entry = |(index, letter)| Entry {
            cert: Subject::new(&format!("name {index}"), index > 0),
            twin: None,
            is_listed: "lb".contains(letter),
            is_sent: "sb".contains(letter),
            lists: Vec::from_iter(
                (index > 0 || shape.len() == 1).then(|| List::new([-5, 60], &[])),
            ),
        };
        let entries = shape.char_indices().map(entry).collect();
        Case { entries, checks_revocation: false, extra: Vec::new() }
    }

    pub fn root(&self) -> usize {
        self.entries.len() - 1
    }

    pub fn issuer(&self, index: usize) -> usize {
        self.root().min(index + 1)
    }

    /// Enables revocation checks, and returns the lists that cover a certificate.
    pub fn lists(&mut self, index: usize) -> &mut Vec<List> {
        let issuer = self.issuer(index);
        self.checks_revocation = true;
        &mut self.entries[issuer].lists
    }

    /// Adds subject and authority key identifiers to the whole chain.
    pub fn add_key_ids(&mut self) {
        for index in 0..=self.root() {
            let issuer = self.issuer(index);
            self[index].set(KEY_ID, &tlv(4, [index as u8]));
            self[index].set(AUTHORITY_KEY_ID, &sequence(&[&tlv(0x80, [issuer as u8])]));
        }
    }

    pub fn build(&self) -> Setup {
        // An unrelated CA keeps both files from being empty.
        let other = Subject::new("other", true);
        let mut ca = pem("CERTIFICATE", &other.issued_by(&other));
        let mut crl = pem("X509 CRL", &List::new([-5, 60], &[]).issued_by(&other));
        let mut chain = Vec::new();
        for (index, entry) in self.entries.iter().enumerate() {
            for cert in entry.twin.iter().chain([&entry.cert]) {
                let der = cert.issued_by(self.entries.get(index + 1).map_or(cert, |it| &it.cert));
                ca.extend(entry.is_listed.then(|| pem("CERTIFICATE", &der)));
                chain.extend(entry.is_sent.then(|| der.into()));
            }
            let lists = entry.lists.iter().filter(|_| self.checks_revocation);
            crl.extend(lists.map(|list| pem("X509 CRL", &list.issued_by(&entry.cert))));
        }
        chain.splice(1..1, self.extra.iter().cloned().map(Into::into));
        let identity = CertifiedKey::new(chain, Arc::new(self[0].key.clone()));
        Setup { ca, crl: self.checks_revocation.then_some(crl), identity }
    }
}

impl Index<usize> for Case {
    type Output = Subject;

    fn index(&self, index: usize) -> &Subject {
        &self.entries[index].cert
    }
}

impl IndexMut<usize> for Case {
    fn index_mut(&mut self, index: usize) -> &mut Subject {
        &mut self.entries[index].cert
    }
}

/// The files of a service, and the identity of its client.
pub struct Setup {
    pub ca: String,
    pub crl: Option<String>,
    pub identity: CertifiedKey,
}

impl Setup {
    pub(super) fn files(&self) -> Files<'_> {
        Files { client_ca: Some(&self.ca), crl: self.crl.as_deref(), ..PLAIN }
    }

    pub fn client(&self, version: Version) -> ClientConfig {
        let mut config = config(version, None);
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(self.identity.clone()));
        config
    }

    /// Returns the details of the session, unless Holdfast rejects the files or refuses the client.
    pub fn connect(&self, version: Version) -> Option<Details> {
        let mut node = Node::new(self.files().load().ok()?);
        node.clock.set(time(0));
        Client::new(&self.client(version)).finish(&mut node).ok()
    }
}
