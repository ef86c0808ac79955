//! Records the random bytes, times and key exchanges of the acceptor's [`Environment`](crate::Environment).

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustls::crypto::{
    ActiveKeyExchange, CompletedKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom,
    SharedSecret, SupportedKxGroup,
};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use rustls::{Error, NamedGroup, ProtocolVersion};

use crate::cache::Cache;
use crate::context::{Context, input, invalid_input};
use crate::recording::Kind;

/// The ephemeral private keys of TLS 1.2 handshakes, which take at most about 5 MiB for each worker.
///
/// TLS 1.2 needs such a key for one round trip, and rustls cannot export it. It stays on the worker that created it, so
/// a handshake that moves to another worker during that round trip is interrupted.
pub(crate) type EphemeralKeys = Cache<Box<dyn ActiveKeyExchange>, 16_384>;

/// Returns a provider with the algorithms of `base` that records its results.
pub(crate) fn recording_provider(base: &CryptoProvider) -> CryptoProvider {
    let kx_groups = base.kx_groups.iter().map(|group| Group::intern(*group)).collect();
    CryptoProvider { kx_groups, secure_random: &Random, ..base.clone() }
}

#[derive(Debug)]
struct Random;

impl SecureRandom for Random {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        let value = input(Kind::Random, |context| {
            context.acceptor.environment.fill_random(bytes)?;
            Ok(bytes.to_vec())
        });
        let value = value.ok().filter(|value| value.len() == bytes.len()).ok_or(GetRandomFailed)?;
        bytes.copy_from_slice(&value);
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Clock;

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        let value = input(Kind::Time, |context| {
            Ok(context.acceptor.environment.now()?.to_le_bytes().to_vec())
        });
        let seconds = u64::from_le_bytes(*value.ok()?.first_chunk()?);
        Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}

/// A key exchange group that delegates to the environment's group of the same name.
#[derive(Debug, PartialEq)]
struct Group {
    name: NamedGroup,
    supports_tls12: bool,
}

impl Group {
    /// rustls requires static groups. Interning them keeps reloads from leaking memory. Workers never take this lock.
    fn intern(base: &dyn SupportedKxGroup) -> &'static dyn SupportedKxGroup {
        static GROUPS: Mutex<Vec<&Group>> = Mutex::new(Vec::new());
        let supports_tls12 = base.usable_for_version(ProtocolVersion::TLSv1_2);
        let group = Group { name: base.name(), supports_tls12 };
        let mut groups = GROUPS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = groups.iter().find(|known| ***known == group) {
            return *known;
        }
        let group = &*Box::leak(Box::new(group));
        groups.push(group);
        group
    }

    fn base(&self, context: &mut Context) -> Result<&'static dyn SupportedKxGroup, Error> {
        let groups = &context.acceptor.environment.provider.kx_groups;
        let base = groups.iter().copied().find(|group| group.name() == self.name);
        base.ok_or_else(|| context.interrupt())
    }
}

impl SupportedKxGroup for Group {
    /// Starts a TLS 1.2 key exchange.
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let value = input(Kind::EphemeralKey, |context| {
            let key = self.base(context)?.start()?;
            let public = key.pub_key().to_vec();
            let id = context.ephemeral_keys.insert(key, context.acceptor.environment.now()?);
            Ok([&id.to_le_bytes()[..], &public].concat())
        })?;
        // rustls asserts that the key fits its length field.
        let (id, public) = value
            .split_first_chunk()
            .filter(|(_, public)| (1..=u8::MAX.into()).contains(&public.len()))
            .ok_or_else(invalid_input)?;
        let (id, public) = (u64::from_le_bytes(*id), public.to_vec());
        Ok(Box::new(PendingExchange { group: self.name, id, public }))
    }

    /// Performs a TLS 1.3 key exchange. The private key is not needed afterward.
    fn start_and_complete(&self, peer: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let value = input(Kind::KeyExchange, |context| {
            let exchange = self.base(context)?.start_and_complete(peer)?;
            let secret = exchange.secret.secret_bytes();
            Ok([&(secret.len() as u16).to_le_bytes()[..], secret, &exchange.pub_key].concat())
        })?;
        let (secret, public) = value
            .split_first_chunk()
            .and_then(|(len, rest)| rest.split_at_checked(u16::from_le_bytes(*len).into()))
            .filter(|(_, public)| !public.is_empty())
            .ok_or_else(invalid_input)?;
        let (pub_key, secret) = (public.to_vec(), secret.into());
        Ok(CompletedKeyExchange { group: self.name, pub_key, secret })
    }

    fn name(&self) -> NamedGroup {
        self.name
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        self.supports_tls12 || version != ProtocolVersion::TLSv1_2
    }
}

/// A TLS 1.2 key exchange that waits for the client's public key.
struct PendingExchange {
    group: NamedGroup,
    /// The ID of the private key in [`Context::ephemeral_keys`].
    id: u64,
    public: Vec<u8>,
}

impl ActiveKeyExchange for PendingExchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let secret = input(Kind::SharedSecret, |context| {
            let now = context.acceptor.environment.now()?;
            let key = context.ephemeral_keys.take(self.id, now, |key| key.pub_key() == self.public);
            Ok(key.ok_or_else(|| context.interrupt())?.complete(peer)?.secret_bytes().to_vec())
        })?;
        // rustls panics if a damaged recording supplies an empty secret.
        if secret.is_empty() { Err(invalid_input()) } else { Ok(secret.as_slice().into()) }
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        self.group
    }
}
