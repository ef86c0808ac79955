//! Types shared by the control plane, replication and the workers: identifiers, the directive and report, the
//! record of decisions, the cluster keys, and the schedules of ARP and NDP messages. This crate depends on none of those
//! components.

pub mod aead;
mod announcer;
mod arp_budget;
pub mod credential;
pub mod decisions;
pub mod directive;
pub mod hop_tags;
pub mod ids;
pub mod keys;
mod neighbor_probe;
pub mod secret;

pub use announcer::Announcer;
pub use arp_budget::ArpBudget;
pub use credential::Credential;
pub use directive::{
    Directive, GateMode, LOG_VERSION, LanResponses, Majority, Mismatch, Outcomes, PeerLog,
    ProbeCounts, Report, Role, Routed, Transfer, Votes,
};
pub use ids::{
    Address, BatchNumber, Epoch, Incarnation, Link, MAX_GROUPS, MAX_LINKS, MAX_PEERS, Path,
    PeerIndex, majority_of,
};
pub use keys::{KeyId, KeyRing, KeyRingError};
pub use neighbor_probe::NeighborProbe;
pub use secret::{LinkSecret, LinkSecrets};
