//! Changes of the register: asked for, awaited, carried out.
//!
//! No call waits for the register. A change that was asked for may be decided at any time until its
//! outcome is known. Until then this node keeps its role and decides nothing else. A change that
//! was won is carried out even if its reason has passed: all other nodes act on it already.
//!
//! Every decision that rests on a peer's silence is such a change (`Intent::leaves_out_unheard`), so
//! a pair's fence runs in one place, before the compare-and-set.

use crate::events::{Event, Suspicion};
use crate::identity::{NodeId, NodeName};
use crate::register::{Assurance, Proposal, Register, Urgency, View};
use crate::status::SwitchoverBy;

use super::partners::Lost;
use super::{Act, Member, Partner, Partners, Phase, Serving};

/// A change whose outcome is not known yet.
#[derive(Debug)]
pub(super) struct Asked {
    next: View,
    pub intent: Intent,
    pub since_us: u64,
    /// The delay has been logged.
    reported: bool,
    /// The peer that this change leaves out is known to be off, as far as anybody can know.
    pub assured: bool,
}

/// Why the register is to change, and what follows when it has.
#[derive(Debug, Clone, Copy)]
pub(super) enum Intent {
    StartAlone {
        /// A peer that is there, and with which no pair can be formed.
        beside: Option<NodeName>,
    },
    /// With these. Their log begins with the change.
    Form(Partners),
    TakeOver(Suspicion),
    Remove {
        lost: Lost,
    },
    /// Continue without a removed backup that fell silent before it acknowledged its removal.
    OpenGate,
    /// Its log begins with the change.
    Admit(Partner),
    CountIn(Partner),
    /// Give the service to the partner, which holds the state or will when this node has quiesced.
    HandOver(Partner),
    /// Serve alone after a switchover from that node, which cannot follow this node's log.
    Succeed(Partner),
    /// Serve on after all.
    TakeBack,
    /// Begin to give the service away, by snapshots.
    Yield(Partner),
    /// Stay primary beside another one of the same epoch.
    Outvote,
}

impl Intent {
    /// The peer is left out because it is not heard, which is no proof that it is not there.
    fn leaves_out_unheard(self) -> bool {
        match self {
            Intent::TakeOver(suspicion) => suspicion == Suspicion::AllPathsSilent,
            Intent::Remove { lost } => lost.has_unheard(),
            Intent::OpenGate => true,
            Intent::StartAlone { beside } => beside.is_none(),
            Intent::Form(_)
            | Intent::Admit(_)
            | Intent::CountIn(_)
            | Intent::HandOver(_)
            | Intent::Succeed(_)
            | Intent::TakeBack
            | Intent::Yield(_)
            | Intent::Outvote => false,
        }
    }

    pub fn in_words(self) -> &'static str {
        match self {
            Intent::StartAlone { .. } => "to serve alone",
            Intent::Form(_) => "to form a pair",
            Intent::TakeOver(_) | Intent::Succeed(_) => "to take over",
            Intent::Remove { .. } => "to remove a backup from the in-sync set",
            Intent::OpenGate => "to continue without the removed backup",
            Intent::Admit(_) => "to admit a peer",
            Intent::CountIn(_) => "to count a peer as in sync",
            Intent::HandOver(_) | Intent::Yield(_) => "to hand the service over",
            Intent::TakeBack | Intent::Outvote => "to stay primary",
        }
    }
}

impl<R: Register> Member<R> {
    /// Proposes the next view, with this node and `others` in sync. This node is its primary, except in a switchover.
    pub(super) fn ask(&mut self, now_us: u64, others: &[NodeId], intent: Intent) {
        let mut next = self.register.view().next(self.me, others);
        if let Intent::HandOver(successor) = intent {
            next.primary = Some(successor.id);
        }
        let assured = !intent.leaves_out_unheard();
        self.asked = Some(Asked { next, intent, since_us: now_us, reported: false, assured });
        self.pursue(now_us);
    }

    /// Looks whether the change that was asked for has an outcome, and acts on it.
    pub(super) fn pursue(&mut self, now_us: u64) {
        let Some(mut asked) = self.asked.take() else { return };
        if !asked.assured {
            if !self.peers.all_are_silent(now_us) && self.register.call_off() {
                self.unsettled = true;
                return;
            }
            match self.register.assure(self.urgency()) {
                Assurance::Given => asked.assured = true,
                Assurance::Pending => {
                    self.log_fencing(now_us, &mut asked);
                    self.asked = Some(asked);
                    return;
                }
                Assurance::Failed => {
                    let peer = self.left_out(asked.intent);
                    self.events.push(now_us, Event::FenceFailed { peer });
                    self.unsettled = true;
                    return;
                }
            }
        }
        let expected = asked.next.epoch.previous();
        match self.register.compare_and_set(expected, &asked.next) {
            Proposal::Pending => {
                let for_us = now_us.saturating_sub(asked.since_us);
                if for_us > self.config.detection_ceiling_us && !asked.reported {
                    asked.reported = true;
                    let what = asked.intent.in_words();
                    self.events.push(now_us, Event::RegisterDelays { what, for_us });
                }
                self.asked = Some(asked);
            }
            // The next poll acts on the view that won.
            Proposal::Lost => {
                self.unsettled = true;
                if let Intent::Yield(partner) | Intent::HandOver(partner) = asked.intent {
                    self.note_failure(now_us, partner.id, "this node is not the primary any more");
                }
            }
            Proposal::Won => {
                self.note_view(now_us);
                self.carry_out(now_us, asked.intent);
            }
        }
    }

