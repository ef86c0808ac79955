//! TLS handshakes that any node can continue, with their certificates and session tickets.
//!
//! rustls performs the handshakes, but its connections cannot be serialized. A worker that lacks the connection for a
//! [step](Handshaker::step) therefore creates a new one and repeats the client's earlier records. Every other input of
//! rustls, such as random bytes, the time or a signature, is recorded when it is first needed and read from the recording
//! afterward. The shard replicates that recording, which never contains a certificate's private key.
//!
//! A repetition is cheap, because it needs no public key operation. Its output is compared by hash with the original
//! and is never sent, so a node with other certificates or another version of rustls cannot reuse a nonce.
//!
//! A client chooses what a step costs, so steps run on their own threads, behind the `queue`.
//!
//! Start reading at `handshaker`. `recording` stores the inputs, and `provider`, `resolver`, `client_auth` and
//! `tickets` intercept them. `service` and `chain` load the configuration, and `trust` verifies client certificates.

mod acceptor;
mod cache;
mod certificate;
mod chain;
mod client_auth;
mod context;
mod environment;
mod error;
mod handshaker;
mod outcome;
mod provider;
mod queue;
mod recording;
mod resolver;
mod service;
// A feature for this module would make the tests rebuild every dependent crate.
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
mod tickets;
mod trust;

pub use acceptor::Acceptor;
pub use certificate::{CertificateInfo, KeyType};
pub use client_auth::RefusedCertificate;
pub use environment::Environment;
pub use error::LoadError;
pub use handshaker::Handshaker;
pub use queue::{Completed, StepQueue, StepRunner};
pub use service::{Service, ServiceSettings};
pub use trust::{ClientTrust, Expiry, TrustDer, TrustKind};

/// A BLAKE3 hash.
type Digest = [u8; blake3::OUT_LEN];

/// Hashes a list of byte strings, including their boundaries.
fn digest(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Digest {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.as_ref().len() as u64).to_le_bytes()).update(part.as_ref());
    }
    hasher.finalize().into()
}
