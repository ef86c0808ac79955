//! Runs the control plane member on the main worker's thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use controlplane::{
    Accepted, AnyRegister, CommandId, Event, Member, MemberStatus, Need, Offer, ReloadView,
    RoleCommand, RoleCommandError,
};
use crossbeam::channel::{Receiver, Sender, bounded};
use engine::{addr::Addr, wire::ethernet::Mac};
use replication::{Directive, KeyRing, LinkSecrets, Path, PeerIndex, Report};
use worker::ControlPlane;

use crate::HostPlane;

/// Capacity of the event queue to the logging thread. When it is full, the member buffers events itself.
const EVENTS: usize = 256;
const QUERIES: usize = 16;

/// An event with its group and the node's time in microseconds.
pub type Stamped = (u8, u64, Event);

/// The digest of all client CAs and revocation lists in use. The poll loop reads it for its heartbeats.
#[derive(Debug, Default, Clone)]
pub struct TrustDigest(Arc<AtomicU64>);

impl TrustDigest {
    /// Returns `None` if no service requires client certificates.
    pub fn get(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Relaxed)).filter(|digest| *digest != 0)
    }

    pub fn set(&self, digest: Option<u64>) {
        self.0.store(digest.map_or(0, |digest| digest.max(1)), Ordering::Relaxed);
    }
}

/// A [`Member`] and its channels to other threads. The poll loop calls it to determine the node's role, so none of its
/// methods block.
#[derive(Debug)]
pub struct LocalMember {
    member: Member<AnyRegister>,
    events: Sender<Stamped>,
    group: u8,
    queries: Receiver<MemberQuery>,
    commands: Sender<PeerCommand>,
    has_need: Sender<()>,
    /// The reply channel for this node's pending command.
    outcome: Option<Sender<bool>>,
    trust: TrustDigest,
    pub host: Option<HostPlane>,
}

/// An operator command that was forwarded by another node.
#[derive(Debug)]
pub struct PeerCommand {
    pub group: u8,
    pub id: CommandId,
    pub text: Vec<u8>,
}

/// A request from another thread to the member, usually with a reply channel.
#[derive(Debug)]
pub enum MemberQuery {
    Status(Sender<MemberStatus>),
    /// Submits an operator command. The reply indicates whether it was accepted.
    RoleCommand(RoleCommand, Sender<Result<Accepted, RoleCommandError>>),
    /// Reports the carrier state of the service LAN NIC. There is no reply.
    Carrier(bool),
    /// Reports the state of the host agent. There is no reply.
    Host(host::Status),
    HostPeers(host::Peers, Sender<()>),
    Keys(KeyRing, Sender<()>),
    /// Offers a configuration that this node has reloaded.
    Offer(Offer, Sender<()>),
    /// Requests the progress of the reload.
    Reload(Sender<ReloadView>),
    Need(Sender<Option<Need>>),
    Approve(u64, Sender<()>),
    Decline(String, Sender<()>),
    /// Forwards a command to the group's primary, one at a time. The reply indicates whether it was executed.
    Command(Vec<u8>, Sender<bool>),
    /// Reports whether a peer's command was executed.
    CommandOutcome(CommandId, bool),
}

/// The channel endpoints through which other threads communicate with the [`LocalMember`]s.
#[derive(Debug)]
pub struct MemberChannels {
    pub events: Receiver<Stamped>,
    /// The query channel of each group's member.
    pub queries: Vec<Sender<MemberQuery>>,
    pub commands: Receiver<PeerCommand>,
    /// Signaled while any member has a [`Need`].
    pub has_need: Receiver<()>,
}

