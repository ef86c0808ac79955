//! The limits and access rules that a new client must pass.

use super::{Connections, Refusal, Slots, Usage};
use crate::addr::{Addr, Flow};
use crate::connection_log::Rejection;
use crate::retired::Files;
use crate::settings::{ServiceKind, Settings};
use crate::tcp::Shared;

/// A client was denied, or would exceed a limit.
pub(crate) struct Rejected;

impl Connections<'_> {
    /// Decides whether to accept a new client whose connection terminates in this shard.
    #[inline]
    pub fn check_limits(&mut self, service: u16, flow: &Flow) -> Result<(), Rejected> {
        let Connections { config, files, shared, slots, usage, .. } = self;
        let refusal = refusal(config, files, shared, slots, usage, service, flow.remote.addr);
        self.admit_client(service, flow, refusal)
    }

    /// Decides whether to accept a new client, given the shard's own `refusal`. The guard is not sufficient, since
    /// a SYN cookie or a connection in TIME-WAIT may be older than the access rules.
    #[inline(always)]
    pub fn admit_client(
        &mut self,
        service: u16,
        flow: &Flow,
        refusal: Option<Refusal>,
    ) -> Result<(), Rejected> {
        let client = flow.remote.addr;
        if !self.config.accepts(service.into(), client) {
            self.log.refuse(flow, service, Rejection::Denied);
            return Err(Rejected);
        }
        let Some(refusal) = refusal.or_else(|| {
            let source = self.config.source_at_syn(service, client);
            self.group.claim_client(self.config, &mut self.shared.digest, service, source)
        }) else {
            return Ok(());
        };
        self.usage.count_refusal(service, refusal);
        self.log.refuse(flow, service, Rejection::Limit(refusal));
        Err(Rejected)
    }
}

/// Returns the limit that a new connection would exceed, if any.
pub(crate) fn refusal(
    config: &Settings,
    files: &Files,
    shared: &Shared,
    slots: &Slots,
    usage: &Usage,
    service: u16,
    client: Addr,
) -> Option<Refusal> {
    let index = usize::from(service);
    if let Some(refusal) = usage.service_refusal(config, files, service) {
        return Some(refusal);
    }
    let limits = &config.services[index].limits;
    let used = shared.buffers.blocks.used_by(index);
    // The last eighth of the service's blocks is reserved for existing connections.
    if limits.max_blocks.is_some_and(|limit| used >= limit - limit / 8) {
        return Some(Refusal::Memory);
    }
    if let Some(refusal) = usage.source_refusal(config, config.source_at_syn(service, client)) {
        return Some(refusal);
    }

    // Every relay client, including each one in a TCP or TLS handshake, needs a further slot for each backend leg.
    let legs = match config.services[index].kind {
        ServiceKind::Relay { pool } => {
            1 + usize::from(config.pools[usize::from(pool)].standby().is_some())
        }
        _ => 0,
    };
    let half_open = usage.services()[index].terminated_half_open() as usize;
    let needed = 1 + legs * (1 + half_open + shared.tls.queues.total_of(service));

    let free =
        config.max_connections as usize - slots.table().len() + usage.time_waits().len as usize;
    let exceeds_share = usage.exceeds_table_share(files, service, 1 + legs, free);
    (free < needed || exceeds_share).then_some(Refusal::Full)
}
