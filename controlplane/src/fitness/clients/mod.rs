//! Compares the nodes' paths to the connected clients.
//!
//! Each node sweeps over its own copy of the connections, and probes a few clients per round. A heartbeat has
//! room for even fewer, so the node lists one client for each route that it has found, and for each blocked network.
//! Its peers then probe those too. If two paths differ, both nodes keep listing that client, and the one with the worse
//! path fails the test once this *dispute* has lasted. The nodes thus need no common schedule, and a client that
//! all of them block hides no other.

mod path;
mod sample;
mod sweep;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use arrayvec::ArrayVec;
use contract::MAX_PEERS;

pub use path::{ClientPath, PathKind, gateway_bits, hash_address, network_of};
pub use sample::{Client, Sample};
use sample::{Entry, LISTED};
use sweep::Sweep;

/// Leaves room in the sample for the search to continue.
const MAX_DISPUTES: usize = LISTED / 2;
/// In how many rounds a path must have been worse. A change reaches each host at a different time.
const SETTLE_ROUNDS: u32 = 4;
/// For how many rounds a dispute lasts while no peer lists its client.
const UNANSWERED_ROUNDS: u32 = 3;
/// For how many rounds a dispute outlasts its client's connections, which may be short.
const LINGER_ROUNDS: u64 = 10;
const MAX_BACKLOG: usize = 1024;

/// The result of probing a client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Probed {
    pub path: ClientPath,
    /// The prefix length of the route that has matched.
    pub prefix: u8,
}

/// What the comparison needs to know about the cluster.
#[derive(Debug, Clone, Default)]
pub struct Listings {
    /// Whether this node is the primary.
    pub serves: bool,
    pub peers: ArrayVec<Listing, MAX_PEERS>,
}

#[derive(Debug, Clone, Copy)]
pub struct Listing {
    pub serves: bool,
    pub sample: Sample,
}

/// The clients to probe in one round.
#[derive(Debug, Default)]
pub struct Agenda {
    /// The clients that this node or a peer lists.
    pub compared: Vec<Client>,
    pub swept: Vec<Client>,
}

#[derive(Debug, Default)]
pub struct Survey {
    sweep: Sweep,
    round: u64,
    /// The clients that wait to be listed.
    backlog: VecDeque<Candidate>,
    disputes: Vec<Dispute>,
    /// The disputed clients that have left, with the round until which a peer may still list them.
    departed: BTreeMap<Client, u64>,
}

/// A client that represents all others with the same destination and result.
#[derive(Debug)]
struct Candidate {
    client: Client,
    destination: IpAddr,
    probed: Probed,
}

#[derive(Debug)]
struct Dispute {
    client: Client,
    began_round: u64,
    /// When the sweep last found the client.
    seen_round: u64,
    seen_pass: u64,
    worse_rounds: u32,
    unanswered_rounds: u32,
    /// A backup has the worse path, so a takeover is at risk.
    is_urgent: bool,
}

impl Survey {
    /// Returns whether the caller should [add](Self::add_clients) more clients before the next round.
    #[must_use]
    pub fn needs_clients(&self) -> bool {
        self.sweep.needs_clients()
    }

    /// Adds the clients from the next part of the connection tables, which may be the last.
    pub fn add_clients(&mut self, clients: Vec<Client>, is_last: bool) {
        for dispute in self.disputes.iter_mut().filter(|dispute| clients.contains(&dispute.client))
        {
            (dispute.seen_round, dispute.seen_pass) = (self.round, self.sweep.passes);
        }
        self.sweep.add(clients, is_last);
    }

    pub fn begin_round(&mut self, listings: &Listings) -> Agenda {
        let mut compared = Vec::from_iter(self.disputes.iter().map(|dispute| dispute.client));
        let waiting = self.backlog.iter().take(LISTED).map(|candidate| candidate.client);
        for client in listings.clients().chain(waiting) {
            if !compared.contains(&client) {
                compared.push(client);
            }
        }

        let has_room = self.backlog.len() < MAX_BACKLOG;
        let swept = if has_room { self.sweep.next_round() } else { Vec::new() };
        Agenda { compared, swept }
    }

