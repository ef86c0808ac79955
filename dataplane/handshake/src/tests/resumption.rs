//! Session tickets.

use super::*;
use crate::testing::{CLIENT, CLIENT_EXPIRED, CLIENT_SELF_SIGNED, CRL, EXPIRED_AT};
use crate::tickets::LIFETIME_SECONDS;

/// Returns whether a ticket from `issuer` resumes a session on `other`.
fn resumes(version: Version, issuer: &mut Node, other: &mut Node) -> bool {
    let config = config(version, Some(CLIENT));
    assert!(!Client::new(&config).finish(issuer).unwrap().is_resumed);
    Client::new(&config).finish(other).unwrap().is_resumed
}

#[test]
fn a_ticket_carries_the_client_name_to_another_node() {
    for version in VERSIONS {
        let config = config(version, Some(CLIENT));
        for is_resumed in [false, true, true] {
            let start = || MUTUAL.node().with_keys(&[1]);
            let details = Client::new(&config).finish_on_new_nodes(start).unwrap().details;
            assert_eq!(details.is_resumed, is_resumed);
            assert_eq!(details.client_name.as_deref(), Some("alice"));
        }
    }
}

#[test]
fn a_ticket_is_bound_to_the_service_name() {
    for version in VERSIONS {
        let (config, mut node) = (config(version, None), PLAIN.node().with_keys(&[1]));
        Client::new(&config).finish(&mut node).unwrap();
        node.acceptor.install([("other".into(), PLAIN.load().unwrap())].into());
        let mut client = Client::new(&config);
        client.request.service = "other".into();
        assert!(!client.finish(&mut node).unwrap().is_resumed);
    }
}

#[test]
fn a_ticket_is_bound_to_the_client_authorities_and_revocation_lists() {
    let authorities = [CA, CLIENT_SELF_SIGNED].concat();
    let others = [
        PLAIN,
        Files { crl: Some(CRL), ..MUTUAL },
        Files { client_ca: Some(&authorities), ..PLAIN },
    ];
    for version in VERSIONS {
        for other in &others {
            let [mut issuer, mut node] = [other, &MUTUAL].map(|files| files.node().with_keys(&[1]));
            assert!(!resumes(version, &mut issuer, &mut node));
        }
    }
}

#[test]
fn the_newest_key_of_the_lowest_group_encrypts_and_all_keys_decrypt() {
    for version in VERSIONS {
        let mut issuer = PLAIN.node();
        issuer.set_keys(2, &[4]);
        issuer.set_keys(1, &[2, 1]);
        issuer.set_keys(0, &[]);
        let mut other = PLAIN.node().with_keys(&[4, 1]);
        assert!(!resumes(version, &mut issuer, &mut other));
        other.set_keys(7, &[3, 2]);
        assert!(resumes(version, &mut issuer, &mut other));
        other.set_keys(7, &[5, 3]);
        assert!(!resumes(version, &mut issuer, &mut other));
    }
}

#[test]
fn no_ticket_is_issued_without_a_key() {
    for (keys, tickets) in [(&[][..], 0), (&[1], 1)] {
        let mut client = Client::new(&config(Version::Tls13, None));
        client.finish(&mut PLAIN.node().with_keys(keys)).unwrap();
        assert_eq!(client.tls.tls13_tickets_received(), tickets);
    }
}

#[test]
fn resumption_does_not_extend_the_lifetime() {
    for version in VERSIONS {
        let (config, mut node) = (config(version, None), PLAIN.node().with_keys(&[1]));
        let resumed =
            [0, LIFETIME_SECONDS, LIFETIME_SECONDS + 1, LIFETIME_SECONDS + 2].map(|age| {
                node.clock.set(NOW + age);
                Client::new(&config).finish(&mut node).unwrap().is_resumed
            });
        assert_eq!(resumed, [false, true, false, true]);
    }
}

#[test]
fn a_ticket_expires_with_the_client_certificate() {
    for version in VERSIONS {
        let config = config(version, Some(CLIENT_EXPIRED));
        let mut node = MUTUAL.node().with_keys(&[1]);
        let resumed = [EXPIRED_AT - 1, EXPIRED_AT, EXPIRED_AT + 1].map(|now| {
            node.clock.set(now);
            Client::new(&config).finish(&mut node).map(|details| details.is_resumed)
        });
        assert_eq!(resumed, [Ok(false), Ok(true), Err(TlsFailure::ClientCertificateExpired)]);
    }
}

#[test]
fn disabled_tickets_are_neither_issued_nor_accepted() {
    for version in VERSIONS {
        let files = [PLAIN, Files { disables_tickets: true, ..PLAIN }];
        let [mut on, mut off] = files.map(|files| files.node().with_keys(&[1]));
        assert!(!resumes(version, &mut off, &mut on));
        assert!(!resumes(version, &mut on, &mut off));
    }
}
