//! Disconnects clients with the queries that the admin API uses, and checks that no later primary has them.
//!
//! Only the listed connections are excused, so the other checks notice if the command ends any further one.

use std::collections::BTreeSet;
use std::net::IpAddr;

use contract::Epoch;
use crossbeam::channel::{Receiver, TryRecvError};
use engine::shard::{OpenClient, Shard};
use worker::Query;
use worker::query::{CLIENTS_PER_DISCONNECT, DisconnectBatch, DisconnectOutcome, Summary};

use super::{CheckResult, World};
use crate::host::work::Job;
use crate::node::Process;

#[derive(Default)]
pub(super) struct Disconnects {
    /// The clients' endpoints of all connections that a command has listed.
    listed: BTreeSet<(IpAddr, u16)>,
    pending: Vec<(Command, Stage)>,
    /// The commands that have succeeded, each with the last node that was checked for it.
    confirmed: Vec<Command>,
}

struct Command {
    node: usize,
    group: usize,
    epoch: Epoch,
    batch: DisconnectBatch,
}

enum Stage {
    Sent(Receiver<DisconnectOutcome>),
    /// Has the log position that the backups must reach, once that is known.
    Logged(Receiver<Summary>, Option<u64>),
    Confirmed,
}

impl Command {
    fn send(&self, process: &Process) -> Stage {
        let query = |reply| Query::Disconnect(Box::new(self.batch.clone()), reply);
        Stage::Sent(process.query_owner(self.group, self.batch.shard, query))
    }

    /// Returns the next stage, or `None` if the command has failed.
    fn advance(&self, stage: Stage, process: &Process) -> Option<Stage> {
        let poll = |position| {
            Stage::Logged(
                process.query_owner(self.group, self.batch.shard, Query::Summary),
                position,
            )
        };
        match &stage {
            Stage::Sent(reply) => match reply.try_recv() {
                Err(TryRecvError::Empty) => Some(stage),
                Ok(DisconnectOutcome::Blocked) => Some(self.send(process)),
                Ok(DisconnectOutcome::Logged) => Some(poll(None)),
                _ => None,
            },
            Stage::Logged(reply, position) => match reply.try_recv() {
                Err(TryRecvError::Empty) => Some(stage),
                Ok(summary) if summary.serving => {
                    let position = position.unwrap_or(summary.logged);
                    Some(if summary.committed >= position {
                        Stage::Confirmed
                    } else {
                        poll(Some(position))
                    })
                }
                _ => None,
            },
            Stage::Confirmed => Some(stage),
        }
    }
}

impl World {
    /// Starts to end the connections of a client host, on every node that considers itself a primary.
    pub(super) fn disconnect(&mut self, host: usize) {
        let (address, _) = self.hosts[host].local_endpoint(0);
        let mut commands = Vec::new();
        for (node, process) in self.processes() {
            for group in self.plan.groups().filter(|group| process.serves(*group)) {
                for shard in process.shards_of(group) {
                    for clients in self.clients_of(shard, address).chunks(CLIENTS_PER_DISCONNECT) {
                        let batch = DisconnectBatch {
                            shard: shard.index(),
                            clients: clients.iter().copied().collect(),
                        };
                        let command =
                            Command { node, group, epoch: process.view(group).epoch, batch };
                        let stage = command.send(process);
                        commands.push((command, stage));
                    }
                }
            }
        }

        let clients = commands.iter().flat_map(|(command, _)| &command.batch.clients);
        self.disconnects.listed.extend(clients.map(|client| (address, client.flow.remote.port)));
        self.disconnects.pending.extend(commands);
    }

    fn clients_of(&self, shard: &Shard, address: IpAddr) -> Vec<OpenClient> {
        let terminated = shard.connections().states().map(|(flow, _)| (flow, "terminated"));
        let forwarded = shard.forwarded().list(0).map(|info| (info.client, "forwarded"));

        let mut clients = Vec::new();
        for (flow, kind) in terminated.chain(forwarded) {
            if flow.remote.addr.to_ip() == address
                && let Some(client) = shard.open_client(&flow)
            {
                self.coverage.count("disconnects", kind);
                clients.push(client);
            }
        }
        clients
    }

    pub(super) fn is_disconnected(&self, job: &Job) -> bool {
        let host = &self.hosts[job.host];
        let number = || host.jobs().into_iter().position(|other| std::ptr::eq(other, job));
        !self.disconnects.listed.is_empty()
            && number().is_some_and(|number| {
                self.disconnects.listed.contains(&host.local_endpoint(number))
            })
    }

    pub(super) fn poll_disconnects(&mut self) -> CheckResult {
        for (command, stage) in std::mem::take(&mut self.disconnects.pending) {
            let process = self.nodes[command.node].process.as_ref();
            match process.and_then(|process| command.advance(stage, process)) {
                Some(Stage::Confirmed) => {
                    self.coverage.count("disconnects", "confirmed");
                    self.disconnects.confirmed.push(command);
                }
                Some(stage) => self.disconnects.pending.push((command, stage)),
                None => self.coverage.count("disconnects", "interrupted"),
            }
        }

        for index in 0..self.disconnects.confirmed.len() {
            let node = self.check_ended(&self.disconnects.confirmed[index])?;
            if std::mem::replace(&mut self.disconnects.confirmed[index].node, node) != node {
                self.coverage.count("disconnects", "held across a failover");
            }
        }
        Ok(())
    }

    /// Checks the primary that has confirmed a command, or its successor. Returns that node.
    fn check_ended(&self, command: &Command) -> Result<usize, String> {
        let Command { group, epoch, ref batch, .. } = *command;
        let is_current =
            |process: &Process| process.is_active(group) && process.view(group).epoch >= epoch;
        let primary = self.processes().find(|(_, process)| is_current(process));
        let Some((node, process)) = primary.filter(|_| !self.is_lost(group)) else {
            return Ok(command.node);
        };

        for shard in process.shards_of(group).filter(|shard| shard.index() == batch.shard) {
            if let Some(client) = batch
                .clients
                .iter()
                .find(|client| shard.open_client(&client.flow) == Some(**client))
            {
                return Err(format!("node {node} serves the disconnected client {client:?}"));
            }
        }
        Ok(node)
    }
}
