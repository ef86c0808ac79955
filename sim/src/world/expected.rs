//! What a run of many worlds must reach. A run that misses one of these has tested less than it claims.

use super::promises::{BACKUP_TRANSITIONS, LONE_PRIMARY_TRANSITIONS, PRIMARY_TRANSITIONS};
use crate::check::states::SERVICE_TRANSITIONS;
use crate::coverage::Coverage;
use crate::node::trigger::Point;
use crate::plan::FEATURES;

/// Evidence that the features took effect, by the kinds and names of the coverage table.
const EFFECTS: &[(&str, &[&str])] = &[
    (
        "decisions",
        &[
            "took over: all paths silent",
            "took over: the primary's run ended",
            "backup removed: all paths silent",
            "backup removed: link silent",
            "handed over",
            "goes home",
            "fencing",
            "reloaded",
        ],
    ),
    ("faults", &["divergence noticed", "fenced while alive", "client gone for ever"]),
    ("servers", &["found down"]),
    ("service", &["forwarded segment", "segment passed on to the node of its group"]),
    ("replay", &["replayed", "diverged", "ranges"]),
];

/// Adds everything that is expected to the table, which then shows what was never reached.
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
