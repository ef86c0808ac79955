//! The control plane's member in its place on the lead worker, as the appliance has it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use controlplane::{AnyRegister, Event, Member, Offer, RoleCommand, View};
use replication::{Directive, Path, PeerIndex, Report};
use worker::ControlPlane;

use super::trigger::{Point, Trigger};

/// What the world can see of a member.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// What happened, with the node's time in microseconds.
    pub events: Rc<RefCell<Vec<(u64, Event)>>>,
    /// Its last directive to the workers.
    pub directive: Rc<RefCell<Directive>>,
    /// Its copy of the register.
    pub register: Rc<RefCell<View>>,
    /// What an operator wants of it.
    pub commands: Rc<RefCell<VecDeque<RoleCommand>>>,
    /// A configuration that the node has read, and that its workers know.
    pub offer: Rc<RefCell<Option<Offer>>>,
}

/// A member, with a window for the world.
#[derive(Debug)]
pub struct LocalMember {
    member: Member<AnyRegister>,
    view: MemberView,
    trigger: Rc<Trigger>,
}

impl LocalMember {
    /// Puts `member` to work.
    #[must_use]
    pub fn new(member: Member<AnyRegister>, trigger: Rc<Trigger>) -> (LocalMember, MemberView) {
        let directive = Rc::new(RefCell::new(member.directive()));
        let view = MemberView {
            events: Rc::default(),
            directive,
            register: Rc::default(),
            commands: Rc::default(),
            offer: Rc::default(),
        };
        (LocalMember { member, view: view.clone(), trigger }, view)
    }
}

impl ControlPlane for LocalMember {
    fn receive(&mut self, now_us: u64, path: Path, datagram: &[u8]) {
        // A refusal is counted by the member.
        let _refused = self.member.receive(now_us, path, datagram);
    }

    fn poll(
        &mut self,
        now_us: u64,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        self.trigger.count_call(Point::ControlPlane);
        while let Some(command) = self.view.commands.borrow_mut().pop_front() {
            // One that makes no sense at the moment changes nothing.
            let _response = self.member.command(now_us, &command);
        }
        if let Some(offer) = self.view.offer.take() {
            self.member.offer(now_us, offer);
        }
        let directive = self.member.poll(now_us, report, emit);
        if !self.trigger.is_dead() {
            let mut events = self.view.events.borrow_mut();
            events.extend(std::iter::from_fn(|| self.member.next_event()));
            *self.view.directive.borrow_mut() = directive;
            self.view.register.borrow_mut().clone_from(self.member.view());
        }
        directive
    }

    fn next_deadline_us(&self) -> Option<u64> {
        Some(self.member.next_deadline_us())
    }
}
