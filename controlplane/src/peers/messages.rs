//! Receives and sends control messages.

use contract::{Incarnation, Path, PeerIndex};

use crate::events::{Event, EventQueue};
use crate::identity::{NodeId, NodeName};
use crate::message::{Body, CHUNK_BYTES, Datagram, Heartbeat, ManifestKind, Message, MessageError};
use crate::node_state::NodeState;

use super::peer::SenderKind;
use super::{ManifestFetch, Peers, fetch};

impl Peers {
    /// Accepts a datagram, or rejects and counts it. Returns the sender if the datagram is its newest heartbeat.
    pub fn receive(
        &mut self,
        now_us: u64,
        path: Path,
        datagram: &[u8],
        events: &mut EventQueue,
    ) -> Result<Option<PeerIndex>, MessageError> {
        let result = self.accept(now_us, path, datagram, events);
        self.counters.messages_received += 1;
        if let Err(error) = result {
            if let Some(event) = self.intrusions.note(now_us, path, error) {
                events.push(now_us, event);
            }
            // On a link, the sender may be a serving peer with different keys, so postpone the lone start. On the LAN,
            // any host could have sent the message.
            let on_link = matches!(path, Path::Link(_));
            if on_link && matches!(error, MessageError::UnknownKey(_)) {
                self.last_seen_us = now_us;
                self.unknown_key_us = Some(now_us);
            }
            if let MessageError::Outdated(peer) = error {
                self.note_outdated(now_us, peer, events);
            }

            let counters = &mut self.counters;
            *match error {
                MessageError::Malformed => &mut counters.malformed,
                MessageError::Version(_) | MessageError::Outdated(_) => &mut counters.other_version,
                MessageError::UnknownKey(_) => &mut counters.unknown_key,
                MessageError::Unauthentic => &mut counters.unauthentic,
                MessageError::UnknownNode(_) => &mut counters.strangers,
                MessageError::Replayed => &mut counters.replayed,
                MessageError::StaleIncarnation => &mut counters.former_run,
                MessageError::Reflected => &mut counters.own_reflected,
            } += 1;
        }
        result
    }

    /// Records an outdated heartbeat. Its sender may be serving, so it must not be taken for dead.
    fn note_outdated(&mut self, now_us: u64, peer: NodeName, events: &mut EventQueue) {
        let Some(index) = self.index_of(peer) else { return };
        if !self.is_recent(now_us, self[index].outdated_us) {
            events.push(now_us, Event::OutdatedPeer { peer });
        }

        self.peers[index.as_usize()].outdated_us = Some(now_us);
        self.last_seen_us = now_us;
    }

    /// Decodes a datagram, tracks its sender's incarnation, and handles its body.
    fn accept(
        &mut self,
        now_us: u64,
        path: Path,
        datagram: &[u8],
        events: &mut EventQueue,
    ) -> Result<Option<PeerIndex>, MessageError> {
        let mut opened = Datagram::new();
        let message = Message::decode(datagram, &self.identity.keys, &mut opened)?;
        let peer = message.from;
        if peer == self.identity.id() {
            return Err(MessageError::Reflected);
        }
        let index = self.index_of(peer.name).ok_or(MessageError::UnknownNode(peer.name))?;

        if let Body::Heartbeat(beat) = &message.body
            && beat.fields.availability.is_deaf
        {
            self.last_ignored_us = now_us;
            return Ok(None);
        }

        // Accepting a new incarnation discards the heartbeat that shows the old one as drained.
        let is_planned = self[index].is_drained();
        let me = self.identity.incarnation;
        let sender = self.peers[index.as_usize()].accept(now_us, path, &message, me)?;
        if let SenderKind::Returned(other) | SenderKind::Duplicated(other) = sender {
            self.report_duplicate(now_us, index, peer, other, events);
        }
        if let SenderKind::Duplicated(_) = sender {
            return Err(MessageError::StaleIncarnation);
        }
        self.last_seen_us = now_us;

        match sender {
            SenderKind::Introduction => return Ok(None),
            SenderKind::NewIncarnation { replaces } => {
                self.note_new_incarnation(now_us, index);
                let event = if replaces {
                    Event::PeerRestarted { peer, is_planned }
                } else {
                    Event::PeerDiscovered { peer }
                };
                events.push(now_us, event);
            }
            SenderKind::Returned(_) => {
                self.note_new_incarnation(now_us, index);
                if let Body::Heartbeat(beat) = &message.body {
                    self.exchanges.note_return(index, beat.key_exchange);
                }
            }
            SenderKind::KnownIncarnation | SenderKind::Duplicated(_) => {}
        }

        Ok(self.handle_body(now_us, path, index, message))
    }

