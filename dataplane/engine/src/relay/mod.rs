//! Relays. A relay consists of two connections, called legs: the client's connection, and a backend connection that is
//! opened after the client's handshake. Relays depend only on replicated state, so all replicas produce the same output.
//!
//! A relay's [`Mode`] selects the code that moves its data. With `replay`, the client may be moved to another backend.
//! With a standby, it has two backend legs. Either can become `plain` at any time, and then continues in the same step.
//!
//! [`Relays`] owns the waiting clients, journals and mirrors. Steps change them only through a [`RelayContext`].

mod backends;
mod binding;
mod check;
mod clients;
mod linger;
mod opening;
mod plain;
mod ports;
mod reload;
mod replay;
mod reports;
mod save;
mod selection;
mod sources;
mod transparent;

pub use backends::{BackendChange, BackendUpdate};
pub(crate) use clients::ProxyStatus;
pub(crate) use ports::port_stride;
pub(crate) use replay::marks_in;
pub use replay::{BackendMark, Coverage, Protection, ReplayCause, Staleness, StandbyCounts};
pub(crate) use selection::Applicant;

use crate::addr::{Endpoint, Flow};
use crate::connections::{ConnectionLog, Connections, List, Scheduler, Slots, Usage, connections};
use crate::forwarded::ForwardTable;
use crate::group::Group;
use crate::pool::Pool;
use crate::retired::Files;
use crate::service::relay::{Mode, Side};
use crate::settings::Settings;
use crate::sticky::Holder;
use crate::tcp::tcb::TcbFlags;
use crate::tcp::{Shared, State, context};
use crate::time::Instant;
use clients::RelayClients;
use linger::lingers;
use replay::{Replays, standby};
use reports::DetailsTable;

#[derive(Debug)]
pub(crate) struct Relays {
    clients: RelayClients,
    replays: Replays,
    details: DetailsTable,
}

/// The state of the relays, and what they borrow from their shard.
pub(crate) struct RelayContext<'a> {
    clients: &'a mut RelayClients,
    replays: &'a mut Replays,
    details: &'a mut DetailsTable,
    pools: &'a mut Vec<Pool>,

    // These determine which source ports are available.
    forwarded: &'a ForwardTable,
    index: u16,

    // These are the fields of `Connections`.
    now: Instant,
    config: &'a Settings,
    files: &'a mut Files,
    shared: &'a mut Shared,
    slots: &'a mut Slots,
    scheduler: &'a mut Scheduler,
    usage: &'a mut Usage,
    group: &'a mut Group,
    log: &'a mut ConnectionLog,
}

impl Relays {
    pub fn new(config: &Settings) -> Relays {
        let (replays, details) = Default::default();
        Relays { clients: RelayClients::new(config), replays, details }
    }

    /// Reserves the memory that the configured pools need.
    pub fn reserve(&mut self, config: &Settings) {
        self.replays.reserve(config);
        self.details.reserve(config);
    }

    #[inline(always)]
    pub fn context<'a>(
        &'a mut self,
        connections: Connections<'a>,
        pools: &'a mut Vec<Pool>,
        forwarded: &'a ForwardTable,
        index: u16,
    ) -> RelayContext<'a> {
        let Connections { now, config, files, shared, slots, scheduler, usage, group, log } =
            connections;
        let Relays { clients, replays, details } = self;
        RelayContext {
            clients,
            replays,
            details,
            pools,
            forwarded,
            index,
            now,
            config,
            files,
            shared,
            slots,
            scheduler,
            usage,
            group,
            log,
        }
    }

    /// Returns the journals and mirrors.
    #[inline]
    pub fn tables(&self) -> &Replays {
        &self.replays
    }

    #[inline]
    pub fn queues(&self) -> &[List] {
        self.clients.queues()
    }

    pub fn has_queue(&self, pool: usize) -> bool {
        self.clients.first(pool).is_some()
    }

    pub fn unanswered(&self) -> Option<(Flow, Instant)> {
        self.clients.unanswered
    }

    pub fn client_behind(&self, proxy: u32, own: &Flow) -> Option<Endpoint> {
        self.clients.behind(proxy, own)
    }

    /// Returns whether a closed connection must keep its slot, because its data is waiting for a backend.
    #[inline]
    pub fn lingers(&self, slots: &Slots, id: u32) -> bool {
        lingers(slots, &self.replays, id)
    }

    /// Returns true only if [`RelayContext::advance`] would do nothing, as for a leg that only has data to send. This
    /// saves building a context in half of all turns.
    #[inline(always)]
    pub fn is_idle(&self, slots: &Slots, id: u32) -> bool {
        !self.replays.was_used() && plain::is_idle(slots, id)
    }
}