    /// How soon this node may switch its peer off, beside one that is about to do the same.
    fn urgency(&self) -> Urgency {
        let Some((at, peer)) = self.peers.places().next().map(|at| (at, &self.peers[at])) else {
            return Urgency { first: true, run: None };
        };
        let first = match peer.heartbeat() {
            Some(beat) => self.peers.outranks(at, beat),
            None => self.me.name < peer.name,
        };
        Urgency { first, run: peer.id().map(|id| id.incarnation) }
    }

    fn log_fencing(&mut self, now_us: u64, asked: &mut Asked) {
        if !std::mem::replace(&mut asked.reported, true) {
            let (peer, what) = (self.left_out(asked.intent), asked.intent.in_words());
            self.events.push(now_us, Event::Fencing { peer, what });
        }
    }

    fn carry_out(&mut self, now_us: u64, intent: Intent) {
        let epoch = self.register.view().epoch;
        match intent {
            Intent::StartAlone { beside } => {
                self.enter(now_us, Phase::Primary(Serving::default()));
                self.events.push(now_us, Event::LoneStart { epoch, beside });
            }
            Intent::Form(partners) => {
                let begin = |partner| Partner { since_us: now_us, ..partner };
                self.enter(now_us, Phase::Forming(partners.iter().map(begin).collect()));
                for partner in partners.iter() {
                    self.events.push(now_us, Event::Forming { epoch, peer: partner.id.name });
                }
            }
            Intent::TakeOver(suspicion) => self.begin_takeover(now_us, suspicion),
            Intent::Remove { lost } => {
                self.end_parting();
                lost.iter().for_each(|(partner, why)| self.part_with(now_us, partner, why));
            }
            Intent::OpenGate => self.stop_waiting(now_us),
            Intent::Admit(partner) => {
                let partner = Partner { since_us: now_us, ..partner };
                self.set_act(now_us, Act::Admitting { partner, closed: false });
                let peer = partner.id.name;
                self.events.push(now_us, Event::AdmissionBegan { epoch, peer });
            }
            Intent::CountIn(partner) => self.has_counted_in(now_us, partner),
            Intent::HandOver(_) => self.hand_over(now_us),
            // A node that has withdrawn meanwhile holds no state.
            Intent::Succeed(_) if matches!(self.phase, Phase::Spare(_)) => {}
            Intent::Succeed(from) => self.receive_service(now_us, from),
            Intent::TakeBack => self.set_act(now_us, Act::Nothing),
            Intent::Yield(partner) => self.begin_to_yield(now_us, partner, SwitchoverBy::Snapshot),
            Intent::Outvote => self.enter(now_us, Phase::Primary(Serving::default())),
        }
    }

    /// A backup is not heard and may be primary by now: clients must not hear this node until
    /// the register has said that it is not.
    pub(super) fn may_be_replaced(&self, now_us: u64) -> bool {
        let replaceable = self.asked.as_ref().is_some_and(|asked| match asked.intent {
            Intent::Remove { lost } => {
                lost.has_unheard()
                    || lost.iter().any(|(backup, why)| {
                        !why.is_final() && self.peers[backup.at].is_silent(now_us)
                    })
            }
            // One that is heard says itself that it serves; until then clients' segments wait.
            Intent::HandOver(partner) => self.peers[partner.at].is_silent(now_us),
            _ => false,
        });
        self.register.is_binding() && replaceable
    }

    /// The silent node that the change leaves out.
    fn left_out(&self, intent: Intent) -> NodeName {
        let primary = self.register.view().primary_name();
        match intent {
            Intent::Remove { lost } => lost.first().unwrap_or(self.me.name),
            Intent::TakeOver(_) => primary.unwrap_or(self.me.name),
            _ => self.peers.iter().next().map_or(self.me.name, |peer| peer.name),
        }
    }

    /// Changes what the primary does besides serving.
    pub(super) fn set_act(&mut self, now_us: u64, act: Act) {
        if let Phase::Primary(serving) = self.phase {
            self.enter(now_us, Phase::Primary(Serving { act, ..serving }));
        }
    }
}