    /// Logs that two incarnations of a peer have run at once, unless they were the last two logged.
    fn report_duplicate(
        &mut self,
        now_us: u64,
        index: PeerIndex,
        peer: NodeId,
        other: Incarnation,
        events: &mut EventQueue,
    ) {
        let both = Some([other.0.min(peer.incarnation.0), other.0.max(peer.incarnation.0)]);
        let reported = &mut self.peers[index.as_usize()].duplicates;
        if *reported != both {
            *reported = both;
            events.push(now_us, Event::Duplicate { peer, other });
        }
    }

    /// Drops the state that was shared with the peer's previous incarnation.
    fn note_new_incarnation(&mut self, now_us: u64, index: PeerIndex) {
        self.fetches[index.as_usize()] = ManifestFetch::default();
        self.commands.note_restart(index);
        self.exchanges.note_restart(index);
        self.expedite_heartbeat(now_us);
    }

    /// Handles an accepted message. Returns the sender if the message is its newest heartbeat.
    fn handle_body(
        &mut self,
        now_us: u64,
        path: Path,
        index: PeerIndex,
        message: Message<'_>,
    ) -> Option<PeerIndex> {
        match message.body {
            Body::Heartbeat(mut heartbeat) => {
                self.join_digests(&mut heartbeat);
                let is_newest = self[index].is_newest(message.seq);
                let sender = message.from.incarnation;
                let has_new_key =
                    is_newest && self.exchanges.receive(index, sender, heartbeat.key_exchange);
                if has_new_key {
                    self.expedite_heartbeat(now_us);
                }
                return self.note_heartbeat(index, message.seq, heartbeat).then_some(index);
            }
            Body::ManifestRequest { which: kind, chunk } => {
                // If the queue is full, drop the request; the peer will retransmit it.
                let _ = self.responses.try_push((index, path, kind, chunk));
            }
            Body::ManifestChunk { which: kind, chunk, chunks, bytes } => {
                let fetches = match kind {
                    ManifestKind::Config | ManifestKind::Content => &mut self.fetches,
                    ManifestKind::OfferedConfig | ManifestKind::OfferedContent => {
                        &mut self.offer_fetches
                    }
                    ManifestKind::Source => &mut self.source_fetches,
                    ManifestKind::Decisions => &mut self.documents.decisions.fetches,
                    ManifestKind::ClientTrust => &mut self.documents.client_trust.fetches,
                };
                fetches[index.as_usize()].receive(now_us, kind, chunk, chunks, bytes);
            }
            Body::Command { number, text } => self.commands.receive_command(index, number, text),
            Body::CommandOutcome { number, done } => {
                self.commands.receive_outcome(index, number, done)
            }
        }
        None
    }

    fn note_heartbeat(&mut self, from: PeerIndex, seq: u64, heartbeat: Heartbeat) -> bool {
        if heartbeat.reply_requested {
            // Reply promptly, but limit the rate so that repeated requests cannot cause a flood of heartbeats.
            let soon_us = self.last_heartbeat_us + self.config.heartbeat_us / 8;
            self.next_heartbeat_us = self.next_heartbeat_us.min(soon_us);
        }
        // The peer has reloaded, so any mismatches found earlier are out of date.
        if self[from].heartbeat().is_some_and(|before| before.digests() != heartbeat.digests()) {
            self.fetches[from.as_usize()] = ManifestFetch::default();
        }
        let peer = &mut self.peers[from.as_usize()];
        peer.outdated_us = None;
        peer.store_heartbeat(seq, heartbeat).is_some()
    }

