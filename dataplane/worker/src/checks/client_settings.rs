//! The settings of the shard that is the TCP client of the health checks.

use engine::settings::{ServiceKind, ServiceSettings, SettingsBuilder, TcpConfig};

use super::dialog::MAX_RESPONSE_LEN;

/// Returns the shard configuration, sized for one active and one closing connection per backend.
pub(super) fn sized_for(backends: u32, seed: u64) -> SettingsBuilder {
    let mut service = ServiceSettings::new("check", 0, ServiceKind::External);
    service.send_buffer_bytes = 16 << 10;
    service.recv_buffer_bytes = 2 * MAX_RESPONSE_LEN as u32;
    service.initial_recv_buffer_bytes = 2 * MAX_RESPONSE_LEN as u32;
    let half = seed.to_le_bytes();
    SettingsBuilder::default().with(|it| {
        it.max_connections = 2 * backends + 16;
        it.pool_blocks = 4 * backends + 64;
        it.tx_segments = 4 * backends + 64;
        it.isn_key = std::array::from_fn(|i| half[i % 8]);
        // Use a short initial RTO so that a lost SYN is retransmitted before the check times out.
        it.tcp = TcpConfig { initial_rto_us: 100_000, msl_us: 1000, ..TcpConfig::default() };
        it.services = vec![service];
    })
}
