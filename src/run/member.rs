//! The control plane's member, on the lead worker's thread.

use controlplane::{
    Accepted, AnyRegister, CommandId, Event, Member, MemberStatus, Offer, ReloadView, RoleCommand,
    RoleCommandError,
};
use crossbeam::channel::{Receiver, Sender, bounded};
use replication::{Directive, KeyRing, Path, PeerIndex, Report};
use worker::ControlPlane;

/// Events that wait for the log thread before the member keeps them itself.
const EVENTS: usize = 256;
/// Questions about the member that wait for an answer.
const QUERIES: usize = 16;

/// An event with its group and the node's time in microseconds.
pub type Stamped = (u8, u64, Event);

/// What the poll loop asks about the node's role: a [`Member`] with its ways to other threads.
/// Nothing here waits for anybody.
#[derive(Debug)]
pub struct LocalMember {
    member: Member<AnyRegister>,
    events: Sender<Stamped>,
    group: u8,
    queries: Receiver<MemberQuery>,
    commands: Sender<PeerCommand>,
    /// Waits for the outcome of this node's command.
    outcome: Option<Sender<bool>>,
}

/// An operator's command that another node has sent to this one.
#[derive(Debug)]
pub struct PeerCommand {
    pub group: u8,
    pub id: CommandId,
    pub text: Vec<u8>,
}

/// What other threads want of the member, each with the channel for its answer.
#[derive(Debug)]
pub enum MemberQuery {
    /// Its status.
    Status(Sender<MemberStatus>),
    /// Whether it follows an order.
    RoleCommand(RoleCommand, Sender<Result<Accepted, RoleCommandError>>),
    /// Whether the card on the service LAN has a carrier; nobody waits for an answer.
    Carrier(bool),
    /// Other keys, from now on.
    Keys(KeyRing, Sender<()>),
    /// A configuration that this node has read again.
    Offer(Offer, Sender<()>),
    /// What becomes of that.
    Reload(Sender<ReloadView>),
    /// A command for the group's primary, one at a time. The reply says whether it was executed.
    Command(Vec<u8>, Sender<bool>),
    /// Whether a peer's command was executed.
    CommandOutcome(CommandId, bool),
}

/// The other threads' ends of all [`LocalMember`]s.
#[derive(Debug)]
pub struct MemberChannels {
    /// What happened.
    pub events: Receiver<Stamped>,
    /// Takes what each group's member is asked.
    pub queries: Vec<Sender<MemberQuery>>,
    pub commands: Receiver<PeerCommand>,
}

impl LocalMember {
    /// Puts each group's member to work.
    pub fn for_groups(members: Vec<Member<AnyRegister>>) -> (Vec<Self>, MemberChannels) {
        let (events, their_events) = bounded(EVENTS * members.len());
        let (commands, their_commands) = bounded(QUERIES);
        let local = |(group, member)| {
            let (their_queries, queries) = bounded(QUERIES);
            let (events, commands) = (events.clone(), commands.clone());
            (Self { member, group, events, queries, commands, outcome: None }, their_queries)
        };
        let (members, queries) = (0..).zip(members).map(local).unzip();
        (members, MemberChannels { events: their_events, queries, commands: their_commands })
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
        // A refusal is counted by the member, which is all that an unwelcome datagram deserves.
        let _refused = self.member.receive(now_us, path, datagram);
    }

    fn poll(
        &mut self,
        now_us: u64,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        while let Ok(query) = self.queries.try_recv() {
            // The caller may be gone by now.
            let _gone = match query {
                MemberQuery::Status(response) => {
                    response.try_send(self.member.status(now_us)).is_err()
                }
                MemberQuery::RoleCommand(command, response) => {
                    response.try_send(self.member.command(now_us, &command)).is_err()
                }
                MemberQuery::Offer(offer, response) => {
                    self.member.offer(now_us, offer);
                    response.try_send(()).is_err()
                }
                MemberQuery::Reload(response) => {
                    response.try_send(self.member.reload_view()).is_err()
                }
                MemberQuery::Command(text, response) => {
                    match self.member.send_command(now_us, text) {
                        true => self.outcome.replace(response).is_some(),
                        false => response.try_send(false).is_err(),
                    }
                }
                MemberQuery::CommandOutcome(id, done) => {
                    self.member.finish_command(id, done);
                    false
                }
                MemberQuery::Carrier(is_up) => {
                    self.member.note_carrier(now_us, is_up);
                    false
                }
                MemberQuery::Keys(keys, response) => {
                    self.member.change_keys(keys);
                    response.try_send(()).is_err()
                }
            };
        }
        let directive = self.member.poll(now_us, report, emit);
        self.exchange_commands();
        while !self.events.is_full()
            && let Some((at_us, event)) = self.member.next_event()
        {
            // The log thread ends after this one: there is somebody to take it.
            let _ended = self.events.try_send((self.group, at_us, event));
        }
        directive
    }

    fn next_deadline_us(&self) -> Option<u64> {
        Some(self.member.next_deadline_us())
    }
}
