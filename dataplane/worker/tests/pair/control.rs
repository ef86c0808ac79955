//! A minimal control plane with heartbeats, a fixed timeout and an epoch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use replication::{
    Directive, Epoch, GateMode, Incarnation, Link, MAX_PEERS, Path, PeerIndex, PeerLog, Report,
    Role, Transfer,
};
use worker::ControlPlane;

use crate::cluster::passive_log;

pub const DETECTION_US: u64 = 50_000;
/// Test commands: switch over to the backup, or switch over by state transfer to a restarted node.
pub const SWITCH_OVER: u8 = 1;
pub const SWITCH_OVER_BY_SNAPSHOT: u8 = 2;
/// Commands from this value up switch to the settings with that number.
pub const RELOAD: u8 = 100;
const HEARTBEAT_US: u64 = 10_000;
/// The peer's index, which is the same on both nodes.
const PEER: PeerIndex = PeerIndex(0);
const DATAGRAM_LEN: usize = 21;
/// Heartbeat flags: the primary is transferring its state; the joining node has restored it; the peer is in sync.
const TRANSFERRING: u8 = 1;
const RESTORED: u8 = 2;
const IN_SYNC: u8 = 4;
/// The sender has promoted the receiver to primary, and follows it.
const MAKES_PRIMARY: u8 = 8;

/// Makes node 0 the primary as soon as the nodes have exchanged heartbeats.
#[derive(Clone, Debug)]
pub struct TestControl {
    node: usize,
    incarnation: Incarnation,
    workers: u16,
    pub epoch: Epoch,
    pub role: Role,
    pub silent: bool,
    /// This node has failed to follow the log.
    failed: bool,
    carries_state: bool,
    restored: bool,
    peer_restored: bool,
    command: Arc<AtomicU8>,
    settings: u64,
    /// The number of the last quiesce command, and whether it is still in effect.
    quiesce: (u32, bool),
    /// A switchover by state transfer is in progress.
    by_snapshot: bool,
    /// This node has promoted its peer to primary.
    yielded: bool,
    peer_serves: bool,
    peer: Option<(Incarnation, u16)>,
    last_seen_us: u64,
    sent_us: Option<u64>,
}

impl TestControl {
    pub fn new(
        node: usize,
        workers: u16,
        incarnation: Incarnation,
        command: Arc<AtomicU8>,
    ) -> TestControl {
        TestControl {
            node,
            incarnation,
            workers,
            epoch: Epoch(0),
            role: Role::Spare,
            silent: false,
            failed: false,
            carries_state: false,
            restored: false,
            peer_restored: false,
            command,
            settings: 0,
            quiesce: (0, false),
            by_snapshot: false,
            yielded: false,
            peer_serves: false,
            peer: None,
            last_seen_us: 0,
            sent_us: None,
        }
    }

    fn heartbeat(&self) -> [u8; DATAGRAM_LEN] {
        let mut datagram = [0; DATAGRAM_LEN];
        datagram[..8].copy_from_slice(&self.epoch.0.to_le_bytes());
        datagram[8] = match self.role {
            Role::Spare => 0,
            Role::Backup => 1,
            Role::Primary(_) => 2,
            Role::Joining => 3,
        };
        datagram[9] = self.failed.into();
        datagram[10..18].copy_from_slice(&self.incarnation.0.to_le_bytes());
        datagram[18..20].copy_from_slice(&self.workers.to_le_bytes());
        let in_sync = self.role == Role::Primary(GateMode::Confirmed) && !self.carries_state;
        let flags = [
            (self.carries_state, TRANSFERRING),
            (self.restored, RESTORED),
            (in_sync, IN_SYNC),
            (self.yielded, MAKES_PRIMARY),
        ];
        datagram[20] = flags.iter().filter(|flag| flag.0).map(|flag| flag.1).sum();
        datagram
    }

    /// Returns whether this node has been restarted and is able to join.
    fn can_rejoin(&self) -> bool {
        self.incarnation.0 >= 200 && !self.failed
    }

    fn peer_timed_out(&self, now_us: u64) -> bool {
        now_us.saturating_sub(self.last_seen_us) > DETECTION_US
    }

    /// Switches over to the peer as soon as the workers have quiesced.
    fn switch_over(&mut self, quiet: bool) {
        let paired = self.role == Role::Primary(GateMode::Confirmed) && !self.carries_state;
        if self.by_snapshot {
            return;
        }
        if !paired {
            self.quiesce.1 = false;
        } else if self.quiesce.1 && quiet {
            self.quiesce.1 = false;
            self.next_epoch(Role::Backup);
            self.yielded = true;
            self.sent_us = None;
        } else if self.take_command(SWITCH_OVER) {
            self.quiesce = (self.quiesce.0 + 1, true);
        }
    }

