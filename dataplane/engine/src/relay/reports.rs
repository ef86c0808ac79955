//! What relays contribute to the connection log and to the statistics of their backends.

use super::opening::age_ms;
use super::{RelayContext, Relays};
use crate::addr::Flow;
use crate::connection_log::{ConnectionRecord, Ending, PathQuality, Setup, Stage};
use crate::connections::{Slots, connections};
use crate::service::relay::{EndReason, Phase, Relay, Side};
use crate::settings::Settings;
use crate::snapshot::{SnapshotError, Writer};
use crate::tcp::tcb::TcbFlags;

/// The round-trip time of a leg is sampled only if it has carried data this recently.
const FRESH_RTT_US: u64 = 1_000_000;

/// A client's entry outlives its backend leg.
#[derive(Clone, Copy, Debug, Default)]
struct Details {
    setup: Setup,
    backend_flow: Option<Flow>,
    /// The last sample of the backend leg. That leg's own entry has it too. Snapshots omit it.
    path: PathQuality,
}

/// The details of each leg, by slot.
#[derive(Debug, Default)]
pub(super) struct DetailsTable(Vec<Details>);

impl DetailsTable {
    pub fn reserve(&mut self, config: &Settings) {
        if !config.pools.is_empty() {
            self.0.reserve_exact(config.max_connections as usize - self.0.len());
        }
    }

    #[inline]
    pub fn setup(&mut self, client: u32) -> &mut Setup {
        &mut self.entry(client).setup
    }

    #[inline]
    pub fn remove(&mut self, id: u32) {
        if let Some(details) = self.0.get_mut(id as usize) {
            *details = Details::default();
        }
    }

    #[inline]
    fn entry(&mut self, id: u32) -> &mut Details {
        if self.0.len() <= id as usize {
            self.0.resize(id as usize + 1, Details::default());
        }
        &mut self.0[id as usize]
    }
}

impl Relays {
    pub fn details_bytes(&self) -> usize {
        self.details.0.capacity() * size_of::<Details>()
    }

    pub fn save_setups(&self, out: &mut Writer<'_>) {
        Setup::save_all((0..).zip(self.details.0.iter().map(|details| details.setup)), out);
    }

    pub fn restore_setups(&mut self, slots: &Slots, section: &[u8]) -> Result<(), SnapshotError> {
        Setup::restore_all(section, |id, setup| {
            slots.relay(id).map(|_| *self.details.setup(id) = setup)
        })
    }
}

