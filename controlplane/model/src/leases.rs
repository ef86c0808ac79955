//! A model of the forwarding leases of routed mode. See `controlplane/src/member/routing.rs`.
//!
//! Time advances in ticks, and each timer holds the number of ticks that remain. Any node may suspect any other at any
//! moment, so safety does not depend on the failure detector. A dead or partitioned node is simply not scheduled.
//!
//! The model omits the log, restarts and clock drift.

use stateright::{Model, Property};

use crate::require;

const NODES: usize = 3;

/// A deliberately broken rule of the leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LeasesMutant {
    /// A primary opens connections without waiting for the nodes outside its view.
    SkipsWait,
    /// A backup needs only the primary's grant.
    OnlyPrimaryGrants,
    /// A lease starts when its grant arrives.
    StartsOnArrival,
    /// A new member does not wait for the leases that began before it joined.
    IgnoresEarlierLeases,
    /// A primary keeps granting while it admits a node, of which the others do not know yet.
    GrantsWhileAdmitting,
    /// A node that rejoins uses the grants of its earlier membership.
    ReusesGrants,
}

/// The initial state and the bounds of the search.
#[derive(Debug, Clone, Copy)]
pub struct Leases {
    /// Number of nodes that are in sync at first.
    pub in_sync: usize,
    /// Length of a lease, in ticks.
    pub ticks: u8,
    /// Maximum number of view changes.
    pub changes: usize,
    /// Maximum number of heartbeats that arrive late.
    pub delays: u8,
    pub mutant: Option<LeasesMutant>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct View {
    epoch: u8,
    primary: u8,
    members: [bool; NODES],
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Node {
    view: View,
    proposed: Option<View>,
    member_since: u8,
    /// For each peer, how long it lets this node forward.
    granted: [u8; NODES],
    /// For each peer, how long it may be forwarding.
    awaited: [u8; NODES],
    /// The kernel's lease, which continues while the node is stalled.
    lease: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Heartbeat {
    from: u8,
    to: u8,
    view: View,
    grant: Option<u8>,
    forwards: bool,
    awaits_lease: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct World {
    register: View,
    nodes: [Node; NODES],
    delayed: Option<Heartbeat>,
    delays: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    Tick,
    /// The node has just received a heartbeat from the peer, and replies.
    Send {
        node: usize,
        peer: usize,
        is_delayed: bool,
    },
    DeliverDelayed,
    /// The primary proposes to remove or to admit the peer.
    Toggle {
        node: usize,
        peer: usize,
    },
    TakeOver(usize),
    /// The register accepts the node's proposal.
    Decide(usize),
    ReadRegister(usize),
}

impl Node {
    fn awaits_lease(&self) -> bool {
        (0..NODES).any(|peer| !self.view.members[peer] && self.awaited[peer] > 0)
    }

    fn may_include(&self, peer: usize) -> bool {
        self.view.members[peer] || self.proposed.is_some_and(|view| view.members[peer])
    }
}

impl Leases {
    fn has(&self, mutant: LeasesMutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// `Routing::grant`.
    fn send(&self, node: &mut Node, from: usize, to: usize) -> Heartbeat {
        let admits = (0..NODES).any(|peer| node.may_include(peer) && !node.view.members[peer]);
        let grants =
            node.view.members[to] && (!admits || self.has(LeasesMutant::GrantsWhileAdmitting));
        if grants && node.view.members[from] {
            node.awaited[to] = self.ticks;
        }
        Heartbeat {
            from: from as u8,
            to: to as u8,
            view: node.view,
            grant: grants.then_some(self.ticks),
            forwards: node.lease > 0,
            awaits_lease: node.awaits_lease(),
        }
    }

    fn receive(&self, world: &mut World, beat: Heartbeat) {
        let (from, to) = (usize::from(beat.from), usize::from(beat.to));
        let node = &mut world.nodes[to];
        self.learn(node, to, beat.view);
        if let Some(ticks) = beat.grant.filter(|_| beat.view.epoch >= node.member_since) {
            node.granted[from] =
                if self.has(LeasesMutant::StartsOnArrival) { self.ticks } else { ticks };
        }
        let have_all_ended = beat.forwards && !beat.awaits_lease;
        for peer in (0..NODES).filter(|peer| beat.view == node.view && !beat.view.members[*peer]) {
            if have_all_ended || peer == from && !beat.forwards {
                node.awaited[peer] = 0;
            }
        }
        self.renew(node, to);
    }

    fn learn(&self, node: &mut Node, index: usize, view: View) {
        if view.epoch <= node.view.epoch {
            return;
        }
        if !view.members[index] {
            node.awaited = [0; NODES];
            if !self.has(LeasesMutant::ReusesGrants) {
                (node.granted, node.member_since) = ([0; NODES], view.epoch + 1);
            }
        } else if !node.view.members[index] && !self.has(LeasesMutant::IgnoresEarlierLeases) {
            node.awaited = std::array::from_fn(|peer| if peer == index { 0 } else { self.ticks });
        }
        (node.view, node.proposed) = (view, None);
    }

    /// `Routing::renew`. The kernel's lease can be ended, but not shortened.
    fn renew(&self, node: &mut Node, index: usize) {
        let primary = usize::from(node.view.primary);
        let is_needed = |peer: &usize| {
            let is_ignored =
                self.has(LeasesMutant::OnlyPrimaryGrants) && ![index, *peer].contains(&primary);
            *peer != index && node.may_include(*peer) && !is_ignored
        };
        let ticks =
            (0..NODES).filter(is_needed).map(|peer| node.granted[peer]).min().unwrap_or(self.ticks);
        node.lease = if node.view.members[index] && ticks > 0 { node.lease.max(ticks) } else { 0 };
    }

    fn propose(&self, node: &mut Node, index: usize, members: [bool; NODES]) -> Option<()> {
        require(node.proposed.is_none() && usize::from(node.view.epoch) < self.changes)?;
        node.proposed = Some(View { epoch: node.view.epoch + 1, primary: index as u8, members });
        Some(())
    }

    /// Returns the views of the primaries that may send a SYN to a backend.
    fn opening(&self, world: &World) -> impl Iterator<Item = View> {
        let nodes = (0..).zip(world.nodes).filter(|(index, node)| {
            let waits = node.awaits_lease() && !self.has(LeasesMutant::SkipsWait);
            node.view.primary == *index && node.lease > 0 && !waits
        });
        nodes.map(|(_, node)| node.view)
    }
}

impl World {
    fn has_outdated_forwarder(&self, view: View) -> bool {
        let mut nodes = self.nodes.iter().zip(view.members);
        nodes.any(|(node, is_member)| !is_member && node.lease > 0 && node.view.epoch < view.epoch)
    }
}

impl Model for Leases {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let view =
            View { members: std::array::from_fn(|node| node < self.in_sync), ..View::default() };
        vec![World {
            register: view,
            nodes: [Node { view, ..Node::default() }; NODES],
            delayed: None,
            delays: self.delays,
        }]
    }

    fn actions(&self, _: &World, steps: &mut Vec<Step>) {
        steps.extend([Step::Tick, Step::DeliverDelayed]);
        for node in 0..NODES {
            steps.extend([Step::TakeOver(node), Step::Decide(node), Step::ReadRegister(node)]);
            for peer in (0..NODES).filter(|peer| *peer != node) {
                steps.push(Step::Toggle { node, peer });
                steps.extend([false, true].map(|is_delayed| Step::Send { node, peer, is_delayed }));
            }
        }
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        match step {
            Step::Tick => {
                let timers =
                    next.nodes.iter_mut().flat_map(|Node { granted, awaited, lease, .. }| {
                        granted.iter_mut().chain(awaited).chain([lease])
                    });
                let in_flight = next.delayed.iter_mut().flat_map(|beat| &mut beat.grant);
                timers.chain(in_flight).for_each(|ticks| *ticks = ticks.saturating_sub(1));
            }
            Step::Send { node, peer, is_delayed } => {
                let beat = self.send(&mut next.nodes[node], node, peer);
                if is_delayed {
                    (next.delays, next.delayed) = (next.delays.checked_sub(1)?, Some(beat));
                } else {
                    self.receive(&mut next, beat);
                }
            }
            Step::DeliverDelayed => {
                let beat = next.delayed.take()?;
                self.receive(&mut next, beat);
            }
            Step::Toggle { node, peer } => {
                let View { primary, mut members, .. } = world.nodes[node].view;
                // A joining node knows the primary's view.
                require(
                    usize::from(primary) == node
                        && (members[peer] || world.nodes[peer].view == world.nodes[node].view),
                )?;
                members[peer] ^= true;
                self.propose(&mut next.nodes[node], node, members)?;
            }
            Step::TakeOver(node) => {
                require(world.nodes[node].view.members[node])?;
                self.propose(
                    &mut next.nodes[node],
                    node,
                    std::array::from_fn(|member| member == node),
                )?;
            }
            Step::Decide(node) => {
                next.register =
                    world.nodes[node].proposed.filter(|view| view.epoch > world.register.epoch)?;
            }
            Step::ReadRegister(node) => {
                self.learn(&mut next.nodes[node], node, world.register);
                self.renew(&mut next.nodes[node], node);
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                "no connection opens while a removed node forwards",
                |model: &Self, world: &World| {
                    !model.opening(world).any(|view| world.has_outdated_forwarder(view))
                },
            ),
            Property::sometimes("all nodes forward", |_, world: &World| {
                world.nodes.iter().all(|node| node.lease > 0)
            }),
            Property::sometimes("a lease bridges a takeover", |_, world: &World| {
                world.register.primary == 1 && world.nodes[2].lease > 0
            }),
            Property::sometimes(
                "a new primary opens connections",
                |model: &Self, world: &World| model.opening(world).any(|view| view.primary != 0),
            ),
        ]
    }
}
