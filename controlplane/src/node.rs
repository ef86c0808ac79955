//! A node's control plane: one [member](crate::member) and one [record of decisions](crate::decisions) for each group,
//! and the [rollout](crate::rollout) that they share.

use std::sync::Arc;

use contract::decisions::{Command, Observation, Orders};
use contract::{
    Directive, Incarnation, KeyRing, LinkSecrets, Path, PeerIndex, ProbeCounts, Report,
};

use crate::config::{ConfigError, MemberConfig};
use crate::decisions::{ClientTrust, Keeper, Progress, Stored, TrustKeeper, Write};
use crate::events::Event;
use crate::fields::Sessions;
use crate::fitness::PathResults;
use crate::fitness::clients::{Listings, Sample};
use crate::identity::{Identity, NodeName};
use crate::member::{Member, Tolerance};
use crate::message::MessageError;
use crate::node_state::NodeState;
use crate::peers::{CommandId, Peers};
use crate::register::{PairRegister, Register, View};
use crate::role_command::{Accepted, RoleCommand, RoleCommandError};
use crate::rollout::{
    Action, FileStamp, History, Offer, Origin, Outcome, ReloadView, Rollout, Ticket,
};
use crate::status::MemberStatus;

/// Methods that take a `group` panic if it does not exist.
#[derive(Debug)]
pub struct Node<R = PairRegister> {
    pub(crate) members: Box<[Member<R>]>,
    keepers: Box<[Keeper]>,
    rollout: Rollout,
    trust: TrustKeeper,
}

impl Node<PairRegister> {
    /// Creates a newly started node of a pair, with one group and no history.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn of_pair(
        config: MemberConfig,
        identity: Identity,
        now_us: u64,
    ) -> Result<Node, ConfigError> {
        Node::new(config, identity, [PairRegister::default()], History::default(), now_us)
    }
}