    /// Evaluates the probes of the agenda's clients, and returns the sample for the next heartbeats.
    pub fn end_round(
        &mut self,
        listings: &Listings,
        agenda: &Agenda,
        results: &BTreeMap<Client, Probed>,
    ) -> Sample {
        let probed = |client: &Client| results.get(client).copied().unwrap_or_default();
        self.round += 1;
        self.forget_departed();
        self.update_disputes(listings, |client| probed(client).path);
        for client in &agenda.swept {
            self.nominate(*client, probed(client));
        }

        let disputed = |dispute: &Dispute| (dispute.client, dispute.worse_rounds >= SETTLE_ROUNDS);
        let room = self.backlog.len().min(LISTED - self.disputes.len());
        let others = self.backlog.drain(..room).map(|candidate| (candidate.client, false));
        let listed = self.disputes.iter().map(disputed).chain(others);
        let mut entries = listed.map(|(client, is_failed)| Entry {
            client,
            path: probed(&client).path,
            is_failed,
        });
        Sample(std::array::from_fn(|_| entries.next()))
    }

    fn nominate(&mut self, client: Client, probed: Probed) {
        let destination = match probed.path.kind {
            PathKind::Unknown => return,
            PathKind::Blocked => client.network().address,
            _ => network_of(client.address, probed.prefix.into()),
        };
        let is_alike =
            |other: &Candidate| other.destination == destination && other.probed == probed;
        if !self.backlog.iter().any(is_alike) {
            self.backlog.push_back(Candidate { client, destination, probed });
        }
    }

    /// Ends the disputes about clients that a whole pass has not found.
    fn forget_departed(&mut self) {
        self.departed.retain(|_, until| self.round < *until);
        let has_left = |dispute: &mut Dispute| {
            self.sweep.passes > dispute.seen_pass + 1
                && self.round > dispute.seen_round + LINGER_ROUNDS
        };
        for dispute in self.disputes.extract_if(.., has_left) {
            self.departed.insert(dispute.client, self.round + 2 * u64::from(UNANSWERED_ROUNDS));
        }
    }

    fn update_disputes(&mut self, listings: &Listings, own: impl Fn(&Client) -> ClientPath) {
        for client in listings.clients().filter(|client| !self.departed.contains_key(client)) {
            if self.disputes.iter().all(|dispute| dispute.client != client) {
                self.disputes.push(Dispute {
                    client,
                    began_round: self.round,
                    seen_round: self.round,
                    seen_pass: self.sweep.passes,
                    worse_rounds: 0,
                    unanswered_rounds: 0,
                    is_urgent: false,
                });
            }
        }
        self.disputes.retain_mut(|dispute| dispute.update(own(&dispute.client), listings));

        // Both nodes must come to keep the same disputes.
        self.disputes.sort_by_key(|dispute| {
            let Dispute { is_urgent, unanswered_rounds, began_round, client, .. } = *dispute;
            (Reverse(is_urgent), unanswered_rounds, began_round, client)
        });
        self.disputes.truncate(MAX_DISPUTES);
    }
}

impl Dispute {
    /// Compares this node's path with those that the peers list. Returns whether the dispute continues.
    fn update(&mut self, own: ClientPath, listings: &Listings) -> bool {
        let client = self.client;
        let peers = || listings.paths_to(client);
        if peers().next().is_none() {
            self.unanswered_rounds += 1;
            return self.unanswered_rounds <= UNANSWERED_ROUNDS;
        }

        let is_worse = peers().any(|(path, serves)| own.is_worse_than(path, serves));
        let worse_peers = || peers().filter(|(path, _)| path.is_worse_than(own, listings.serves));
        self.unanswered_rounds = 0;
        self.worse_rounds = if is_worse { self.worse_rounds + 1 } else { 0 };
        self.is_urgent = is_worse && !listings.serves || worse_peers().any(|(_, serves)| !serves);
        is_worse || worse_peers().next().is_some()
    }
}

impl Listings {
    fn clients(&self) -> impl Iterator<Item = Client> {
        self.peers.iter().flat_map(|peer| peer.sample.entries()).map(|entry| entry.client)
    }

    /// Returns the path of each peer that lists the client, and whether that peer is the primary.
    fn paths_to(&self, client: Client) -> impl Iterator<Item = (ClientPath, bool)> {
        self.peers.iter().filter_map(move |peer| {
            let entry = peer.sample.entries().find(|entry| entry.client == client)?;
            Some((entry.path, peer.serves))
        })
    }
}
