//! Builds the status of a peer.

use contract::{Link, Path, PeerIndex};

use super::{Peer, Peers};
use crate::fields::RestartStage;
use crate::message::{Heartbeat, VERSION as CONTROL_VERSION};
use crate::register::View;
use crate::status::{PathStatus, PeerStatus, Versions};

impl Peers {
    pub fn status(&self, now_us: u64, index: PeerIndex, view: &View) -> PeerStatus {
        let peer = &self[index];
        let id = peer.id();
        let beat = peer.heartbeat();
        let fields = beat.map(|beat| beat.fields).unwrap_or_default();
        let second = peer.links().find(|link| *link == Link::Second);
        let keys = |beat: &Heartbeat| beat.keys.iter().map(ToString::to_string).collect();

        // The last heartbeat of an unresponsive peer may be outdated, so its problems are omitted.
        let is_silent = peer.is_silent(now_us);
        let failed_tests = if is_silent { Vec::new() } else { peer.faults().names() };

        PeerStatus {
            file: fields.file,
            restarting: peer.restart_stage(now_us) != RestartStage::None,
            reload_failed: fields.reload_failed,
            name: peer.name.to_string(),
            incarnation: id.map(|id| id.incarnation.to_string()),
            state: beat.map(|beat| format!("{:?}", beat.state).to_lowercase()),
            drained: beat.is_some_and(|beat| beat.drained),
            versions: beat.map(|beat| Versions {
                control: CONTROL_VERSION.into(),
                link: beat.link_version,
                log: beat.log_version,
                snapshot: beat.snapshot_version,
            }),
            in_sync: id.is_some_and(|id| view.has(id)),
            keys: beat.map(keys).unwrap_or_default(),
            link: path_status(now_us, peer, Path::Link(Link::First)),
            second_link: second.map(|link| path_status(now_us, peer, Path::Link(link))),
            active_link: 1 + peer.link() as u8,
            lan: path_status(now_us, peer, Path::Lan),
            failed_tests,
            lan_state: beat.map(|beat| beat.lan).unwrap_or_default(),
        }
    }
}

fn path_status(now_us: u64, peer: &Peer, path: Path) -> PathStatus {
    let detector = peer.detector(path);
    PathStatus {
        heard: peer.is_up(path, now_us),
        last_heard_us_ago: detector.last_seen_us().map(|at_us| now_us.saturating_sub(at_us)),
        timeout_us: detector.timeout_us(),
    }
}
