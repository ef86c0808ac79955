//! The cryptography of TLS handshakes in a world. Key exchanges and signatures are cheap fakes, and random numbers come
//! from the world's seed, so that a seed always produces the same bytes. Key schedules and ciphers are real.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use handshake::Environment;
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret,
    SupportedKxGroup,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::time_provider::TimeProvider;
use rustls::{Error, NamedGroup, SignatureAlgorithm, SignatureScheme};

use random::Random;

thread_local! {
    /// rustls needs a static source of randomness. A world runs on a single thread.
    static RANDOM: RefCell<Random> = RefCell::new(Random::new(0, 0));
}

/// Restarts this thread's random numbers for a new world.
pub fn reseed(random: Random) {
    RANDOM.set(random);
}

fn fill(bytes: &mut [u8]) {
    RANDOM.with_borrow_mut(|random| bytes.fill_with(|| random.bits() as u8));
}

/// The groups for key exchange. Nodes support only the first, so a client that prefers the second needs a
/// HelloRetryRequest.
pub static GROUPS: [&dyn SupportedKxGroup; 2] =
    [&Group(NamedGroup::X25519), &Group(NamedGroup::X448)];

#[must_use]
pub fn environment() -> Environment {
    let real = rustls::crypto::ring::default_provider();
    let provider = CryptoProvider { kx_groups: vec![GROUPS[0]], secure_random: &Fake, ..real };
    Environment { provider: Arc::new(provider), time: Arc::new(Fake) }
}

/// Returns a certificate of `len` bytes, which clients do not parse.
#[must_use]
pub fn certificate(len: usize) -> CertifiedKey {
    CertifiedKey::new(vec![CertificateDer::from(vec![b'c'; len])], Arc::new(Fake))
}

/// A key exchange whose secret is the XOR of two random shares.
#[derive(Debug)]
struct Group(NamedGroup);

struct Share(NamedGroup, [u8; 32]);

impl SupportedKxGroup for Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut share = Share(self.0, [0; 32]);
        fill(&mut share.1);
        Ok(Box::new(share))
    }

    fn name(&self) -> NamedGroup {
        self.0
    }
}

impl ActiveKeyExchange for Share {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        Ok(self.1.iter().zip(peer).map(|(own, peer)| own ^ peer).collect::<Vec<_>>().into())
    }

    fn pub_key(&self) -> &[u8] {
        &self.1
    }

    fn group(&self) -> NamedGroup {
        self.0
    }
}

/// The source of randomness, the clock and the signing key.
#[derive(Debug)]
pub struct Fake;

impl SecureRandom for Fake {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        fill(bytes);
        Ok(())
    }
}

impl TimeProvider for Fake {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000)))
    }
}

impl SigningKey for Fake {
    fn choose_scheme(&self, _: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(Fake))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ED25519
    }
}

impl Signer for Fake {
    /// Returns random bytes. As with ECDSA, a second signature of the same message differs.
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, Error> {
        let mut signature = vec![0; 64];
        fill(&mut signature);
        Ok(signature)
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ED25519
    }
}
