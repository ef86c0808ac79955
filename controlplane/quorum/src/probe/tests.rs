use std::collections::BTreeMap;
use std::path::Path;

use contract::{Epoch, MAX_GROUPS};
use controlplane::NodeName;

use super::*;
use crate::Key;
use crate::roster::Roster;
use crate::thread::Prepared;

const NAMES: [&str; 3] = ["a", "b", "witness"];

/// Returns the setups of two nodes and their witness, on free loopback ports.
fn setups(directory: &Path) -> [Setup; 3] {
    let sockets = NAMES.map(|name| (name, UdpSocket::bind("127.0.0.1:0").unwrap()));
    let voters =
        sockets.map(|(name, socket)| (NodeName::new(name).unwrap(), socket.local_addr().unwrap()));

    voters.map(|(me, address)| Setup {
        cluster: "test".to_owned(),
        key: Key::derive("test", b"secret"),
        me,
        address,
        peers: voters.into_iter().filter(|(name, _)| *name != me).collect(),
        witness: Some(voters[2].0),
        directory: directory.join(me.as_str()),
        init: false,
        incarnation: address.port().into(),
    })
}

fn store_earlier_register(setup: &Setup) {
    let others = setup.peers.iter().map(|(name, _)| *name);
    let ids: BTreeMap<_, _> = [setup.me].into_iter().chain(others).zip(1..).collect();
    let log = Log::blank(setup.voters(), 1)
        .with_roster(Roster { origin: 1, ids }, [Epoch(7); MAX_GROUPS]);
    StateFile::create(&setup.directory, &log.encode()).unwrap();
}

fn probe(prepare: impl Fn(&Setup, &Setup)) -> Result<(), ProbeError> {
    let directory = tempfile::tempdir().unwrap();
    let [node, _, witness] = setups(directory.path());
    prepare(&node, &witness);

    let thread = Prepared::new(witness).unwrap().start(Vec::new()).unwrap();
    let result = probe_witness(&node);
    thread.end().unwrap();
    result
}

#[test]
fn only_voters_without_an_earlier_register_pass() {
    probe(|_, _| {}).unwrap();

    let result = probe(|node, _| store_earlier_register(node));
    assert!(matches!(result, Err(ProbeError::UsedHere(_))), "{result:?}");

    let result = probe(|_, witness| store_earlier_register(witness));
    assert!(matches!(result, Err(ProbeError::UsedThere(_))), "{result:?}");
}
