//! Executes the [`Decision`] that follows a failed try of a forwarded client.

use super::queued::QueuedClient;
use super::{ForwardChange, ForwardContext, Forwarded};
use crate::connection_log::milliseconds;
use crate::group::Priority;
use crate::hash::halves_of;
use crate::pool::{
    Attempt, Choice, Decision, RetryRules, Selection, Situation, Trigger, is_removed,
};
use crate::relay::{Applicant, port_stride};
use crate::sticky::Holder;

impl ForwardContext<'_> {
    /// Continues a connection's search for a backend. On failure, the caller must remove the
    /// connection, and the error is the change that describes the reason.
    pub(super) fn retry(&mut self, id: u32, change: ForwardChange) -> Result<(), ForwardChange> {
        let old = *self.table.get(id).filter(|entry| !entry.closed).ok_or(change)?;
        let rules = old.retry_rules(self.base.config, self.base.files).ok_or(change)?;

        if change == ForwardChange::PortInUse {
            self.retry_from_other_port(id, &old).ok_or(change)
        } else if old.direct {
            self.retry_direct(id, &old, change, rules).ok_or(change)
        } else {
            self.retry_or_wait(id, old, change, rules)
        }
    }

    fn retry_from_other_port(&mut self, id: u32, old: &Forwarded) -> Option<()> {
        // Ports are allocated sequentially, so the following ones are probably in the same state.
        let ports = halves_of(self.index, self.base.config.shards).count;
        let pool = self.pools.get_mut(usize::from(old.pool))?;
        pool.usage(old.index)?;
        pool.next_port(old.index, ports, port_stride(ports));

        self.reconnect(id, old, ForwardChange::PortInUse, old.index, old.attempt)
    }

    fn retry_or_wait(
        &mut self,
        id: u32,
        mut old: Forwarded,
        change: ForwardChange,
        rules: RetryRules,
    ) -> Result<(), ForwardChange> {
        // The failure may start a cooldown, which the decision must see.
        let pool = usize::from(old.pool);
        if !std::mem::replace(&mut old.is_paused, true) {
            self.relays().record_failure(pool, old.index);
        }
        self.table.update(id, old);

        // The connection still counts at its last backend, which therefore has room for it.
        let backends = &self.pools[pool];
        let may_stay = match backends.writer {
            // The full backend may be another one, to which the client has been moved.
            _ if self.base.config.pools[pool].is_sticky() => false,
            Some(_) => backends.usable_writer(&self.base.config.pools[pool]) == Some(old.index),
            None => backends.is_available(old.index),
        };
        let last_backend = Some(old.index).filter(|&index| !is_removed(index));
        let applicant = Applicant { last_backend, ..applicant_of(id, &old) };
        let situation = self.situation(id, change, rules);
        let mut attempt = old.attempt;
        let decision = attempt.decide(situation, |selection| {
            match (self.relays().select_for(&applicant, selection), selection) {
                (Choice::Full, Selection::NewRound) if may_stay => Choice::Backend(old.index),
                (choice, _) => choice,
            }
        });

        match decision {
            Decision::Connect { backend, attempt, .. } => {
                let reconnected = self.reconnect(id, &old, change, backend, attempt);
                reconnected.ok_or(ForwardChange::PortInUse)?;
            }
            // A snapshot is invalid if one of its connections has tried no backend.
            Decision::Pause { .. } => {
                self.table.update(id, Forwarded { attempt: attempt.begun(), ..old });
            }
            Decision::Queue => {
                self.table.queued.insert(QueuedClient::of(&old, attempt));
                self.remove(id, ForwardChange::Ended);
            }
            Decision::Fail => return Err(change),
        }
        Ok(())
    }

    /// Retries a direct client, which the shard cannot pause or queue. If all backends are full, it
    /// stays on its current one, where it is still counted.
    fn retry_direct(
        &mut self,
        id: u32,
        old: &Forwarded,
        change: ForwardChange,
        rules: RetryRules,
    ) -> Option<()> {
        if change == ForwardChange::Refused && !old.has_next_backend(self.pools, rules) {
            return None;
        }

        let situation = self.situation(id, change, rules);
        let mut attempt = old.attempt;
        let decision = attempt.decide(situation, |selection| {
            match self.relays().select_for(&applicant_of(id, old), selection) {
                Choice::Full => Choice::Backend(old.index),
                choice => choice,
            }
        });

        let Decision::Connect { backend, attempt, .. } = decision else { return None };
        self.reconnect(id, old, change, backend, attempt)
    }

    fn situation(&self, id: u32, change: ForwardChange, rules: RetryRules) -> Situation {
        let trigger = match change {
            ForwardChange::NextRound => Trigger::PauseEnded,
            _ => Trigger::NeedsBackend,
        };
        let elapsed_us = self.base.now.as_micros().saturating_sub(self.table.account(id).opened_us);
        Situation { trigger, rules, elapsed_us, is_failing_over: false }
    }

    /// Moves a connection to a new flow. Returns `None` if no source port is free.
    fn reconnect(
        &mut self,
        id: u32,
        old: &Forwarded,
        change: ForwardChange,
        backend: u16,
        attempt: Attempt,
    ) -> Option<()> {
        let pool = usize::from(old.pool);
        let (index, flow) = self.flow_to_backend(&old.client, pool, backend)?;
        let connection = Forwarded { backend: flow, index, attempt, is_paused: false, ..*old };
        self.leave_backend(old, change);
        self.table.replace(id, connection);
        let account = self.table.account_mut(id);
        let age_us = self.base.now.as_micros().saturating_sub(account.opened_us);
        account.setup.begin_attempt(milliseconds(age_us), true);

        self.pools[pool].counts.opened += 1;
        self.pools[pool].counts.retried += 1;
        self.record_backend(id, &connection);
        Some(())
    }
}

fn applicant_of(id: u32, connection: &Forwarded) -> Applicant {
    Applicant {
        connection: Holder::Forwarded(id),
        pool: connection.pool.into(),
        addr: connection.client.remote.addr,
        last_backend: Some(connection.index),
        priority: Priority::Immediate,
        is_stateful: false,
    }
}
