//! The register's status, for operators.

use admin::{EtcdStatus, RegisterStatus, VoterStatus, VotingStatus};
use quorum::Role;
use tokio::sync::watch;

#[derive(Debug)]
pub enum Health {
    Raft(watch::Receiver<quorum::thread::Status>),
    /// One receiver per group.
    Etcd(Vec<watch::Receiver<etcd::thread::Status>>),
}

impl Health {
    /// Returns the current status. With multiple etcd keys, the first key that has a problem is shown, if any.
    pub fn status(&self) -> RegisterStatus {
        match self {
            Self::Raft(voter) => RegisterStatus::Raft(voting(&voter.borrow())),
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
    let other = |(name, reachable): &(controlplane::NodeName, bool)| VoterStatus {
        name: name.to_string(),
        heard: *reachable,
    };
    VotingStatus {
        role: role.into(),
        leader: state.leader.map(|leader| leader.to_string()),
        term: state.term,
        others: voter.peers.iter().map(other).collect(),
        datagrams_refused: voter.datagrams_refused,
        state_version: 0,
    }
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
