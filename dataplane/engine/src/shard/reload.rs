//! A reload: a shard goes on with other services, pools and limits, and other files. It is a step like
//! any other, so all replicas make it at the same place of the log.
//!
//! What a connection notices of its service stays as it was: where that has changed, the service lives
//! on as a [former](crate::former) one for the connections that have it. Only `http` goes from answer to
//! answer: what is asked for next comes from the files of today.

use std::sync::Arc;

use super::usage::ServiceUse;
use super::{Shard, Slot, context};
use crate::config::{CommitRule, Config, ConfigError, ServiceKind};
use crate::content::Content;
use crate::egress::Egress;
use crate::former::Plan;
use crate::service::ServiceState;
use crate::tcp::State;
use crate::tcp::stream::{Event, Stream, call};
use crate::tcp::tcb::TcbFlags;
use crate::time::Instant;

/// Why shards cannot go on with another configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReloadError {
    /// It is not valid.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    /// Something else than services, pools and limits.
    #[error("only services, pools and limits can change while connections are open")]
    Fixed,
    /// Nodes keep other records where packets wait for a majority.
    #[error(
        "the first service with commit = \"quorum\" cannot come, nor the last one go, while connections \
         are open"
    )]
    Majority,
}

impl Config {
    /// Whether shards can go on with `new` instead.
    ///
    /// # Errors
    /// What is in the way.
    pub fn may_become(&self, new: &Config) -> Result<(), ReloadError> {
        new.validate()?;
        let loose = |config: &Config| Config {
            services: Vec::new(),
            pools: Vec::new(),
            sources: crate::config::SourceLimits::default(),
            ..config.clone()
        };
        if loose(self) != loose(new) {
            return Err(ReloadError::Fixed);
        }
        let by_majority = |config: &Config| {
            config.services.iter().any(|service| service.commit == CommitRule::Majority)
        };
        if by_majority(self) != by_majority(new) { Err(ReloadError::Majority) } else { Ok(()) }
    }
}

impl Shard {
    /// Goes on with another configuration and other files from `now` on. The same rules hold as for a
    /// [`step`](Self::step).
    ///
    /// # Errors
    /// The configuration cannot follow this one ([`Config::may_become`]); nothing has changed.
    pub fn reload<E: Egress>(
        &mut self,
        now: Instant,
        config: &Config,
        content: &Arc<Content>,
        egress: &mut E,
    ) -> Result<(), ReloadError> {
        self.config.may_become(config)?;
        self.now = self.now.max(now);
        let mut counts = vec![0; self.config.services.len()];
        self.slots.live().for_each(|(_, tcb)| counts[usize::from(tcb.service)] += 1);
        let Plan { config: new, files, numbers } =
            self.files.plan(&self.config, &counts, config, content);
        let old = std::mem::replace(&mut self.config, Arc::new(new));
        self.files = files;
        self.renumber(&old, &numbers);
        self.find_servers(&old);
        for id in 0..self.slots.all().len() as u32 {
            self.renew(id);
        }
        let mut budget = self.config.max_packets_per_step;
        self.send_all(egress, &mut budget);
        Ok(())
    }

    /// Gives all connections the new numbers of their services, and counts them again.
    fn renumber(&mut self, old: &Config, numbers: &[Option<u16>]) {
        let config = &*self.config;
        for Slot { tcb, .. } in self.slots.iter_mut() {
            tcb.service = numbers[usize::from(tcb.service)].unwrap_or(0);
        }
        self.forwarding.reload(old, config);
        self.usage.reload(old, config, self.forwarding.capacity(), &mut self.slots);
        self.forwarding.count_in(&mut self.usage, config);
        let blocks = &mut self.shared.buffers.blocks;
        blocks.renumber_accounts(config.services.len(), |service| numbers[service]);
        blocks.adjust_accounts(config.block_limits());
    }

