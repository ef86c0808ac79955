//! The admin API's access to the register thread.

use admin::{EtcdStatus, RegisterStatus, VoterStatus, VotingStatus};
use config::Register;
use quorum::{PeerState, Role, thread::Addresses};
use tokio::sync::watch;

#[derive(Debug)]
pub enum Handle {
    Raft(watch::Receiver<quorum::thread::Status>, Addresses),
    /// One receiver per group.
    Etcd(Vec<watch::Receiver<etcd::thread::Status>>),
}

impl Handle {
    /// Applies the addresses of the other voters.
    pub fn set_addresses(&self, register: &Register) {
        if let (Self::Raft(_, addresses), Register::Raft(raft)) = (self, register) {
            addresses.send_replace(super::other_voters(raft));
        }
    }

    /// Returns the current status. With multiple etcd keys, the first key that has a problem is shown, if any.
    pub fn status(&self) -> RegisterStatus {
        match self {
            Self::Raft(voter, _) => RegisterStatus::Raft(voting(&voter.borrow())),
            Self::Etcd(keys) => {
                let failing = keys.iter().find(|key| key.borrow().problem.is_some());
                RegisterStatus::Etcd(etcd_status(&failing.unwrap_or(&keys[0]).borrow()))
            }
        }
    }
}

fn voting(voter: &quorum::thread::Status) -> VotingStatus {
    let state = &voter.raft_status;
    let role = match state.role {
        Role::Leader => "leader",
        Role::Candidate => "candidate",
        Role::Follower => "follower",
    };
    let other = |(name, peer): &(controlplane::NodeName, PeerState)| VoterStatus {
        name: name.to_string(),
        heard: *peer != PeerState::Unreachable,
        problem: problem(*peer, voter).map(Into::into),
    };
    VotingStatus {
        role: role.into(),
        leader: state.leader.map(|leader| leader.to_string()),
        term: state.term,
        others: voter.peers.iter().map(other).collect(),
        datagrams_refused: voter.datagrams_refused,
        state_version: state.state_version,
        problem: voter.obstacle.map(|obstacle| obstacle.to_string()),
    }
}

fn problem(peer: PeerState, voter: &quorum::thread::Status) -> Option<&'static str> {
    Some(match peer {
        PeerState::Voting | PeerState::Unreachable => return None,
        PeerState::FailedDisk => "it cannot write register.state; repair its disk",
        PeerState::OneWay => "it does not receive this node's messages; check its firewall",
        PeerState::Joining if !voter.raft_status.is_member => "this node does not vote yet",
        PeerState::Joining => "it votes once a majority of the voters has admitted it",
        PeerState::Foreign => {
            "it belongs to another register; this resolves itself once all voters are running"
        }
    })
}

fn etcd_status(status: &etcd::thread::Status) -> EtcdStatus {
    EtcdStatus {
        key: status.key.clone(),
        endpoint: status.endpoint.clone(),
        problem: status.problem.clone(),
        answered_us_ago: status.last_response.map(|at| at.elapsed().as_micros() as u64),
        watches: status.watching,
        view: status.view.to_json(),
        requests: status.requests,
        failures: status.failures,
    }
}