impl LocalMember {
    /// Wraps each group's member and creates the channels.
    pub fn for_groups(
        members: Vec<Member<AnyRegister>>,
        trust: &TrustDigest,
    ) -> (Vec<Self>, MemberChannels) {
        let (events, their_events) = bounded(EVENTS * members.len());
        let (commands, their_commands) = bounded(QUERIES);
        let (has_need, their_needs) = bounded(1);
        let local = |(group, member)| {
            let (their_queries, queries) = bounded(QUERIES);
            let (events, commands, trust) = (events.clone(), commands.clone(), trust.clone());
            let (has_need, outcome, host) = (has_need.clone(), None, None);
            (
                Self { member, group, events, queries, commands, has_need, outcome, trust, host },
                their_queries,
            )
        };
        let (members, queries) = (0..).zip(members).map(local).unzip();
        let (events, commands, has_need) = (their_events, their_commands, their_needs);
        (members, MemberChannels { events, queries, commands, has_need })
    }

    fn exchange_commands(&mut self) {
        if let Some(waiting) = &self.outcome
            && let Some(done) = self.member.take_command_outcome()
        {
            let _gone = waiting.try_send(done);
            self.outcome = None;
        }
        if let Some((id, text)) = self.member.take_command()
            && self.commands.try_send(PeerCommand { group: self.group, id, text }).is_err()
        {
            self.member.finish_command(id, false);
        }
    }
}

impl ControlPlane for LocalMember {
    fn receive(&mut self, now_us: u64, path: Path, datagram: &[u8]) {
        // The member counts rejected datagrams, so no further handling is needed.
        let _refused = self.member.receive(now_us, path, datagram);
    }

    fn poll(
        &mut self,
        now_us: u64,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        self.member.set_client_trust(self.trust.get());
        while let Ok(query) = self.queries.try_recv() {
            // The caller may be gone by now.
            let _gone = match query {
                MemberQuery::Status(reply) => reply.try_send(self.member.status(now_us)).is_err(),
                MemberQuery::RoleCommand(command, reply) => {
                    reply.try_send(self.member.command(now_us, &command)).is_err()
                }
                MemberQuery::Offer(offer, reply) => {
                    self.member.offer(now_us, offer);
                    reply.try_send(()).is_err()
                }
                MemberQuery::Reload(reply) => reply.try_send(self.member.reload_view()).is_err(),
                MemberQuery::Need(reply) => reply.try_send(self.member.need().cloned()).is_err(),
                MemberQuery::Approve(number, reply) => {
                    self.member.approve(number);
                    reply.try_send(()).is_err()
                }
                MemberQuery::Decline(reason, reply) => {
                    self.member.decline(now_us, reason);
                    reply.try_send(()).is_err()
                }
                MemberQuery::Command(text, reply) => match self.member.send_command(now_us, text) {
                    true => self.outcome.replace(reply).is_some(),
                    false => reply.try_send(false).is_err(),
                },
                MemberQuery::CommandOutcome(id, done) => {
                    self.member.finish_command(id, done);
                    false
                }
                MemberQuery::Carrier(is_up) => {
                    self.member.note_carrier(now_us, is_up);
                    false
                }
                MemberQuery::Host(status) => {
                    self.host
                        .iter_mut()
                        .for_each(|host| host.note_status(now_us, status, &mut self.member));
                    false
                }
                MemberQuery::HostPeers(peers, reply) => {
                    self.host.iter_mut().for_each(|host| host.set_peers(now_us, peers));
                    reply.try_send(()).is_err()
                }
                MemberQuery::Keys(keys, reply) => {
                    self.member.change_keys(keys);
                    reply.try_send(()).is_err()
                }
            };
        }
        let directive = match &mut self.host {
            Some(host) => host.poll(now_us, &mut self.member, report, emit),
            None => self.member.poll(now_us, report, emit),
        };
        self.exchange_commands();
        if self.member.need().is_some() {
            let _already_signaled = self.has_need.try_send(());
        }
        while !self.events.is_full()
            && let Some((at_us, event)) = self.member.next_event()
        {
            // The logging thread outlives this thread, so the send cannot fail.
            let _ended = self.events.try_send((self.group, at_us, event));
        }
        directive
    }

    fn link_secrets(&self) -> &LinkSecrets {
        self.member.link_secrets()
    }

    fn take_conflict(&mut self) -> Option<(Addr, Mac)> {
        self.host.as_mut()?.take_conflict()
    }

    fn next_deadline_us(&self) -> Option<u64> {
        Some(self.member.next_deadline_us())
    }
}