    /// Schedules an immediate heartbeat, for a state change that a peer is waiting for.
    pub fn expedite_heartbeat(&mut self, now_us: u64) {
        self.next_heartbeat_us = now_us;
    }

    /// Returns whether a round of heartbeats is due, and if so schedules the next round.
    pub fn take_heartbeat_due(&mut self, now_us: u64, interval_us: u64) -> bool {
        // The interval may just have become shorter.
        self.next_heartbeat_us = self.next_heartbeat_us.min(self.last_heartbeat_us + interval_us);
        let due = now_us >= self.next_heartbeat_us;
        if due {
            self.counters.heartbeats_sent += 1;
            self.last_heartbeat_us = now_us;
            self.next_heartbeat_us = now_us + interval_us;
        }
        due
    }

    /// Sends the manifest chunks that peers requested, and this node's own chunk requests.
    pub fn send_manifests(&mut self, now_us: u64, emit: &mut impl FnMut(Path, PeerIndex, &[u8])) {
        for (to, path, kind, chunk) in std::mem::take(&mut self.responses) {
            let manifest = match kind {
                ManifestKind::Config => Some(self.identity.config.clone()),
                ManifestKind::Content => Some(self.identity.content.clone()),
                ManifestKind::OfferedConfig => self.offered.clone().map(|[config, _]| config),
                ManifestKind::OfferedContent => self.offered.clone().map(|[_, content]| content),
                ManifestKind::Source => self.identity.source.clone(),
                ManifestKind::Decisions => self.documents.decisions.own.clone(),
                ManifestKind::ClientTrust => self.documents.client_trust.own.clone(),
            };
            let needs_base = self[to].heartbeat().is_some_and(Heartbeat::is_from_last_release);
            let manifest =
                manifest.as_ref().map(|full| if needs_base { full.base() } else { full });
            if let Some(body) = manifest.and_then(|text| fetch::chunk_response(kind, text, chunk)) {
                self.transmit(now_us, to, [path], body, emit);
            }
        }
        for to in self.indices() {
            let requests = [
                &mut self.fetches,
                &mut self.offer_fetches,
                &mut self.source_fetches,
                &mut self.documents.decisions.fetches,
                &mut self.documents.client_trust.fetches,
            ]
            .map(|all| all[to.as_usize()].request(now_us));
            for body in requests.into_iter().flatten() {
                self.transmit(now_us, to, self.config.paths(), body, emit);
            }
        }
    }

    /// Queues a command for the primary. Returns false if it is too long, or no reachable primary runs this release.
    pub fn send_command(&mut self, now_us: u64, text: Vec<u8>) -> bool {
        let primaries = self.reachable(now_us).filter(|(_, beat)| beat.state == NodeState::Primary);
        // The text of a command has no version of its own, so another release could misread it.
        let primary = primaries.max_by_key(|(_, beat)| beat.view.epoch).filter(|(_, beat)| {
            beat.log_version == self.identity.log_version && text.len() <= CHUNK_BYTES
        });
        let Some((to, _)) = primary else { return false };
        self.commands.send(now_us, to, text);
        true
    }

    pub fn send_commands(&mut self, now_us: u64, emit: &mut impl FnMut(Path, PeerIndex, &[u8])) {
        let mut commands = std::mem::take(&mut self.commands);
        commands
            .poll(now_us, |to, body| self.transmit(now_us, to, self.config.paths(), body, emit));
        self.commands = commands;
    }

    pub fn transmit(
        &mut self,
        now_us: u64,
        receiver: PeerIndex,
        paths: impl IntoIterator<Item = Path>,
        mut body: Body<'_>,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) {
        if let Body::Heartbeat(heartbeat) = &mut body {
            self.split_digests(heartbeat);
        }

        self.seq += 1;
        let to = self.peers[receiver.as_usize()].introduced();
        let message =
            Message { from: self.identity.id(), to, seq: self.seq, sent_us: now_us, body };
        let datagram = message.encode(&self.identity.keys);
        paths.into_iter().for_each(|path| emit(path, receiver, &datagram));
    }
}
