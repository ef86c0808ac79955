//! Tests whether the host has a BGP session.
//!
//! The kernel's sockets show that for any routing daemon. They also expose one that has stalled, because the router
//! closes the session when BFD or the hold timer expires.

use std::process::Command;

use contract::Outcomes;

/// Returns one item, which passes if any session is established. It has no result if the sockets cannot be listed.
///
/// A single item for all routers and IP versions keeps two partly connected nodes from both withdrawing their routes.
pub(super) fn session() -> Outcomes {
    let arguments = ["-Htn", "state", "established", "( sport = :179 or dport = :179 )"];
    let mut outcomes = Outcomes::default();
    if let Ok(listing) = Command::new("ss").args(arguments).output()
        && listing.status.success()
    {
        outcomes.add(0, !listing.stdout.is_empty());
    }
    outcomes
}
