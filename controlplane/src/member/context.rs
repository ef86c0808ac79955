//! The read-only input of a member's parts and rules.

use std::ops::Deref;

use contract::Report;

use crate::config::MemberConfig;
use crate::identity::NodeId;
use crate::peers::Peers;
use crate::register::{self, RegisterKind, View};

use super::health::Health;
use super::mandate::Mandate;
use super::phase::{Phase, RoleState};
use super::placement::Placement;
use super::proposer::PendingChange;
use super::routing::Routing;
use super::tenure::Tenure;

/// What every part may read. A part gets the results of other parts as arguments.
pub(super) struct Context<'a> {
    pub now_us: u64,
    pub started_us: u64,
    pub me: NodeId,
    pub config: &'a MemberConfig,
    pub placement: &'a Placement,
    pub mandate: &'a Mandate,
    pub peers: &'a Peers,
    /// The workers' latest report.
    pub report: &'a Report,
    pub phase: &'a Phase,
    pub role: &'a RoleState,
    pub view: &'a View,
    pub pending: Option<&'a PendingChange>,
    pub register: RegisterKind,
    pub quorum: register::Health,
    pub has_fence: bool,
    /// See [`Register::is_learner`](crate::Register::is_learner).
    pub is_learner: bool,
    /// See [`Register::is_inherited`](crate::Register::is_inherited).
    pub is_inherited: bool,
    /// See [`Register::is_declared_new`](crate::Register::is_declared_new).
    pub is_declared_new: bool,
}

impl Context<'_> {
    /// See [`Register::is_binding`](crate::Register::is_binding).
    pub fn is_binding(&self) -> bool {
        self.register != RegisterKind::Pair
    }
}

/// What every rule may read: the context, and the verdicts of the parts.
pub(super) struct Facts<'a> {
    pub context: Context<'a>,
    pub health: &'a Health,
    pub tenure: &'a Tenure,
    pub routing: Option<&'a Routing>,
}

impl<'a> Deref for Facts<'a> {
    type Target = Context<'a>;

    fn deref(&self) -> &Context<'a> {
        &self.context
    }
}

/// Borrows a member's [`Context`]. A method would borrow the parts too, which could then not be updated.
macro_rules! context {
    ($member:expr, $now_us:expr) => {
        $crate::member::context::Context {
            now_us: $now_us,
            started_us: $member.started_us,
            me: $member.me,
            config: &$member.config,
            placement: &$member.placement,
            mandate: &$member.mandate,
            peers: &$member.peers,
            report: &$member.last_poll.report,
            phase: &$member.role.phase,
            role: &$member.role,
            view: $member.proposer.register.view(),
            pending: $member.proposer.pending(),
            register: $member.proposer.register.kind(),
            quorum: $member.proposer.register.health(),
            has_fence: $member.proposer.register.has_fence(),
            is_learner: $member.proposer.register.is_learner(),
            is_inherited: $member.proposer.register.is_inherited(),
            is_declared_new: $member.proposer.register.is_declared_new(),
        }
    };
}

/// Borrows a member's [`Facts`], and leaves its rules and events free to be updated.
macro_rules! facts {
    ($member:expr, $now_us:expr) => {
        $crate::member::context::Facts {
            context: $crate::member::context::context!($member, $now_us),
            health: &$member.health,
            tenure: &$member.tenure,
            routing: $member.routing.as_ref(),
        }
    };
}
pub(super) use {context, facts};