impl<R: Register> Node<R> {
    /// Creates a newly started node. `registers` has one entry per group, and the groups are numbered from `config.group`.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn new(
        config: MemberConfig,
        identity: Identity,
        registers: impl IntoIterator<Item = R>,
        history: History,
        now_us: u64,
    ) -> Result<Node<R>, ConfigError> {
        let member = |(group, register)| {
            Member::new(
                MemberConfig { group, ..config.clone() },
                identity.clone(),
                register,
                now_us,
            )
        };
        let members: Box<[_]> =
            (config.group..).zip(registers).map(member).collect::<Result<_, _>>()?;
        let keepers = members.iter().map(|_| Keeper::default()).collect();
        let mut node = Node {
            members,
            keepers,
            rollout: Rollout::new(history, now_us),
            trust: TrustKeeper::default(),
        };
        node.rollout.step(now_us, &mut node.members);
        Ok(node)
    }

    /// Supplies each group's stored decisions before the first poll. `unix_us` is `now_us` as the time since 1970.
    pub fn restore_decisions(&mut self, now_us: u64, unix_us: u64, stored: &[Stored]) {
        self.trust = TrustKeeper::new(unix_us);
        for (keeper, stored) in self.keepers.iter_mut().zip(stored) {
            *keeper = Keeper::new(stored.clone(), unix_us.wrapping_sub(now_us));
        }
    }

    #[must_use]
    pub fn groups(&self) -> usize {
        self.members.len()
    }

    /// Records a datagram received on `path`. The next [`Self::poll`] acts on it.
    ///
    /// # Errors
    /// Fails if the datagram is rejected. It is then counted and has no other effect.
    pub fn receive(
        &mut self,
        now_us: u64,
        group: usize,
        path: Path,
        datagram: &[u8],
    ) -> Result<(), MessageError> {
        self.members[group].receive(now_us, path, datagram)
    }

    /// Runs a group's state machine and the rollout, sends the group's due messages through `emit`, and returns its
    /// directive. Call this for each group in every iteration of the poll loop, after [`Self::receive`] and before
    /// transmitting anything.
    ///
    /// The call is cheap if nothing has changed.
    pub fn poll(
        &mut self,
        now_us: u64,
        group: usize,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        if self.members[group].decide(now_us, report) {
            self.rollout.adopt(now_us, group, &mut self.members);
            self.rollout.step(now_us, &mut self.members);
            self.keep_decisions(now_us, group);
            self.keep_client_trust(now_us);
            self.members[group].publish(now_us, emit);
        }
        self.directive(group)
    }

    fn keep_decisions(&mut self, now_us: u64, group: usize) {
        let (keeper, member) = (&mut self.keepers[group], &mut self.members[group]);
        let announced = |peers: &Peers| (peers.documents.announcement, peers.documents.stamp);
        let before = announced(member.peers());

        keeper.fetch(now_us, member.peers_mut());
        if let Some(text) = keeper.decide(now_us, &self.trust, member) {
            member.peers_mut().documents.set_decisions(text);
        }
        let claims = keeper.settle(now_us, member);
        member.peers_mut().documents.set_claims(claims);

        if announced(member.peers()) != before {
            member.wake().expedite_heartbeat(now_us);
        }
        for pool in keeper.take_report(now_us) {
            member.log(now_us, Event::PoolHeld { pool: pool.clone() });
        }
    }

    fn keep_client_trust(&mut self, now_us: u64) {
        self.trust.fetch(now_us, self.members[0].peers_mut());
        self.trust.decide(now_us, &self.keepers, &self.members);
        if self.trust.take_report(now_us) {
            self.members[0].log(now_us, Event::ClientsHeld);
        }
    }

    /// Returns the directive computed by the group's last poll.
    #[must_use]
    pub fn directive(&self, group: usize) -> Directive {
        self.members[group].directive()
    }

    /// Returns the end of the lease under which a node in routed mode forwards, or 0 if it has none.
    #[must_use]
    pub fn forwards_until_us(&self) -> u64 {
        self.members[0].routing.as_ref().map_or(0, |routing| routing.forwards_until_us())
    }

    /// Returns the time of the next timer-driven action, in microseconds. A datagram or a new report may require an
    /// earlier poll.
    #[must_use]
    pub fn next_deadline_us(&self) -> u64 {
        self.members.iter().map(Member::next_deadline_us).min().unwrap_or(u64::MAX)
    }

    /// Removes and returns the group's oldest queued event and its timestamp. The rollout's events belong to group 0.
    pub fn next_event(&mut self, group: usize) -> Option<(u64, Event)> {
        self.members[group].next_event()
    }

    /// Returns the newest view of the group that this node knows.
    #[must_use]
    pub fn view(&self, group: usize) -> &View {
        self.members[group].view()
    }

    #[must_use]
    pub fn status(&self, now_us: u64, group: usize) -> MemberStatus {
        let (first, member) = (&self.members[0], &self.members[group]);
        let mut status = member.status(now_us);
        self.rollout.describe(now_us, &first.standing(), &member.standing(), &mut status);

        status.held_pools = self.keepers[group].held_pools().to_vec();
        status.holds_clients = self.trust.is_holding();
        if status.is_protected() && !first.peers().share_client_trust(now_us) {
            status.takeover_obstacle =
                Some("the client CAs and revocation lists have not reached all nodes yet".into());
        }
        status
    }

    /// Starts executing an operator's command in all groups. [`Self::status`] reports the outcome.
    ///
    /// # Errors
    /// Fails if the command is invalid or cannot be executed now. Only a switchover or a promotion may then have
    /// started in some groups.
    pub fn command(
        &mut self,
        now_us: u64,
        command: RoleCommand,
    ) -> Result<Accepted, RoleCommandError> {
        let accepted = match command {
            RoleCommand::Switchover { to, force } => {
                let serves =
                    |group: &usize| self.members[*group].standing().state == NodeState::Primary;
                let (mut groups, others): (Vec<_>, Vec<_>) = (0..self.groups()).partition(serves);
                if groups.is_empty() {
                    groups = others;
                }
                groups.into_iter().try_fold(Accepted::NothingToDo, |before, group| {
                    let accepted = self.switch_over(now_us, group, to, force)?;
                    Ok(if before == Accepted::NothingToDo { accepted } else { before })
                })
            }
            RoleCommand::Promote => {
                self.members.iter_mut().try_fold(Accepted::NothingToDo, |before, member| {
                    let accepted = member.promote(now_us)?;
                    Ok(if before == Accepted::NothingToDo { accepted } else { before })
                })
            }
            RoleCommand::Drain => self.rollout.drain(now_us, &mut self.members),
            RoleCommand::Undrain => Ok(self.rollout.undrain(now_us, &mut self.members[0])),
        };
        self.rollout.step(now_us, &mut self.members);
        accepted
    }

    /// Starts a switchover of one group.
    ///
    /// # Errors
    /// Fails without changing anything if `to` is unknown, or if the switchover cannot start now.
    pub fn switch_over(
        &mut self,
        now_us: u64,
        group: usize,
        to: Option<NodeName>,
        force: bool,
    ) -> Result<Accepted, RoleCommandError> {
        let tolerance = if force { Tolerance::Forced } else { Tolerance::Strict };
        self.members[group].switch_over(now_us, to, tolerance)
    }

    /// Adopts `offer` as soon as all nodes in service have made the same offer. The workers must already have it.
    pub fn offer(&mut self, now_us: u64, offer: Offer, origin: Origin) {
        self.rollout.offer(now_us, offer, origin, &mut self.members);
        self.rollout.step(now_us, &mut self.members);
    }

    /// Records why the last reload failed, or that it succeeded.
    pub fn note_reload(&mut self, now_us: u64, error: Option<String>) {
        self.rollout.note_reload(now_us, error, &mut self.members[0]);
        self.rollout.step(now_us, &mut self.members);
    }

    #[must_use]
    pub fn reload_view(&self, now_us: u64) -> ReloadView {
        self.rollout.reload_view(now_us, &self.members[0].standing())
    }

    /// Returns the outcome that a reload of this file would have.
    #[must_use]
    pub fn preview_reload(&self, now_us: u64, offer: Offer, file: FileStamp) -> Outcome {
        self.rollout.preview(now_us, &self.members[0].standing(), offer, file)
    }

    #[must_use]
    pub fn history(&self) -> &History {
        self.rollout.history()
    }

    #[must_use]
    pub fn has_action(&self) -> bool {
        self.rollout.has_action()
    }

    /// Removes and returns the next action. The caller must execute the actions in order.
    pub fn take_action(&mut self) -> Option<Action> {
        self.rollout.take_action()
    }

    /// Reports the outcome of an action. It is ignored if the rollout has moved on.
    pub fn respond(&mut self, now_us: u64, ticket: Ticket, outcome: Result<(), String>) {
        self.rollout.respond(ticket, outcome);
        self.rollout.step(now_us, &mut self.members);
    }

    /// Records whether the LAN NIC has a carrier. At startup, a carrier is assumed to be present.
    pub fn note_carrier(&mut self, now_us: u64, has_carrier: bool) {
        self.members.iter_mut().for_each(|member| member.note_carrier(now_us, has_carrier));
    }

    pub fn note_negotiation(&mut self, now_us: u64, is_negotiating: bool) {
        self.members.iter_mut().for_each(|member| member.note_negotiation(now_us, is_negotiating));
    }

    /// Records whether the NICs of all further networks have a carrier.
    pub fn note_network_carrier(&mut self, has_carrier: bool) {
        for member in &mut self.members {
            member.fitness_mut().lacks_network_carrier = !has_carrier;
        }
    }

    /// Records whether `node.claim` has moved the VIPs to this node. A cluster with that command has only one group.
    pub fn note_claim(&mut self, has_succeeded: bool) {
        self.members[0].fitness_mut().has_failed_claim = !has_succeeded;
    }

    /// Records the latest results of probing the host's routing and firewall.
    pub fn note_paths(&mut self, results: PathResults) {
        self.members.iter_mut().for_each(|member| member.note_paths(results));
    }

    /// Records the host's paths to some clients. Host mode has only one group.
    pub fn note_clients(&mut self, sample: &Sample) {
        self.members[0].note_clients(sample);
    }

    /// Returns the peers' paths to some clients.
    #[must_use]
    pub fn client_listings(&self, now_us: u64) -> Listings {
        self.members[0].client_listings(now_us)
    }

    /// Records the host's BGP sessions in routed mode. They take effect with the next heartbeat.
    pub fn note_sessions(&mut self, sessions: Sessions) {
        for routing in self.members.iter_mut().filter_map(|member| member.routing.as_mut()) {
            routing.uplink.sessions = sessions;
        }
    }

    /// Records in the register that the connections have ended, in each group whose only holder was this node, so that
    /// no other node waits for it. Repeat this until it returns true. The node must not be polled again.
    pub fn record_stop(&mut self) -> bool {
        self.members.iter_mut().map(Member::record_stop).filter(|is_done| !is_done).count() == 0
    }

    /// Returns whether the caller must test the node's network, and pass the results to [`Self::note_connectivity`].
    #[must_use]
    pub fn tests_connectivity(&self) -> bool {
        self.members.iter().any(Member::tests_connectivity)
    }

    pub fn note_connectivity(&mut self, now_us: u64, is_connected: bool) {
        self.members.iter_mut().for_each(|member| member.note_connectivity(now_us, is_connected));
    }

    /// Returns whether the caller must measure the packet loss, and pass the results to [`Self::note_loss`].
    #[must_use]
    pub fn tests_loss(&self) -> bool {
        self.members.iter().any(Member::tests_loss)
    }

    pub fn note_loss(&mut self, counts: ProbeCounts) {
        self.members.iter_mut().for_each(|member| member.note_loss(counts));
    }

    /// Returns whether a cold start is waiting for the probes of the VIPs.
    #[must_use]
    pub fn probes_vips(&self) -> bool {
        self.members.iter().any(Member::probes_vips)
    }

    /// Treats `incarnation` as dead without proof, so that this node stops waiting for it and can start fresh.
    pub fn assume_ended(&mut self, incarnation: Incarnation) {
        self.members.iter_mut().for_each(|member| member.assume_ended(incarnation));
    }

    /// Replaces the keys. The first key is used for encryption, and all keys are accepted for decryption.
    pub fn change_keys(&mut self, keys: &KeyRing) {
        self.members.iter_mut().for_each(|member| member.peers_mut().change_keys(keys));
    }

    /// Supplies the randomness for a group's key exchanges. Call this before the first poll, even without
    /// `forward_secrecy`, because a peer may request an exchange. `seed` must be secret, and must not be used again.
    pub fn seed_key_exchange(&mut self, group: usize, seed: &[u8; 32]) {
        self.members[group].peers_mut().exchanges.seed(seed);
    }

    /// Returns the secrets for the logs that the directive marks as [`contract::PeerLog::forward_secret`].
    #[must_use]
    pub fn link_secrets(&self, group: usize) -> &LinkSecrets {
        self.members[group].peers().exchanges.secrets()
    }

    /// Passes on what the shards of a primary have decided. The next poll records it.
    pub fn observe(&mut self, group: usize, observation: Observation) {
        self.keepers[group].observe(observation);
        self.members[group].wake();
    }

    /// Records an operator's command that the group's shards have executed. It then outranks any earlier one, even if
    /// that is known only to an absent node.
    pub fn give(&mut self, group: usize, command: Command) {
        self.keepers[group].give(command);
        self.members[group].wake();
    }

    /// Returns the workers' orders if they have changed since the last call.
    pub fn take_orders(&mut self, group: usize) -> Option<Arc<Orders>> {
        self.keepers[group].take_orders()
    }

    /// Returns what to store if that has changed since the last call. The caller must finish the writes in order.
    pub fn take_write(&mut self, group: usize) -> Option<Write> {
        self.keepers[group].take_write(group)
    }

    pub fn note_written(&mut self, now_us: u64, write: &Write) {
        self.keepers[write.group].note_written(now_us, write);
        self.members[write.group].wake();
    }

    #[must_use]
    pub fn decisions(&self, now_us: u64, group: usize) -> Progress {
        self.keepers[group].progress(now_us, &self.members[group])
    }

    /// Offers this node's TLS client CAs and revocation lists to its peers.
    pub fn set_client_trust(&mut self, now_us: u64, own: ClientTrust) {
        self.trust.set(now_us, own, self.members[0].wake());
    }

    /// Returns whether the services that require client certificates must fail all handshakes.
    #[inline]
    #[must_use]
    pub fn refuses_clients(&self) -> bool {
        self.trust.refuses_clients()
    }

    /// Returns whether this node is a primary that has missed no edit of the client CAs.
    #[must_use]
    pub fn may_confirm_client_trust(&self) -> bool {
        self.trust.may_confirm()
    }

    /// Returns the version that the client CAs need, if this node is serving and refuses clients.
    #[must_use]
    pub fn required_client_trust_us(&self) -> Option<u64> {
        self.trust.is_holding().then(|| self.trust.required_us())
    }

    /// Returns a peer's document for [`Self::set_client_trust`], once per version that differs from this node's.
    pub fn take_client_trust(&mut self) -> Option<Vec<u8>> {
        self.trust.received.take()
    }

    /// Returns whether every other node has this node's client CAs and revocation lists, or can know that it lacks them.
    #[must_use]
    pub fn shares_client_trust(&self, now_us: u64) -> bool {
        self.trust.is_settled(now_us, &self.members[0])
    }

    /// Sends a command to the group's primary. [`Self::take_command_outcome`] returns the outcome within a second.
    ///
    /// Returns false if the command is too long, or no reachable primary runs this release.
    pub fn send_command(&mut self, now_us: u64, group: usize, text: Vec<u8>) -> bool {
        self.members[group].wake().send_command(now_us, text)
    }

    /// Returns whether the primary executed the last command, or `None` if the outcome is not yet known.
    pub fn take_command_outcome(&mut self, group: usize) -> Option<bool> {
        self.members[group].peers_mut().commands.take_outcome()
    }

    /// Returns the next command received from a peer. Pass its outcome to [`Self::finish_command`].
    pub fn take_command(&mut self, group: usize) -> Option<(CommandId, Vec<u8>)> {
        self.members[group].peers_mut().commands.take_received()
    }

    /// Notifies the sender of a command whether it was executed.
    pub fn finish_command(&mut self, group: usize, id: CommandId, done: bool) {
        self.members[group].wake().commands.finish(id, done);
    }
}
