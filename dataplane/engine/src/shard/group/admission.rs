//! The connection limits of services and sources across a group.

use super::member::Member;
use crate::addr::Addr;
use crate::shard::usage::source_id;
use crate::shard::{Refusal, Shard};
use crate::tcp::tcb::TcbFlags;

/// The decision to admit a client. Any other decision is a [`Refusal`].
const ADMITTED: u16 = u16::MAX;

impl Member {
    fn release_service(&mut self, service: u16) {
        if let Some(Some(share)) = self.services.get_mut(usize::from(service)) {
            share.set(&self.ledger.counts, share.count.saturating_sub(1));
        }
    }
}

impl Shard {
    /// Counts a new client against the limits of the group, or returns the limit that it would exceed.
    #[inline]
    pub(in crate::shard) fn claim_client(&mut self, service: u16, client: Addr) -> Option<Refusal> {
        let of_service = self.config.services[usize::from(service)].limits.max_connections;
        let of_source = self.config.sources.max_connections;
        if !self.group.is_enabled || of_service.or(of_source).is_none() {
            return None;
        }
        let decision = self.decide(|shard, member| {
            let share = member.services[usize::from(service)].as_mut().zip(of_service);
            if share.is_some_and(|(share, max)| !share.claim(&member.ledger.counts, max)) {
                return Refusal::Connections as u16;
            }
            let sources = &member.ledger.sources;
            if of_source
                .is_some_and(|max| !sources.try_add(source_id(&shard.config, client), 1, max))
            {
                member.release_service(service);
                return Refusal::SourceConnections as u16;
            }
            ADMITTED
        });
        decision.map_or(Some(Refusal::Full), |decision| {
            Refusal::ALL.get(usize::from(decision)).copied()
        })
    }

    /// Reverses [`claim_client`](Self::claim_client).
    #[inline]
    pub(in crate::shard) fn release_client(&mut self, service: u16, client: Addr) {
        let Some(member) = &mut self.group.member else { return };
        member.release_service(self.files.current_version(service));
        if self.config.sources.max_connections.is_some() {
            member.ledger.sources.subtract(source_id(&self.config, client), 1);
        }
    }

    /// Stops counting a connection against the limits of the shard and the group, if it is a counted client.
    #[inline]
    pub(in crate::shard) fn uncount(&mut self, id: u32) {
        if let Some(tcb) = self.slots.tcb_mut(id).filter(|tcb| tcb.has(TcbFlags::COUNTED)) {
            let (service, client) = (tcb.service, tcb.flow.remote.addr);
            self.usage.uncount(&self.config, tcb);
            self.release_client(service, client);
        }
    }

    /// Predicts the result of [`claim_client`](Self::claim_client). A step must not call this.
    #[inline]
    pub(crate) fn group_refusal(&self, service: u16, client: Addr) -> Option<Refusal> {
        let ledger = self.ledger()?;
        if self.service_usage(service).is_some_and(|(used, max)| used >= max) {
            return Some(Refusal::Connections);
        }
        let max = self.config.sources.max_connections?;
        (ledger.sources.get(source_id(&self.config, client)) >= max)
            .then_some(Refusal::SourceConnections)
    }

    /// Returns the connections of a service and its limit, if it has one. A step must not call this.
    #[inline]
    pub(in crate::shard) fn service_usage(&self, service: u16) -> Option<(u32, u32)> {
        let index = usize::from(self.files.current_version(service));
        let max = self.config.services.get(index)?.limits.max_connections?;
        let used = match &self.group.member {
            Some(member) => member.ledger.counts.get(member.services.get(index)?.as_ref()?.key),
            None => self.usage.services()[index].connections,
        };
        Some((used, max))
    }

    pub(super) fn publish_services(&mut self) {
        let Some(mut member) = self.group.member.take() else { return };
        for (share, (usage, _)) in member.services.iter_mut().zip(self.services_of_today()) {
            if let Some(share) = share {
                share.set(&member.ledger.counts, usage.connections);
            }
        }
        self.group.member = Some(member);
    }

    /// Adds the connections of all sources to the ledger, or removes them.
    pub(in crate::shard) fn publish_sources(&self, adds: bool) {
        let Some(ledger) = self.ledger() else { return };
        for (source, connections) in self.usage.sources() {
            if adds {
                ledger.sources.try_add(source, connections, u32::MAX);
            } else {
                ledger.sources.subtract(source, connections);
            }
        }
    }
}
