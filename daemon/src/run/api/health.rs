//! The results of a node's health checks, for the admin API.

use admin::{BackendHealth, BackendStatus};
use worker::{checks::Finding, query::Summary};

/// Fills in the health of each backend in the pool with index `pool`.
pub fn add(backends: &mut [BackendStatus], pool: usize, summaries: &[Summary]) {
    let findings = summaries.iter().flat_map(|summary| &summary.findings);
    for finding in findings.filter(|finding| usize::from(finding.pool) == pool) {
        if let Some(backend) = backends.get_mut(usize::from(finding.backend)) {
            backend.health = Some(health(finding));
        }
    }
}

fn health(finding: &Finding) -> BackendHealth {
    let (state, fault) = match finding.is_up {
        None => ("unknown", None),
        Some(true) => ("up", None),
        Some(false) => ("down", finding.fault),
    };
    BackendHealth {
        state: state.into(),
        reason: fault.map(|fault| fault.to_string()),
        for_us: finding.is_up.map(|_| finding.for_us),
        duration_us: finding.duration_us,
    }
}
