//! Lets this release compare more settings than the last one, without differing from it.
//!
//! The fixed part of a heartbeat has the digests of the [base manifests](Manifest::base), which both releases compute
//! alike. Tagged fields have those of the full manifests. The rest of the control plane sees only the latter.

use super::Peers;
use crate::manifest::Manifest;
use crate::message::Heartbeat;

impl Peers {
    /// Moves the full digests of an outgoing heartbeat into its tagged fields.
    pub(super) fn split_digests(&self, beat: &mut Heartbeat) {
        let split = |digest: &mut [u8; 32]| {
            let base = self.own_configs().find(|own| own.digest() == digest)?.base().digest();
            (base != digest).then(|| std::mem::replace(digest, *base))
        };
        beat.fields.full_config = split(&mut beat.config_digest);
        beat.fields.full_offer = beat.offered.as_mut().and_then(|[config, _]| split(config));
    }

    /// Restores the full digests of a received heartbeat. A node of the last release matches any manifest with its base.
    /// That is safe because it never shares a log with this one.
    pub(super) fn join_digests(&self, beat: &mut Heartbeat) {
        let is_last_release = beat.is_from_last_release();
        let join = |digest: &mut [u8; 32], full: Option<[u8; 32]>| {
            let own =
                self.own_configs().find(|own| is_last_release && own.base().digest() == digest);
            *digest = full.or(own.map(|own| *own.digest())).unwrap_or(*digest);
        };
        join(&mut beat.config_digest, beat.fields.full_config);
        if let Some([config, _]) = &mut beat.offered {
            join(config, beat.fields.full_offer);
        }
    }

    /// The offer comes first, so that it does not wait for a peer to which it is no change.
    fn own_configs(&self) -> impl Iterator<Item = &Manifest> {
        self.offered.iter().map(|[config, _]| config).chain([&self.identity.config])
    }
}
