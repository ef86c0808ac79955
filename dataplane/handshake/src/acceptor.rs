//! The services and ticket keys that all workers of a node share.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use engine::tls::{Secret, TicketKey};

use crate::tickets::TicketKeys;
use crate::{Environment, Service};

/// The number of generations that are kept, including the current one.
const MAX_GENERATIONS: usize = 4;

/// The services from one call to `install`, by name.
type Generation = BTreeMap<String, Service>;

/// The TLS configuration of a node. No method takes a lock, so a stalled thread cannot block a worker.
#[derive(Debug, Default)]
pub struct Acceptor {
    pub(crate) environment: Environment,
    /// Newest first.
    pub(crate) generations: ArcSwap<Vec<Arc<Generation>>>,
    pub(crate) ticket_keys: ArcSwap<TicketKeys>,
    pub(crate) refuses_clients: AtomicBool,
}

impl Acceptor {
    #[must_use]
    pub fn new(environment: Environment) -> Acceptor {
        Acceptor { environment, ..Acceptor::default() }
    }

    /// Replaces the services. The previous three generations remain for handshakes in flight, and for connections of
    /// removed services. Installing an unchanged configuration does not displace any of them.
    pub fn install(&self, services: BTreeMap<String, Service>) {
        let new = Arc::new(services);
        self.generations.rcu(|generations| {
            let older = generations.iter().filter(|old| !is_equivalent(old, &new));
            iter::once(&new).chain(older).take(MAX_GENERATIONS).cloned().collect::<Vec<_>>()
        });
    }

    /// Sets whether the services that require client certificates fail all handshakes, including resumptions.
    pub fn refuse_clients(&self, refuses: bool) {
        self.refuses_clients.store(refuses, Ordering::Release);
    }

    /// Returns a new secret for a ticket key, or `None` if the random number generator fails.
    #[must_use]
    pub fn new_ticket_secret(&self) -> Option<Secret<[u8; 32]>> {
        let mut secret = Secret::new([0; 32]);
        self.environment.fill_random(&mut *secret).ok()?;
        Some(secret)
    }

    /// Replaces the ticket keys of a group. `keys` lists the newest first.
    ///
    /// New tickets use the newest key of the lowest group that has one. Tickets of all installed keys are accepted.
    pub fn set_ticket_keys(&self, group: u8, keys: &[TicketKey]) {
        self.ticket_keys.rcu(|all| all.with_group(group, keys));
    }
}

fn is_equivalent(a: &Generation, b: &Generation) -> bool {
    a.keys().eq(b.keys()) && iter::zip(a.values(), b.values()).all(|(a, b)| a.is_equivalent(b))
}
