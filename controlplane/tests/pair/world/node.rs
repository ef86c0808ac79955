//! Models the dataplane of a simulated node: its log, confirmations and state transfers.

use contract::{
    BatchNumber, Directive, Epoch, GateMode, Incarnation, Link, Mismatch, Path, Report, Role,
    Transfer,
};

use super::{Node, Payload};

/// Duration of a simulated state transfer.
const TRANSFER_US: u64 = 20_000;
const LINK: Path = Path::Link(Link::First);

impl Node {
    pub fn is_holder(&self) -> bool {
        matches!(self.directive.role, Role::Primary(_) | Role::Backup)
    }

    pub(super) fn receive(
        &mut self,
        now_us: u64,
        path: Path,
        payload: Payload,
        out: &mut Vec<(Path, Payload)>,
    ) {
        match payload {
            Payload::Control(bytes) => {
                let _refused = self.member.receive(now_us, 0, path, &bytes);
            }
            Payload::Log { epoch, from, to, state, complete } => {
                let follows = matches!(self.directive.role, Role::Backup | Role::Joining);
                if follows && self.is_session(epoch, from, to) {
                    let has_no_state = self.directive.role == Role::Joining && !self.restored;
                    if has_no_state || state.count > self.state.count {
                        self.state = state;
                    }
                    self.restored |= complete;
                    let (from, to) = (self.incarnation, Some(from));
                    let count = self.state.count;
                    out.push((LINK, Payload::Confirm { epoch, from, to, count }));
                }
            }
            Payload::Confirm { epoch, from, to, count } => {
                if self.is_session(epoch, from, to) && count > self.confirmed {
                    self.confirmed = count;
                    self.unconfirmed_since_us = (count < self.state.count).then_some(now_us);
                }
            }
        }
    }

    fn is_session(&self, epoch: Epoch, from: Incarnation, to: Option<Incarnation>) -> bool {
        let log = self.directive.logs[0];
        log.is_some_and(|log| (log.epoch, log.incarnation) == (epoch, from))
            && to == Some(self.incarnation)
    }

    pub(super) fn report(&self, now_us: u64) -> Report {
        let serves = matches!(self.directive.role, Role::Primary(_));
        Report {
            networks: Default::default(),
            gateways: Default::default(),
            stalled_for_us: now_us - self.last_poll_us,
            checks: contract::Outcomes::default(),
            awaits_checks: false,
            holds_shards: false,
            remembers: false,
            has_writers: false,
            forwards: false,
            transferred_bytes: 0,
            unconfirmed_since_us: [self.unconfirmed_since_us, None, None],
            session_open: self.directive.logs[0].is_some(),
            digest_mismatch: self.diverged.then_some(Mismatch {
                shard: 0,
                position: BatchNumber(1),
                primary: 1,
                ours: 2,
            }),
            log_rejected: false,
            log_applied: true,
            transfer: self.transfer(),
            quiesced: self.directive.quiesce != 0
                && self.confirmed == self.state.count
                && self.released == self.state.count,
            serving_since_us: serves.then_some(now_us),
            first_packet_us: serves.then_some(now_us),
            last_kick_us: serves.then_some(now_us),
            lan: None,
            served_elsewhere_us: None,
            conflict_us: None,
            removal_ready: 0,
            exchanged: [None; 3],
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
    pub(super) fn work(&mut self, now_us: u64, before: Directive, out: &mut Vec<(Path, Payload)>) {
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
                    let log = Payload::Log { epoch, from, to: peer, state, complete };
                    out.push((LINK, log));
                }
            }
            GateMode::Confirmed => {
                if self.confirmed < self.state.count {
                    self.unconfirmed_since_us.get_or_insert(now_us);
                }
                self.released = self.released.max(self.confirmed);
                let (from, state) = (self.incarnation, self.state);
                out.push((
                    LINK,
                    Payload::Log { epoch, from, to: peer, state, complete: carries_state },
                ));
            }
        }
    }
}