    fn take_command(&self, command: u8) -> bool {
        self.command.compare_exchange(command, 0, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    /// Completes a switchover by state transfer once the peer has restored the whole state.
    fn yield_state(&mut self, report: &Report) {
        let complete = report.transfer == Transfer::Complete && self.peer_restored;
        if self.by_snapshot && report.quiesced && complete {
            (self.by_snapshot, self.carries_state, self.quiesce.1) = (false, false, false);
            self.next_epoch(Role::Spare);
            self.yielded = true;
            self.sent_us = None;
        }
    }

    fn logs(&self) -> [Option<PeerLog>; MAX_PEERS] {
        let (required, carries_state) = match self.role {
            Role::Primary(mode) => (mode == GateMode::Confirmed, self.carries_state),
            Role::Spare | Role::Joining | Role::Backup => (false, false),
        };
        let exists = !matches!(self.role, Role::Primary(GateMode::Open)) || carries_state;
        let log = |(incarnation, workers)| PeerLog {
            incarnation,
            required,
            carries_state,
            ..passive_log(1 - self.node, workers, self.epoch)
        };
        let mut logs = [None; MAX_PEERS];
        logs[PEER.as_usize()] = self.peer.filter(|_| exists).map(log);
        logs
    }

    fn next_epoch(&mut self, role: Role) {
        self.yielded = false;
        self.epoch = self.epoch.next();
        self.role = role;
    }
}

impl ControlPlane for TestControl {
    fn receive(&mut self, now_us: u64, _path: Path, datagram: &[u8]) {
        let Ok(datagram) = <[u8; DATAGRAM_LEN]>::try_from(datagram) else { return };
        let epoch = Epoch(u64::from_le_bytes(datagram[..8].try_into().unwrap()));
        let (role, failed) = (datagram[8], datagram[9] != 0);
        let incarnation = u64::from_le_bytes(datagram[10..18].try_into().unwrap());
        let workers = u16::from_le_bytes(datagram[18..20].try_into().unwrap());
        let flags = datagram[20];
        self.peer_restored = flags & RESTORED != 0;
        self.peer_serves = role == 2 && epoch == self.epoch;
        self.last_seen_us = now_us;
        self.silent = false;
        self.peer = Some((Incarnation(incarnation), workers));
        let fresh = self.epoch == Epoch(0);
        // A restarted peer can join only while this node is serving without a backup.
        let standalone = self.role == Role::Primary(GateMode::Open) && !self.carries_state;
        let restarted = incarnation >= 200;
        match (self.role, role) {
            (Role::Primary(_), 0) if standalone && restarted && !failed => {
                self.next_epoch(Role::Primary(GateMode::Open));
                self.carries_state = true;
                if self.take_command(SWITCH_OVER_BY_SNAPSHOT) {
                    self.by_snapshot = true;
                    self.quiesce = (self.quiesce.0 + 1, true);
                }
            }
            (Role::Joining, 0) if epoch > self.epoch && flags & MAKES_PRIMARY != 0 => {
                self.epoch = epoch;
                self.role = Role::Primary(GateMode::Open);
                self.sent_us = None;
            }
            (Role::Spare, 2) if self.can_rejoin() && flags & TRANSFERRING != 0 => {
                self.epoch = epoch;
                self.role = Role::Joining;
            }
            (Role::Joining, 2) if epoch == self.epoch && flags & IN_SYNC != 0 => {
                self.role = Role::Backup;
            }
            (Role::Backup, 1) if epoch > self.epoch && flags & MAKES_PRIMARY != 0 => {
                self.next_epoch(Role::Primary(GateMode::Confirmed));
                self.sent_us = None;
            }
            (Role::Spare, 2) if fresh && self.node == 1 && !self.can_rejoin() => {
                self.epoch = epoch;
                self.role = Role::Backup;
            }
            (Role::Spare, 0) if fresh && self.node == 0 && epoch == Epoch(0) => {
                self.next_epoch(Role::Primary(GateMode::Confirmed));
            }
            (_, 2) if epoch > self.epoch => {
                self.epoch = epoch;
                self.role = Role::Spare;
            }
            (Role::Primary(GateMode::Confirmed), 0) if failed => {
                self.next_epoch(Role::Primary(GateMode::Open));
            }
            _ => {}
        }
    }

    fn poll(
        &mut self,
        now_us: u64,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        if report.stalled_for_us > DETECTION_US {
            self.silent = true;
            self.last_seen_us = now_us;
        }
        if self.role == Role::Backup && (report.digest_mismatch.is_some() || report.log_rejected) {
            self.failed = true;
            self.role = Role::Spare;
        }
        if self.role == Role::Joining && report.transfer == Transfer::Failed {
            self.failed = true;
            self.role = Role::Spare;
        }
        self.restored = self.role == Role::Joining && report.transfer == Transfer::Complete;
        match report.transfer {
            Transfer::Complete if self.carries_state && self.peer_restored && !self.by_snapshot => {
                self.role = Role::Primary(GateMode::Confirmed);
            }
            Transfer::Settled if self.carries_state => self.carries_state = false,
            _ => {}
        }
        if self.peer_timed_out(now_us) && !self.silent {
            match self.role {
                Role::Primary(_) if self.carries_state => {
                    self.carries_state = false;
                    self.next_epoch(Role::Primary(GateMode::Open));
                }
                Role::Backup | Role::Primary(GateMode::Confirmed) => {
                    self.next_epoch(Role::Primary(GateMode::Open));
                }
                Role::Primary(GateMode::Open) | Role::Spare | Role::Joining => {}
            }
        }
        self.switch_over(report.quiesced);
        self.yield_state(report);
        if self.sent_us.is_none_or(|at| now_us.saturating_sub(at) >= HEARTBEAT_US) {
            self.sent_us = Some(now_us);
            emit(Path::Link(Link::First), PEER, &self.heartbeat());
            emit(Path::Lan, PEER, &self.heartbeat());
        }
        let command = self.command.load(Ordering::Relaxed);
        if command >= RELOAD {
            self.settings = command.into();
        }
        Directive {
            settings: self.settings,
            epoch: self.epoch,
            role: self.role,
            silent: self.silent,
            logs: self.logs(),
            quiesce: if self.quiesce.1 { self.quiesce.0 } else { 0 },
            forward_to: (self.yielded && self.peer_serves).then_some(PEER),
            ..Directive::SPARE
        }
    }

    fn next_deadline_us(&self) -> Option<u64> {
        self.sent_us.map(|at| at + HEARTBEAT_US)
    }
}
