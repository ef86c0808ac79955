//! The state of a backend that is configured by host name. It belongs to the address, and ends with it.

use super::{Backend, BackendCounts, Pool};
use crate::settings::{BackendConfig, PoolSettings};
use crate::snapshot::{Reader, SnapshotError, Writer};

impl Pool {
    /// Returns a backend as it would be configured with its current address, if it has one.
    pub fn resolved_config(&self, config: &PoolSettings, backend: u16) -> Option<BackendConfig> {
        let endpoint = self.endpoint(config, backend.into())?;
        let configured = config.backends[usize::from(backend)].clone();
        Some(BackendConfig { endpoint, host: String::new(), place: 0, ..configured })
    }

    /// Discards what is known about a backend's address. The caller must count its connections again. A backend that is
    /// down stays so until the next address has passed its check.
    pub fn forget_address(&mut self, config: &PoolSettings, index: u16) {
        let backend = &mut self.backends[usize::from(index)];
        let Backend { backup, max_connections, next_port, .. } = *backend;
        let mut new = Backend { backup, max_connections, next_port, ..Backend::default() };

        // To an operator, the only backend of a name stands for that name.
        let weight = if config.shares_host(index) {
            config.backends[usize::from(index)].weight
        } else {
            new.is_disabled = backend.is_disabled;
            backend.counts.weight
        };
        new.counts =
            BackendCounts { weight, down: backend.counts.down, ..BackendCounts::default() };
        *backend = new;
    }
}

pub(crate) fn save_ports(pools: &[Pool], out: &mut Writer<'_>) {
    for (index, pool) in (0..).zip(pools) {
        for (backend, counts) in (0..).zip(pool.backends()).filter(|(_, counts)| counts.port != 0) {
            out.u16(index);
            out.u16(backend);
            out.u16(counts.port);
        }
    }
}

pub(crate) fn restore_ports(
    pools: &mut [Pool],
    input: &mut Reader<'_>,
) -> Result<(), SnapshotError> {
    let what = "port of a backend";
    while input.remaining() > 0 {
        let (pool, index, port) = (input.u16(what)?, input.u16(what)?, input.u16(what)?);
        let backend = pools.get_mut(usize::from(pool)).and_then(|pool| pool.backend(index));
        backend.ok_or_else(|| input.invalid(what, index.into()))?.port = port;
    }
    Ok(())
}