    /// Has an `http` connection go on by the service of today, once no answer of the former one is under
    /// way. It then answers what was asked for meanwhile.
    #[cold]
    pub(super) fn renew(&mut self, id: u32) {
        let Some(Slot { tcb, service }) = self.slots.get_mut(id) else { return };
        let Some(former) = self.files.former(tcb.service) else { return };
        let ready = service.is_between_answers()
            && matches!(tcb.state, State::Established | State::CloseWait)
            && !tcb.has(TcbFlags::CLOSING)
            && !tcb.send.has_content(&self.shared.buffers);
        let asked = !tcb.recv.is_empty() || tcb.has(TcbFlags::FIN_RECEIVED);
        let services = &self.config.services;
        let commit = services[usize::from(tcb.service)].commit;
        let serves_files = |service: &u16| {
            let service = &services[usize::from(*service)];
            matches!(service.kind, ServiceKind::Http { .. }) && service.commit == commit
        };
        match former.successor.filter(serves_files) {
            _ if !ready => return,
            Some(successor) => {
                let buffers = &mut self.shared.buffers;
                let blocks = tcb.blocks(buffers);
                let (from, to) = (tcb.service.into(), successor.into());
                buffers.blocks.rebill_anyway(blocks, from, to);
                self.rename_service(id, successor);
            }
            None if !asked => return,
            None => {
                let context = context!(self);
                if let ServiceState::Http(http) = service {
                    http.end(&mut Stream::new(tcb, context));
                }
            }
        }
        let mut context = context!(self);
        if let Some(Slot { tcb, service }) = self.slots.get_mut(id)
            && asked
        {
            context.charge_to(tcb);
            call(Event::Data, tcb, service, &mut context, &[]);
        }
    }

    /// The former services of which this node lacks the files: it joined since.
    pub fn services_without_files(&self) -> impl Iterator<Item = u16> {
        let kind = |number| &self.config.services[usize::from(number)].kind;
        self.files.missing().filter(move |&number| matches!(kind(number), ServiceKind::Http { .. }))
    }

    /// Resets the connections of a former service, since the node that serves lacks its files. Those that
    /// wait for a request go on. The same rules hold as for a [`step`](Self::step).
    pub fn forsake<E: Egress>(&mut self, now: Instant, service: u16, egress: &mut E) {
        self.now = self.now.max(now);
        for id in 0..self.slots.all().len() as u32 {
            self.renew(id);
            let own = self.slots.tcb(id).is_some_and(|tcb| tcb.service == service);
            if own && self.files.is_former(service) {
                self.abort(id);
            }
        }
        let mut budget = self.config.max_packets_per_step;
        self.send_all(egress, &mut budget);
    }

    /// What each service of today takes, its former selves included, with its buffer blocks.
    pub fn services_of_today(&self) -> impl Iterator<Item = (ServiceUse, u32)> {
        self.files.configured().map(|service| {
            let mut all = self.usage.services()[usize::from(service)].clone();
            let mut blocks = self.blocks_of(service.into());
            for number in self.files.predecessors(service) {
                let usage = &self.usage.services()[number];
                all.connections += usage.connections;
                all.half_open += usage.half_open;
                blocks += self.blocks_of(number);
            }
            (all, blocks)
        })
    }

    /// Whether a reload has left services that only their old connections know.
    #[must_use]
    pub fn has_former_services(&self) -> bool {
        self.files.former(self.files.configured().end).is_some()
    }

    /// Whether a reload has left connections on ports where no service listens.
    #[must_use]
    pub fn keeps_ports(&self) -> bool {
        let mut used = vec![false; 1 << 16];
        self.slots.live().for_each(|(_, tcb)| used[usize::from(tcb.flow.local.port)] = true);
        let mut used = (0..=u16::MAX).zip(used).filter(|(_, is_used)| *is_used);
        self.has_former_services() || used.any(|(port, _)| !self.config.may_be_ours(port))
    }
}
