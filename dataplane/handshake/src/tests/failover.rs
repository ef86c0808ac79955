//! Handshakes that move to another worker, or span a reload.

use super::*;
use crate::cache::{Cache, MAX_AGE_SECONDS};
use crate::testing::{CLIENT_REVOKED, CRL, RENEWED, RSA, WILDCARD};

const INTERRUPTED: Result<Details, TlsFailure> = Err(TlsFailure::Interrupted);
const AFTER_RENEWAL: Files<'_> = Files { servers: &[RENEWED], ..PLAIN };

fn begin(version: Version, node: &mut Node) -> Client {
    Client::new(&config(version, None)).begin(node)
}

#[test]
fn a_renewal_affects_only_new_handshakes() {
    for version in VERSIONS {
        let mut node = PLAIN.node();
        let mut old = begin(version, &mut node);
        (0..10).for_each(|_| node.install(&AFTER_RENEWAL));
        let mut new = begin(version, &mut node);
        old.finish(&mut node).unwrap();
        new.finish(&mut node).unwrap();
        assert!(old.received(ECDSA) && new.received(RENEWED));
    }
}

#[test]
fn a_removed_service_remains_for_three_generations() {
    let mut node = PLAIN.node();
    let mut clients = [(); 2].map(|()| begin(Version::Tls13, &mut node));
    let acceptor = Arc::clone(&node.acceptor);
    let install = |name: &str| acceptor.install([(name.into(), PLAIN.load().unwrap())].into());
    ["a", "b", "c"].into_iter().for_each(install);
    clients[0].finish(&mut node).unwrap();
    install("d");
    assert_eq!(clients[1].finish(&mut node), INTERRUPTED);
}

#[test]
fn another_node_needs_the_chosen_certificate() {
    let first = Files { servers: &[WILDCARD], ..PLAIN };
    let mut client = begin(Version::Tls13, &mut first.node());
    assert_eq!(client.finish(&mut PLAIN.node()), INTERRUPTED);

    // This node would have chosen the exact name.
    let mut client = begin(Version::Tls13, &mut first.node());
    client.finish(&mut Files { servers: &[ECDSA, WILDCARD], ..PLAIN }.node()).unwrap();
}

#[test]
fn a_resumed_handshake_needs_neither_the_certificate_nor_the_ticket_key() {
    for version in VERSIONS {
        let (config, mut node) = (config(version, None), PLAIN.node().with_keys(&[1]));
        Client::new(&config).finish(&mut node).unwrap();
        let mut client = Client::new(&config).begin(&mut node);
        assert!(client.finish(&mut AFTER_RENEWAL.node()).unwrap().is_resumed);
    }
}

#[test]
fn a_client_verified_without_a_revocation_list_cannot_finish_with_one() {
    let mut node = MUTUAL.node();
    let client = Client::new(&config(Version::Tls13, Some(CLIENT_REVOKED)));
    let mut client = client.begin(&mut node);
    assert_eq!(client.finish(&mut Files { crl: Some(CRL), ..MUTUAL }.node()), INTERRUPTED);
}

#[test]
fn a_tls12_key_exchange_stays_on_its_worker() {
    let (mut node, mut other) = (PLAIN.node(), PLAIN.node());
    // Both keys have the same ID.
    let (mut moved, mut local) =
        (begin(Version::Tls12, &mut node), begin(Version::Tls12, &mut other));
    assert_eq!(moved.finish(&mut other), INTERRUPTED);
    local.finish(&mut other).unwrap();
}

#[test]
fn ephemeral_keys_are_bounded_in_age_and_number() {
    let mut node = PLAIN.node();
    let mut clients = [(); 2].map(|()| begin(Version::Tls12, &mut node));
    node.clock.set(NOW + MAX_AGE_SECONDS);
    clients[0].finish(&mut node).unwrap();
    node.clock.set(NOW + MAX_AGE_SECONDS + 1);
    assert_eq!(clients[1].finish(&mut node), INTERRUPTED);

    let mut cache = Cache::<char, 2>::default();
    let ids = ['a', 'b', 'c'].map(|value| cache.insert(value, NOW));
    assert_eq!(ids.map(|id| cache.take(id, NOW, |_| true)), [None, Some('b'), Some('c')]);
}

#[test]
fn a_cached_connection_serves_only_its_own_handshake() {
    let (mut node, mut other) = (PLAIN.node(), PLAIN.node());
    let is_cached = |node: &Node| format!("{:?}", node.worker).contains("cache: <1 entries>");
    // Both connections have the same ID.
    let (mut moved, mut local) =
        (begin(Version::Tls13, &mut node), begin(Version::Tls13, &mut other));
    moved.finish(&mut other).unwrap();
    assert!(is_cached(&other));
    local.finish(&mut other).unwrap();
    assert!(!is_cached(&other));
}

#[test]
fn the_private_key_is_neither_recorded_nor_printed() {
    let mut node = Files { servers: &[RSA], ..PLAIN }.node().with_keys(&[171]);
    let client = begin(Version::Tls13, &mut node);
    let key = testing::key(RSA);
    let has_part = |part: &[u8]| client.request.recorded.windows(16).any(|it| it == part);
    assert!(!key.secret_der().chunks_exact(16).any(has_part));
    let printed = format!("{:?}", node.worker);
    assert!(printed.contains("<secret>") && !printed.contains("171, 171"), "{printed}");
}