impl RelayContext<'_> {
    /// Records that a backend refused a connection or did not respond.
    pub fn record_failure(&mut self, pool: usize, backend: u16) {
        self.pools[pool].refused(backend, self.now);
        if let Some(stats) = &self.log.stats {
            stats.record_failure(pool, backend);
        }
    }

    /// Records that a backend has completed a client's handshake.
    #[inline]
    pub fn record_success(&mut self, pool: usize, backend: u16) {
        self.pools[pool].taken(backend);
        if let Some(stats) = self.log.backend(pool, backend) {
            stats.record_accepted();
        }
    }

    /// Records that `leg` is a client's next attempt.
    pub(super) fn note_attempt(&mut self, client: u32, leg: u32) {
        let Some((tcb, relay)) = self.slots.leg(client) else { return };
        let is_retry = relay.backend.is_some() || relay.attempt.has_tried();
        let details = self.details.entry(client);
        details.setup.begin_attempt(age_ms(tcb, self.now), is_retry);
        details.backend_flow = self.slots.tcb(leg).map(|leg| leg.flow);
        details.path = PathQuality::default();
    }

    /// Remembers the flow of a backend leg for its client, unless the leg is a standby.
    pub(super) fn note_flow(&mut self, leg: u32) {
        if let Some(client) = self.client_served_by(leg) {
            self.details.entry(client).backend_flow = self.slots.tcb(leg).map(|leg| leg.flow);
        }
    }

    fn client_served_by(&self, leg: u32) -> Option<u32> {
        let relay = self.slots.relay(leg).filter(|relay| relay.is_attached(Side::Backend))?;
        let client = relay.other()?;
        (self.slots.relay(client)?.backend == Some(relay.own_backend)).then_some(client)
    }

    /// Records the connect time of a leg that its backend has just accepted. Returns its client,
    /// unless the leg is a standby.
    pub(super) fn note_connected(&mut self, leg: u32) -> Option<u32> {
        let time_us = self.now.since_us(self.slots.tcb(leg)?.opened_at);
        let (pool, backend) = self.slots.backend_of(leg, leg)?;
        if let Some(stats) = self.log.backend(pool, backend) {
            stats.record_connect_time(time_us);
        }

        let client = self.client_served_by(leg)?;
        self.details.setup(client).set_connect_time(time_us);
        Some(client)
    }

    /// Samples the path of a backend leg, and does nothing for any other connection. A *baseline*
    /// skips the retransmissions so far, because the previous primary has counted them.
    pub fn sample_path(&mut self, leg: u32, is_baseline: bool) {
        let Some((pool, backend)) = self.slots.backend_of(leg, leg) else { return };
        let Some(tcb) = self.slots.tcb(leg).filter(|tcb| tcb.has(TcbFlags::ACCEPTED)) else {
            return;
        };

        let path = PathQuality::of(tcb);
        let before = std::mem::replace(&mut self.details.entry(leg).path, path);
        if let Some(stats) = self.log.backend(pool, backend).filter(|_| !is_baseline) {
            let new = path.retransmissions.saturating_sub(before.retransmissions);
            stats.record_retransmissions(new);
            if path.rtt_us > 0 && self.now.since_us(tcb.progress_at) < FRESH_RTT_US {
                stats.record_rtt(path.rtt_us);
                if tcb.bytes_in > 0 {
                    stats.record_response();
                }
            }
        }

        if let Some(client) = self.client_served_by(leg) {
            self.details.entry(client).path = path;
        }
    }

    /// Logs a client whose first backend has accepted it, if its service requests that.
    pub(super) fn log_start(&mut self, id: u32) {
        let Some((tcb, &mut relay)) = self.slots.leg(id) else { return };
        let is_requested = self.config.services[usize::from(tcb.service)].clients.log_starts;
        if is_requested
            && self.replays.waited_ms(id).is_none()
            && let Some(record) = connections!(self).describe(id, Stage::Opened)
        {
            self.complete_and_log(id, &relay, ConnectionRecord { is_requested, ..record });
        }
    }

    pub(super) fn log_end(&mut self, id: u32) {
        let Some(&relay) = self.slots.relay(id) else { return connections!(self).log_end(id) };
        let Some(ending) = connections!(self).ending(id) else { return };
        let Some(tcb) = self.slots.tcb(id) else { return };

        // A client that has given up in the queue is reset, although it was the one to close.
        let has_left = relay.end_reason == EndReason::ClientClosed && relay.backend.is_none();
        let reason = if has_left { relay.end_reason } else { relay.end_reason.or(ending.reason) };
        let was_waiting = has_left || relay.phase == Phase::Queued;
        let ending = Ending { reason, was_waiting, ..ending };

        if let Some((pool, backend)) = relay.pool().zip(relay.backend)
            && let Some(stats) = self.log.backend(pool, backend)
            && !self.details.setup(id).is_connecting
        {
            let is_idle = tcb.has(TcbFlags::IDLE) && reason == EndReason::Limit;
            stats.record_end(ending, is_idle);
        }
        if let Some(record) = connections!(self).describe_end(id, ending) {
            self.complete_and_log(id, &relay, record);
        }
    }

    #[inline(never)]
    fn complete_and_log(&mut self, id: u32, relay: &Relay, mut record: ConnectionRecord) {
        let Details { mut setup, backend_flow, path } = *self.details.entry(id);
        if let Some(tcb) = self.slots.tcb(id).filter(|_| relay.phase == Phase::Queued) {
            setup.leave_queue(age_ms(tcb, self.now));
        }

        record.behind = self.clients.behind(id, &record.flow);
        record.backend = relay.pool().map(|pool| pool as u16).zip(relay.backend);
        record.backend_flow = backend_flow;
        record.backend_path = Some(path).filter(|path| path.rtt_us > 0);
        record.waited_ms = self.replays.waited_ms(id).unwrap_or(relay.waited_ms);
        record.coverage = self.replays.coverage(id);
        record.replay_cause = self.replays.cause(id);
        record.protection = self.replays.standbys.protection(id);
        setup.describe(&mut record);
        self.log.push(record);
    }
}
