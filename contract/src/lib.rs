//! What control plane, replication and workers share: identifiers, directive and report, and the
//! nodes' keys. Depends on none of them.

pub mod aead;
pub mod directive;
pub mod ids;
pub mod keys;

pub use directive::{
    Directive, GateMode, LanResponses, Majority, Mismatch, PeerLog, Report, Role, Transfer, Votes,
};
pub use ids::{
    Address, BatchNumber, Epoch, Incarnation, Link, MAX_GROUPS, MAX_LINKS, MAX_PEERS, Path,
    PeerIndex, majority_of,
};
pub use keys::{KeyId, KeyRing, KeyRingError};