impl RelayContext<'_> {
    /// Processes a leg before it sends: finds a backend, moves data, or reacts to the end of either leg.
    #[inline(never)]
    pub fn advance(&mut self, id: u32) {
        let Some((tcb, relay)) = self.slots.leg(id) else { return };
        if !relay.is_accepted && relay.is_attached(Side::Backend) && tcb.has(TcbFlags::ACCEPTED) {
            self.record_accepted(id);
        } else if tcb.state == State::Closed
            && lingers(self.slots, self.replays, id)
            && self.linger(id)
        {
            return;
        }
        if !self.replays.was_used() || self.dispatch(id, Cause::Turn) == Mode::Plain {
            self.advance_plain(id);
        }
    }

    /// Detaches a leg that has ended, or is being removed, from its partner.
    fn detach(&mut self, id: u32) {
        if self.replays.was_used() {
            self.dispatch(id, Cause::End);
        }
        self.detach_plain(id);
    }

    /// Ends the backend legs of a client that has just been aborted, without counting that as their failure.
    pub fn reset_backends(&mut self, client: u32) {
        let mut context = context!(self);
        let Some((tcb, relay)) = self.slots.leg(client) else { return };
        if !tcb.has(TcbFlags::HANDSHAKING) {
            context.charge_to(tcb);
            tcb.recv.clear(&mut context.shared.buffers.blocks);
        }

        // The legs of a mirror are reset once both backends have the same data, or one would become stale.
        let backend = relay.other().filter(|_| relay.mode != Mode::Standby);
        self.detach(client);
        if let Some(backend) = backend {
            self.abort_leg(backend);
        }
    }

    /// Runs the code of the relay's mode, and returns the mode that handles the leg from now on.
    #[inline(always)]
    fn dispatch(&mut self, id: u32, cause: Cause) -> Mode {
        let mut owner = self.slots.owner_of(id);
        match self.mode(owner) {
            Mode::Plain => {}
            Mode::Replay => {
                if cause == Cause::End {
                    replay::detach_replay(self, owner, id);
                } else if replay::advance_replay(self, owner, id) {
                    return Mode::Replay;
                }
                // The client may have dropped this leg.
                owner = self.slots.owner_of(id);
            }
            Mode::Standby => standby::advance_standby(self, owner, id),
        }
        standby::guard_staleness(self, owner, id);
        if self.replays.standbys.mirrors(owner, id) { Mode::Standby } else { Mode::Plain }
    }

    /// Logs the end of a connection that has entered TIME-WAIT, and releases its share of a pool.
    pub fn enter_time_wait(&mut self, id: u32) {
        self.log_end(id);
        self.release_proxied(id);
        self.group.end_hold(self.shared, Holder::Relayed(id), true, self.now);
        standby::forget_protection(self, id);
        self.finish_draining(id);
    }

    /// Removes a connection, together with its relay state if it has any. It must not be in the run queue.
    pub fn remove(&mut self, id: u32) {
        self.log_end(id);
        if self.slots.relay(id).is_some() {
            self.note_unanswered(id);
            self.detach(id);
            self.finish_draining(id);
            standby::forget_protection(self, id);
            self.leave_queue(id);
            self.release_proxied(id);
            self.group.end_hold(self.shared, Holder::Relayed(id), true, self.now);
            self.clients.remove(id);
            self.details.remove(id);
        }
        connections!(self).free(id);
        self.replays.remove(id, &mut self.shared.buffers.blocks);
    }

    /// Removes a connection that may be in the run queue, so that its slot or flow can be reused.
    pub fn evict(&mut self, id: u32) {
        if self.slots.has(id, TcbFlags::QUEUED) {
            self.scheduler.dequeue(id);
        }
        self.remove(id);
    }

    fn mode(&self, owner: u32) -> Mode {
        self.slots.relay(owner).map_or(Mode::Plain, |relay| relay.mode)
    }

    #[inline]
    fn enqueue(&mut self, id: u32) {
        if let Some(tcb) = self.slots.tcb_mut(id) {
            self.scheduler.push(id, tcb);
        }
    }

    fn abort(&mut self, id: u32) {
        connections!(self).abort(id);
    }
}

/// Why a leg is being processed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Turn,
    End,
}
