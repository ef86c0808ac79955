//! Chooses a certificate for a client, and records the choice and the signature.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::{Error, NamedGroup, SignatureAlgorithm, SignatureScheme};

use crate::context::input;
use crate::recording::Kind;
use crate::{CertificateInfo, Digest, digest};

pub(crate) struct Resolver {
    /// In configuration order.
    chains: Vec<(Digest, Arc<CertifiedKey>)>,
    /// Indices into `chains`, with RSA last because its signatures are the slowest.
    by_name: BTreeMap<String, Vec<usize>>,
}

impl Resolver {
    /// `certificates` describes `keys` in the same order, or is empty if their names are unknown.
    pub fn new(keys: Vec<CertifiedKey>, certificates: &[CertificateInfo]) -> Resolver {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (index, certificate) in certificates.iter().enumerate() {
            for name in &certificate.names {
                by_name.entry(name.clone()).or_default().push(index);
            }
        }
        for indices in by_name.values_mut() {
            indices.sort_by_key(|&index| keys[index].key.algorithm() == SignatureAlgorithm::RSA);
        }
        let chains = keys.into_iter().map(|CertifiedKey { cert, key, .. }| {
            (digest(&cert), Arc::new(CertifiedKey::new(cert, Arc::new(RecordingKey(key)))))
        });
        Resolver { chains: chains.collect(), by_name }
    }

    pub fn digest(&self) -> Digest {
        digest(self.chains.iter().map(|(digest, _)| digest))
    }

    /// Returns the index of the best certificate that the client supports.
    fn choose(&self, hello: &ClientHello<'_>) -> Option<usize> {
        let name = hello.server_name().unwrap_or_default().trim_end_matches('.');
        let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        let names = [Some(name), wildcard.as_deref()].into_iter().flatten();
        let matching = names.filter_map(|name| self.by_name.get(name)).flatten().copied();
        let best = self.first_supported(matching, hello);
        best.or_else(|| self.first_supported(0..self.chains.len(), hello))
    }

    fn first_supported(
        &self,
        indices: impl Iterator<Item = usize>,
        hello: &ClientHello<'_>,
    ) -> Option<usize> {
        let mut fallback = None;
        for index in indices {
            match self.chains[index].1.key.choose_scheme(hello.signature_schemes()) {
                Some(signer) if lists_curve(hello, signer.scheme()) => return Some(index),
                // Some clients accept a curve that they do not list.
                Some(_) => fallback = fallback.or(Some(index)),
                None => {}
            }
        }
        fallback
    }
}

/// In TLS 1.2, the client's groups also restrict the certificate's curve (RFC 8422 5.3). rustls does not check that.
fn lists_curve(hello: &ClientHello<'_>, scheme: SignatureScheme) -> bool {
    let curve = match scheme {
        SignatureScheme::ECDSA_NISTP256_SHA256 => NamedGroup::secp256r1,
        SignatureScheme::ECDSA_NISTP384_SHA384 => NamedGroup::secp384r1,
        _ => return true,
    };
    // rustls does not pass the version, but all TLS 1.3 suites have the same first byte (RFC 8446 B.4).
    let offers_tls13 = hello.cipher_suites().iter().any(|&suite| u16::from(suite) >> 8 == 0x13);
    offers_tls13 || hello.named_groups().is_none_or(|groups| groups.contains(&curve))
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut index = None;
        let recorded = input(Kind::Certificate, |context| {
            let choice = self.choose(&hello);
            // rustls passes no schemes if there is no common cipher suite, which is a different failure.
            context.lacks_certificate = choice.is_none() && !hello.signature_schemes().is_empty();
            // An unsupported certificate makes rustls send `handshake_failure`. Without any certificate, it would send
            // the misleading `access_denied`.
            let chain = self.chains.get(*index.insert(choice.unwrap_or(0)));
            Ok(chain.map(|(digest, _)| digest.to_vec()).unwrap_or_default())
        });
        let recorded = recorded.ok()?;
        // A resumed handshake sends no certificate, so it can continue even if this node lacks the recorded one.
        let index = index
            .or_else(|| self.chains.iter().position(|(digest, _)| digest[..] == recorded[..]))
            .or_else(|| self.choose(&hello));
        Some(Arc::clone(&self.chains.get(index.unwrap_or(0))?.1))
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Resolver").field("by_name", &self.by_name).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct RecordingKey(Arc<dyn SigningKey>);

impl SigningKey for RecordingKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(RecordingSigner(self.0.choose_scheme(offered)?)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.0.algorithm()
    }
}

#[derive(Debug)]
struct RecordingSigner(Box<dyn Signer>);

impl Signer for RecordingSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(input(Kind::Signature, |_| self.0.sign(message))?.to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        self.0.scheme()
    }
}
