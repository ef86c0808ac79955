//! Models the workers of a node: their log, confirmations and state transfers.

use contract::{
    BatchNumber, Directive, Epoch, GateMode, Incarnation, Mismatch, Report, Role, Transfer,
};

use super::history::State;

/// Duration of a simulated state transfer.
const TRANSFER_US: u64 = 20_000;

/// A message on the replication link.
#[derive(Debug, Clone)]
pub enum Replication {
    Log { epoch: Epoch, from: Incarnation, to: Option<Incarnation>, state: State, complete: bool },
    Confirm { epoch: Epoch, from: Incarnation, to: Option<Incarnation>, count: u64 },
}

/// The workers of one process. Their state is modeled as a count of logged inputs.
pub struct Workers {
    pub incarnation: Incarnation,
    pub directive: Directive,
    pub state: State,
    /// Number of inputs that the peer has confirmed in this session.
    confirmed: u64,
    /// Number of inputs whose packets have been released.
    pub released: u64,
    unconfirmed_since_us: Option<u64>,
    pub diverged: bool,
    /// Number of inputs in the last snapshot of a state transfer, once the primary has sent it.
    snapshot_inputs: Option<u64>,
    /// When the last snapshot is sent.
    snapshot_at_us: u64,
    /// Number of inputs that had been released when the gate closed for the joining node.
    closed_at: Option<u64>,
    /// Whether this joining node has received all snapshots.
    pub restored: bool,
}

impl Workers {
    pub fn new(incarnation: Incarnation, directive: Directive, state: State) -> Workers {
        Workers {
            incarnation,
            directive,
            state,
            confirmed: 0,
            released: 0,
            unconfirmed_since_us: None,
            diverged: false,
            snapshot_inputs: None,
            snapshot_at_us: 0,
            closed_at: None,
            restored: false,
        }
    }

    pub fn is_holder(&self) -> bool {
        matches!(self.directive.role, Role::Primary(_) | Role::Backup)
    }

    /// Processes a message of the peer's workers, and returns the reply.
    pub fn receive(&mut self, now_us: u64, message: Replication) -> Option<Replication> {
        match message {
            Replication::Log { epoch, from, to, state, complete } => {
                let follows = matches!(self.directive.role, Role::Backup | Role::Joining);
                if !follows || !self.is_session(epoch, from, to) {
                    return None;
                }

                let has_no_state = self.directive.role == Role::Joining && !self.restored;
                if has_no_state || state.count > self.state.count {
                    self.state = state;
                }
                self.restored |= complete;

                let (from, to) = (self.incarnation, Some(from));
                Some(Replication::Confirm { epoch, from, to, count: self.state.count })
            }
            Replication::Confirm { epoch, from, to, count } => {
                if self.is_session(epoch, from, to) && count > self.confirmed {
                    self.confirmed = count;
                    self.unconfirmed_since_us = (count < self.state.count).then_some(now_us);
                }
                None
            }
        }
    }

    fn is_session(&self, epoch: Epoch, from: Incarnation, to: Option<Incarnation>) -> bool {
        let log = self.directive.logs[0];
        log.is_some_and(|log| (log.epoch, log.incarnation) == (epoch, from))
            && to == Some(self.incarnation)
    }

    pub fn report(&self, now_us: u64, stalled_for_us: u64) -> Report {
        let serves = matches!(self.directive.role, Role::Primary(_));
        Report {
            stalled_for_us,
            unconfirmed_since_us: [self.unconfirmed_since_us, None, None],
            session_open: self.directive.logs[0].is_some(),
            digest_mismatch: self.diverged.then_some(Mismatch {
                shard: 0,
                position: BatchNumber(1),
                primary: 1,
                ours: 2,
            }),
            log_applied: true,
            transfer: self.transfer(),
            quiesced: self.directive.quiesce != 0
                && self.confirmed == self.state.count
                && self.released == self.state.count,
            serving_since_us: serves.then_some(now_us),
            first_packet_us: serves.then_some(now_us),
            last_kick_us: serves.then_some(now_us),
            ..Report::default()
        }
    }

    fn transfer(&self) -> Transfer {
        let has = |inputs: Option<u64>| inputs.is_some_and(|inputs| inputs <= self.confirmed);
        match self.directive.role {
            Role::Primary(GateMode::Confirmed) if has(self.closed_at) => Transfer::Settled,
            Role::Primary(_) if has(self.snapshot_inputs) => Transfer::Complete,
            Role::Joining if self.restored => Transfer::Complete,
            _ => Transfer::Incomplete,
        }
    }

    /// Simulates a worker following the directive: logs an input, sends the log and releases packets.
    pub fn work(&mut self, now_us: u64, before: Directive, out: &mut Vec<Replication>) {
        let Directive { role, silent, quiesce, logs: [log, ..], .. } = self.directive;
        let carries_state = log.is_some_and(|log| log.carries_state);
        let (epoch, peer) =
            log.map_or_else(Default::default, |log| (log.epoch, Some(log.incarnation)));
        if before.logs[0].map(|log| (log.epoch, log.incarnation))
            != log.map(|log| (log.epoch, log.incarnation))
        {
            // The nodes of a new pair start with equal states, whereas a joining node starts empty.
            self.confirmed = if carries_state { 0 } else { self.state.count };
            self.unconfirmed_since_us = None;
            self.snapshot_inputs = None;
            self.snapshot_at_us = now_us + TRANSFER_US;
            self.closed_at = None;
            if role == Role::Joining {
                (self.state.count, self.restored) = (0, false);
            }
        }
        if carries_state && before.role != role {
            let closed = role == Role::Primary(GateMode::Confirmed);
            self.closed_at = closed.then_some(self.state.count);
        }
        let Role::Primary(gate) = role else { return };
        if silent {
            return;
        }
        self.state.count += u64::from(quiesce == 0);
        match gate {
            GateMode::Open => {
                self.released = self.state.count;
                if carries_state {
                    let (from, state) = (self.incarnation, self.state);
                    let complete = now_us >= self.snapshot_at_us;
                    if complete {
                        self.snapshot_inputs.get_or_insert(state.count);
                    }
                    let log = Replication::Log { epoch, from, to: peer, state, complete };
                    out.push(log);
                }
            }
            GateMode::Confirmed => {
                if self.confirmed < self.state.count {
                    self.unconfirmed_since_us.get_or_insert(now_us);
                }
                self.released = self.released.max(self.confirmed);
                let (from, state) = (self.incarnation, self.state);
                out.push(Replication::Log {
                    epoch,
                    from,
                    to: peer,
                    state,
                    complete: carries_state,
                });
            }
        }
    }
}
