//! The connection limits of services and sources across a group.

use super::member::Member;
use crate::addr::Addr;
use crate::connections::{Refusal, Usage, source_id};
use crate::digest::Digest;
use crate::group::{Group, View};
use crate::settings::Settings;

/// The decision to admit a client. Any other decision is a [`Refusal`].
const ADMITTED: u16 = u16::MAX;

impl Member {
    fn release_service(&mut self, service: u16) {
        if let Some(Some(share)) = self.services.get_mut(usize::from(service)) {
            share.set(&self.ledger.counts, share.count.saturating_sub(1));
        }
    }
}

impl Group {
    /// Counts a new client against the limits of the group, or returns the limit that it would exceed.
    #[inline]
    pub(crate) fn claim_client(
        &mut self,
        config: &Settings,
        digest: &mut Digest,
        service: u16,
        client: Addr,
    ) -> Option<Refusal> {
        let of_service = config.services[usize::from(service)].limits.max_connections;
        let of_source = config.sources.max_connections;
        if !self.is_enabled || of_service.or(of_source).is_none() {
            return None;
        }
        let decision = self.decide(digest, |member| {
            let share = member.services[usize::from(service)].as_mut().zip(of_service);
            if share.is_some_and(|(share, max)| !share.claim(&member.ledger.counts, max)) {
                return Refusal::Connections as u16;
            }
            let sources = &member.ledger.sources;
            if of_source.is_some_and(|max| !sources.try_add(source_id(config, client), 1, max)) {
                member.release_service(service);
                return Refusal::SourceConnections as u16;
            }
            ADMITTED
        });
        decision.map_or(Some(Refusal::Full), |decision| {
            Refusal::ALL.get(usize::from(decision)).copied()
        })
    }

    /// Reverses [`claim_client`](Self::claim_client). `service` must be the current version.
    #[inline]
    pub(crate) fn release_client(&mut self, config: &Settings, service: u16, client: Addr) {
        let Some(member) = &mut self.member else { return };
        member.release_service(service);
        if config.sources.max_connections.is_some() {
            member.ledger.sources.subtract(source_id(config, client), 1);
        }
    }

    /// Predicts the result of [`claim_client`](Self::claim_client). A step must not call this.
    #[inline]
    pub(crate) fn refusal(&self, shard: &View<'_>, service: u16, client: Addr) -> Option<Refusal> {
        let (ledger, config) = (self.ledger()?, shard.config);
        if self.service_usage(shard, service).is_some_and(|(used, max)| used >= max) {
            return Some(Refusal::Connections);
        }
        let max = config.sources.max_connections?;
        (ledger.sources.get(source_id(config, client)) >= max).then_some(Refusal::SourceConnections)
    }

    /// Returns the connections of a service and its limit, if it has one. A step must not call this.
    #[inline]
    pub(crate) fn service_usage(&self, shard: &View<'_>, service: u16) -> Option<(u32, u32)> {
        let index = usize::from(shard.files.current_version(service));
        let max = shard.config.services.get(index)?.limits.max_connections?;
        let used = match &self.member {
            Some(member) => member.ledger.counts.get(member.services.get(index)?.as_ref()?.key),
            None => shard.usage.services()[index].connections,
        };
        Some((used, max))
    }

    pub(super) fn publish_services(&mut self, shard: &View<'_>) {
        let Some(member) = &mut self.member else { return };
        let mut totals: Vec<u32> = shard.usage.services().iter().map(|it| it.connections).collect();
        for (retired, successor) in shard.files.successors() {
            totals[usize::from(successor)] += totals[retired];
        }
        for (share, total) in member.services.iter_mut().zip(totals) {
            share.iter_mut().for_each(|share| _ = share.set(&member.ledger.counts, total));
        }
    }

    /// Adds the connections of all sources to the ledger, or removes them.
    pub(crate) fn publish_sources(&self, usage: &Usage, adds: bool) {
        let Some(ledger) = self.ledger() else { return };
        for (source, connections) in usage.sources() {
            if adds {
                ledger.sources.try_add(source, connections, u32::MAX);
            } else {
                ledger.sources.subtract(source, connections);
            }
        }
    }
}
