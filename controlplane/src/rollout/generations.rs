//! Updates the node's [history](super::history) from its file and its peers' heartbeats.

use contract::MAX_PEERS;

use super::{FileStamp, Rollout};
use crate::events::Event;
use crate::member::Member;
use crate::message::Heartbeat;
use crate::peers::Peers;
use crate::register::Register;

impl Rollout {
    pub(super) fn update_history<R: Register>(&mut self, now_us: u64, first: &mut Member<R>) {
        let peers = first.peers();
        let running = peers.identity();
        let holds_service = first.standing().state.holds_service();
        let beats = || peers.reachable(now_us).map(|(_, beat)| beat);
        let is_same = |beat: &&Heartbeat| beat.config_digest == *running.config.digest();

        let shared = beats().filter(is_same).filter_map(|beat| beat.fields.version.in_effect());
        self.history.settle(shared.max(), holds_service);
        if let Some(primary) = beats().find(|beat| !holds_service && peers.is_selected_by(beat)) {
            self.history.succeed(primary.fields.version.generation);
        }

        let runs_file = self.offers.file().map(|file| file.offer.config == running.config);
        self.history.compare_file(runs_file, running.source.as_ref().map(|source| source.text()));

        // A forced file must also win a cold start. After an automatic restart, however, the
        // node may merely not have seen the primary yet.
        self.outrank_returning_peers(now_us, peers);
        let is_unopposed = self.absent_since_force.is_some()
            && beats().all(|beat| is_same(&beat) || !beat.state.holds_service());
        if holds_service || is_unopposed {
            self.history.commit_force();
        }
        self.offers.note_generation(self.history.version().generation);

        let is_outdated = runs_file.is_some() && self.history.is_file_outdated();
        if !std::mem::replace(&mut self.has_reported_outdated, is_outdated) && is_outdated {
            first.log(now_us, Event::FileOutdated);
        }
    }

    /// Makes the file newer than any configuration that a peer has reported, or has got by now.
    pub(super) fn force_file(&mut self, now_us: u64, file: FileStamp, peers: &Peers) {
        let reported = peers
            .iter()
            .filter_map(|peer| peer.heartbeat())
            .map(|beat| beat.fields.version.generation);
        self.history.force_file_after(reported.fold(file.changed_ms, u64::max));

        let mut absent = [false; MAX_PEERS];
        for (is_absent, peer) in absent.iter_mut().zip(peers.iter()) {
            *is_absent = peer.is_silent(now_us);
        }
        self.absent_since_force = Some(absent);
    }

    /// A peer that has been down since the file was forced has nothing newer, whatever its clock showed.
    fn outrank_returning_peers(&mut self, now_us: u64, peers: &Peers) {
        let Some(absent) = &mut self.absent_since_force else { return };

        for (index, beat) in peers.reachable(now_us) {
            let has_returned = std::mem::take(&mut absent[index.as_usize()]);
            let seems_newer = beat.fields.version.generation >= self.history.file_generation();
            if has_returned
                && seems_newer
                && beat.state.holds_nothing()
                && !self.history.is_file_outdated()
            {
                self.history.force_file_after(beat.fields.version.generation);
            }
        }
    }
}
