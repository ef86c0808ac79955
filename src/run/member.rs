//! The control plane's member, on the lead worker's thread.

use controlplane::{
    Accepted, AnyRegister, Event, Member, MemberStatus, Offer, Order, OrderRefused, ReloadView,
};
use crossbeam::channel::{Receiver, Sender, bounded};
use replication::{Directive, KeyRing, Path, PeerIndex, Report};
use worker::ControlPlane;

/// Events that wait for the log thread before the member keeps them itself.
const EVENTS: usize = 256;
/// Questions about the member that wait for an answer.
const QUESTIONS: usize = 16;

/// An event with its group and the node's time in microseconds.
pub type Stamped = (u8, u64, Event);

/// What the poll loop asks about the node's role: a [`Member`] with its ways to other threads.
/// Nothing here waits for anybody.
#[derive(Debug)]
pub struct LocalMember {
    member: Member<AnyRegister>,
    events: Sender<Stamped>,
    group: u8,
    questions: Receiver<Question>,
}

/// What other threads want of the member, each with the channel for its answer.
#[derive(Debug)]
pub enum Question {
    /// Its status.
    Status(Sender<MemberStatus>),
    /// Whether it follows an order.
    Order(Order, Sender<Result<Accepted, OrderRefused>>),
    /// Whether the card on the service LAN has a carrier; nobody waits for an answer.
    Carrier(bool),
    /// Other keys, from now on.
    Keys(KeyRing, Sender<()>),
    /// A configuration that this node has read again.
    Offer(Offer, Sender<()>),
    /// What becomes of that.
    Reload(Sender<ReloadView>),
}

/// The other threads' ends of all [`LocalMember`]s.
#[derive(Debug)]
pub struct MemberChannels {
    /// What happened.
    pub events: Receiver<Stamped>,
    /// Takes what each group's member is asked.
    pub questions: Vec<Sender<Question>>,
}

impl LocalMember {
    /// Puts each group's member to work.
    pub fn all(members: Vec<Member<AnyRegister>>) -> (Vec<Self>, MemberChannels) {
        let (events, their_events) = bounded(EVENTS * members.len());
        let local = |(group, member)| {
            let (their_questions, questions) = bounded(QUESTIONS);
            (Self { member, group, events: events.clone(), questions }, their_questions)
        };
        let (members, questions) = (0..).zip(members).map(local).unzip();
        (members, MemberChannels { events: their_events, questions })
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
        while let Ok(question) = self.questions.try_recv() {
            // The caller may be gone by now.
            let _gone = match question {
                Question::Status(answer) => answer.try_send(self.member.status(now_us)).is_err(),
                Question::Order(order, answer) => {
                    answer.try_send(self.member.order(now_us, &order)).is_err()
                }
                Question::Offer(offer, answer) => {
                    self.member.offer(now_us, offer);
                    answer.try_send(()).is_err()
                }
                Question::Reload(answer) => answer.try_send(self.member.reload_view()).is_err(),
                Question::Carrier(is_there) => {
                    self.member.note_carrier(now_us, is_there);
                    false
                }
                Question::Keys(keys, answer) => {
                    self.member.change_keys(keys);
                    answer.try_send(()).is_err()
                }
            };
        }
        let directive = self.member.poll(now_us, report, emit);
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
