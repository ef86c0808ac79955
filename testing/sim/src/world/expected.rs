//! The coverage that a large run must reach. A run that misses an entry has not tested everything that it should.

use super::promises::{BACKUP_TRANSITIONS, LONE_PRIMARY_TRANSITIONS, PRIMARY_TRANSITIONS};
use crate::check::states::SERVICE_TRANSITIONS;
use crate::coverage::Coverage;
use crate::node::trigger::Point;
use crate::plan::FEATURES;

/// Coverage entries, by kind and name, which prove that the features took effect.
const EFFECTS: &[(&str, &[&str])] = &[
    (
        "decisions",
        &[
            "took over: all paths silent",
            "took over: the primary's process exited",
            "backup removed: all paths silent",
            "backup removed: link silent",
            "handed over",
            "goes home",
            "fencing",
            "reloaded",
        ],
    ),
    ("faults", &["divergence detected", "fenced while alive", "client permanently lost"]),
    (
        "changes",
        &[
            "a forced rollback took effect",
            "a node followed the primary",
            "a switchover converted the state",
            "a voter lost its disk",
            "a lost majority recovered",
            "a pair gained a witness",
        ],
    ),
    (
        "upgrades",
        &[
            "an upgrade by snapshot",
            "a rollback by snapshot",
            "forwarded connections changed the release",
            "relayed connections changed the release",
            "TLS connections changed the release",
            "with three or more nodes",
            "with groups",
            "in host mode",
            "in routed mode",
            "without a fault",
            "with faults",
        ],
    ),
    ("splits", &["a writer stopped in time", "the right node served", "the last machine reloaded"]),
    (
        "outages",
        &[
            "only backups or the witness failed",
            "a survivor kept a forwarded connection",
            "a survivor kept a late-bound connection",
            "a survivor reset a relayed connection",
            "forwarding without a majority",
        ],
    ),
    (
        "late binding",
        &[
            "bound",
            "segment with SACK blocks",
            "segment with timestamps",
            "segment without options",
            "crash with an unconfirmed binding",
        ],
    ),
    (
        "shard counters",
        &[
            "unbound_acknowledged",
            "unbound_addresses",
            "unbound_mss",
            "unbound_options",
            "unbound_window",
        ],
    ),
    ("disconnects", &["terminated", "forwarded", "confirmed", "held across a failover"]),
    ("status checks", &["failed", "passed, and the cluster survived"]),
    ("backends", &["found down"]),
    (
        "service",
        &["forwarded segment", "segment dispatched to its group", "segment forwarded by a backup"],
    ),
    (
        "session counters",
        &["bundles_sent", "bundles_lost", "tap_hit_bytes", "tap_miss_bytes", "tap_mismatches"],
    ),
    (
        "worker counters",
        &[
            "segments_gathered",
            "passed_in",
            "samples_in",
            "transfer_throttled_loops",
            "backlogged_segments",
        ],
    ),
    ("replay", &["replayed", "diverged", "ranges"]),
    (
        "TLS",
        &["1.2 Full", "1.3 Full", "1.3 FullWithHelloRetryRequest", "1.3 Resumed", "key updates"],
    ),
    (
        "access",
        &[
            "routed after a TLS handshake",
            "routed by a passed-through ClientHello",
            "routed after being silent during a reload",
            "admitted through a proxy",
            "refused through a proxy",
            "refused at the SYN",
        ],
    ),
    (
        "limits",
        &[
            "a full service",
            "a full backend",
            "a choice by least connections",
            "a change of the single writer",
        ],
    ),
    (
        "clients",
        &[
            "a backend saw its client's address",
            "simultaneous sticky connections agreed",
            "a sticky client stayed across a node's fault",
        ],
    ),
    ("store", &["a backend restarted empty", "a read returned the last write"]),
    ("standby", &["active_lost", "standby_lost", "body", "stale"]),
];

/// Registers all expected entries in the table, so that it shows those that were never reached.
pub fn expect(coverage: &mut Coverage) {
    for kind in [BACKUP_TRANSITIONS, PRIMARY_TRANSITIONS, LONE_PRIMARY_TRANSITIONS] {
        SERVICE_TRANSITIONS.iter().for_each(|name| coverage.expect(kind, name));
    }
    for point in Point::ALL {
        coverage.expect("crash at", &point.to_string());
        coverage.expect("freeze at", &point.to_string());
    }
    FEATURES.iter().for_each(|(name, _)| coverage.expect("worlds with", name));
    for (kind, names) in EFFECTS {
        names.iter().for_each(|name| coverage.expect(kind, name));
    }
}
