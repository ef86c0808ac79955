//! Runs the control plane's member on the main worker, as in production.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use controlplane::{AnyRegister, Event, Member, Need, Offer, RoleCommand, View};
use engine::shard::Misfit;
use replication::{Directive, LinkSecrets, Path, PeerIndex, Report};
use worker::ControlPlane;

use super::Process;
use super::trigger::{Point, Trigger};

/// The state of a member that is shared with the simulator.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// The member's events, each with the node's local time in microseconds.
    pub events: Rc<RefCell<Vec<(u64, Event)>>>,
    /// The member's most recent directive to the workers.
    pub directive: Rc<RefCell<Directive>>,
    /// The member's copy of the register.
    pub register: Rc<RefCell<View>>,
    /// Pending operator commands.
    pub commands: Rc<RefCell<VecDeque<RoleCommand>>>,
    /// A reloaded configuration that the node's workers have already received.
    pub offer: Rc<RefCell<Option<Offer>>>,
    /// What the member needs for a configuration change.
    pub need: Rc<RefCell<Option<Need>>>,
    /// The number of an offer that the connections fit, or the reason why they do not.
    pub fit: Rc<Cell<Option<Result<u64, Misfit>>>>,
    pub is_drained: Rc<Cell<bool>>,
    /// The result of `status --check`. `None` requests a new one.
    pub is_protected: Rc<Cell<Option<bool>>>,
    /// Whether probes of the gateway would fail.
    pub is_unplugged: Rc<Cell<bool>>,
}

impl Process {
    pub fn request_status(&self) {
        self.members.iter().for_each(|member| member.is_protected.set(None));
    }

    /// Returns whether `status --check` succeeded after the last [request](Self::request_status).
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.members.iter().all(|member| member.is_protected.get() == Some(true))
    }
}

/// A member that exposes its state to the simulator.
#[derive(Debug)]
pub struct LocalMember {
    member: Member<AnyRegister>,
    view: MemberView,
    trigger: Rc<Trigger>,
}

impl LocalMember {
    /// Wraps `member`, and returns the simulator's view of it.
    #[must_use]
    pub fn new(member: Member<AnyRegister>, trigger: Rc<Trigger>) -> (LocalMember, MemberView) {
        let directive = Rc::new(RefCell::new(member.directive()));
        let view = MemberView {
            events: Rc::default(),
            directive,
            register: Rc::default(),
            commands: Rc::default(),
            offer: Rc::default(),
            need: Rc::default(),
            fit: Rc::default(),
            is_drained: Rc::default(),
            is_protected: Rc::default(),
            is_unplugged: Rc::default(),
        };
        (LocalMember { member, view: view.clone(), trigger }, view)
    }
}

impl ControlPlane for LocalMember {
    fn receive(&mut self, now_us: u64, path: Path, datagram: &[u8]) {
        // The member counts rejected datagrams itself.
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
            // A command that is invalid in the current state has no effect.
            let _response = self.member.command(now_us, &command);
        }
        match self.view.fit.take() {
            Some(Ok(number)) => self.member.approve(number),
            Some(Err(misfit)) => self.member.decline(now_us, misfit.to_string()),
            None => {}
        }
        if let Some(offer) = self.view.offer.take() {
            self.member.offer(now_us, offer);
        }
        self.member.note_connectivity(now_us, !self.view.is_unplugged.get());
        let directive = self.member.poll(now_us, report, emit);
        if !self.trigger.is_dead() {
            self.view.events.borrow_mut().extend(std::iter::from_fn(|| self.member.next_event()));
            self.view.is_drained.set(self.member.is_drained());
            if self.view.is_protected.get().is_none() {
                self.view.is_protected.set(Some(self.member.status(now_us).is_protected()));
            }
            self.view.need.replace(self.member.need().cloned());
            *self.view.directive.borrow_mut() = directive;
            self.view.register.borrow_mut().clone_from(self.member.view());
        }
        directive
    }

    fn link_secrets(&self) -> &LinkSecrets {
        self.member.link_secrets()
    }

    fn next_deadline_us(&self) -> Option<u64> {
        Some(self.member.next_deadline_us())
    }
}
