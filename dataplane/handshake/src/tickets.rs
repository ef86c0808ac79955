//! Session tickets that every node accepts.
//!
//! A ticket consists of the key's name, a random salt, and the encrypted expiry time and session. Each ticket has its
//! own AES-256-GCM key, derived from the salt, because a cluster can issue more tickets than one key can safely encrypt
//! with random nonces.

use std::collections::BTreeMap;

use engine::tls::{Secret, TicketKey};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use rustls::server::ProducesTickets;

use crate::context::{self, Context, input};
use crate::recording::Kind;
use crate::{Digest, digest};

/// A key decrypts tickets for at least this long after it has encrypted its last one.
pub(crate) const LIFETIME_SECONDS: u64 = TicketKey::ROTATION_US / 1_000_000;
/// A session contains the client's certificates. A larger ticket could push the client's next handshake over its limit.
const MAX_SESSION_BYTES: usize = 8 << 10;
const NAME_LEN: usize = 8;
const SALT_LEN: usize = 24;

#[derive(Clone, Debug)]
struct Key {
    name: [u8; NAME_LEN],
    secret: Secret<[u8; 32]>,
}

impl Key {
    fn new(key: &TicketKey) -> Key {
        let hash = blake3::derive_key("holdfast TLS ticket key name", &*key.secret);
        Key { name: std::array::from_fn(|index| hash[index]), secret: key.secret.clone() }
    }

    /// Returns the key and nonce of one ticket.
    fn derive(&self, salt: &[u8; SALT_LEN]) -> Option<(LessSafeKey, Nonce)> {
        let key = Secret::<[u8; 32]>::new(blake3::keyed_hash(&self.secret, salt).into());
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*key).ok()?);
        Some((key, Nonce::assume_unique_for_key([0; NONCE_LEN])))
    }
}

/// The keys of each group, newest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct TicketKeys(BTreeMap<u8, Vec<Key>>);

impl TicketKeys {
    pub fn with_group(&self, group: u8, keys: &[TicketKey]) -> TicketKeys {
        let mut all = self.clone();
        all.0.insert(group, keys.iter().map(Key::new).collect());
        all
    }

    /// Returns all keys, starting with the one for new tickets.
    fn iter(&self) -> impl Iterator<Item = &Key> {
        self.0.values().flatten()
    }
}

/// Encrypts and decrypts the tickets of one service. The results are recorded, because keys change between steps. An
/// empty entry stands for a ticket that was not issued or not accepted.
#[derive(Debug)]
pub(crate) struct Ticketer {
    /// The digest of the client authorities and revocation lists. A change of either invalidates all tickets.
    pub client_auth: Digest,
}

impl Ticketer {
    fn associated_data(&self, context: &Context) -> Aad<Digest> {
        Aad::from(digest([context.service.as_bytes(), &self.client_auth]))
    }

    fn seal(&self, context: &Context, session: &[u8]) -> Option<Vec<u8>> {
        let (environment, keys) =
            (&context.acceptor.environment, context.acceptor.ticket_keys.load());
        let key = keys.iter().next().filter(|_| session.len() <= MAX_SESSION_BYTES)?;
        let expiry = environment.now().ok()?.saturating_add(LIFETIME_SECONDS);
        let expiry = expiry.min(context.ticket_deadline).to_le_bytes();
        let mut salt = [0; SALT_LEN];
        environment.fill_random(&mut salt).ok()?;
        let (cipher, nonce) = key.derive(&salt)?;
        let mut body = Secret::new([&expiry[..], session].concat());
        let tag =
            cipher.seal_in_place_separate_tag(nonce, self.associated_data(context), &mut body);
        Some([&key.name[..], &salt, &body, tag.ok()?.as_ref()].concat())
    }

    /// Returns the expiry time followed by the session.
    fn open(&self, context: &Context, ticket: &[u8]) -> Option<Vec<u8>> {
        let (name, rest) = ticket.split_first_chunk()?;
        let (salt, body) = rest.split_first_chunk().filter(|(_, body)| body.len() > MAX_TAG_LEN)?;
        let keys = context.acceptor.ticket_keys.load();
        let (cipher, nonce) = keys.iter().find(|key| key.name == *name)?.derive(salt)?;
        let mut body = Secret::new(body.to_vec());
        let plain = cipher.open_in_place(nonce, self.associated_data(context), &mut body).ok()?;
        let expiry = u64::from_le_bytes(*plain.first_chunk()?);
        (context.acceptor.environment.now().ok()? <= expiry).then(|| plain.to_vec())
    }
}

impl ProducesTickets for Ticketer {
    fn enabled(&self) -> bool {
        let value = input(Kind::TicketsEnabled, |context| {
            Ok(vec![context.acceptor.ticket_keys.load().iter().next().is_some().into()])
        });
        value.is_ok_and(|value| value[..] == [1])
    }

    fn lifetime(&self) -> u32 {
        LIFETIME_SECONDS as u32
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let ticket = input(Kind::TicketEncrypted, |context| {
            Ok(self.seal(context, session).unwrap_or_default())
        });
        Some(ticket.ok()?.to_vec()).filter(|ticket| !ticket.is_empty())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let plain = input(Kind::TicketDecrypted, |context| {
            Ok(self.open(context, ticket).unwrap_or_default())
        });
        let plain = plain.ok()?;
        let (expiry, session) = plain.split_first_chunk()?;
        // The next ticket inherits the expiry, or a client could resume forever (RFC 8446 4.6.1).
        let expiry = u64::from_le_bytes(*expiry);
        context::with(|context| context.ticket_deadline = context.ticket_deadline.min(expiry));
        Some(session.to_vec())
    }
}
