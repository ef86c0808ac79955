//! Aggregates the TLS counters of the shards.

use admin::TlsStatus;
use config::Cluster;
use engine::tls::TlsCounts;
use worker::query::Summary;

/// Returns the totals without any certificates, or `None` if no service terminates TLS.
pub fn totals(summaries: &[Summary], cluster: &Cluster) -> Option<TlsStatus> {
    let (mut counts, mut in_progress) = (TlsCounts::default(), 0);
    for shard in summaries.iter().flat_map(|summary| &summary.shards) {
        counts.add(&shard.tls);
        in_progress += shard.handshakes_in_progress as u64;
    }
    (!cluster.tls.is_empty()).then(|| TlsStatus {
        handshakes: counts.handshakes,
        resumed: counts.resumed,
        in_progress,
        key_updates: counts.key_updates,
        failures: counts.failures().map(|(reason, count)| (reason.name().into(), count)).collect(),
        ..TlsStatus::default()
    })
}
