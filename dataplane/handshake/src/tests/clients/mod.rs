//! Client certificates, compared with HAProxy and nginx.

mod case;
mod cost;
mod pki;
mod proxies;
mod table;

use super::*;
use case::Case;
use pki::*;
use table::Verdict;

#[test]
fn verdicts_match_the_table() {
    let mut wrong = Vec::new();
    for (index, (name, case, verdict)) in table::rows().into_iter().enumerate() {
        if case.build().connect(VERSIONS[index % 2]).is_some() != (verdict == Verdict::Admit) {
            wrong.push(format!("{name}: expected {verdict:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "needs haproxy, nginx and its stream module"]
fn haproxy_and_nginx_confirm_the_table() {
    let rows = table::rows().into_iter().map(|(name, case, verdict)| (name, case, Some(verdict)));
    let combinations = (0..1000).map(table::combination).map(|(name, case)| (name, case, None));
    let (rows, mut wrong) = (rows.chain(combinations).collect::<Vec<_>>(), Vec::new());
    for batch in rows.chunks(250) {
        let versions = VERSIONS.into_iter().rev().cycle();
        let setups: Vec<_> = batch.iter().map(|(_, case, _)| case.build()).zip(versions).collect();
        for (index, others) in proxies::admit(&setups).into_iter().enumerate() {
            let ((name, _, expected), (setup, version)) = (&batch[index], &setups[index]);
            let own = setup.connect(*version).is_some();
            let is_right = match expected {
                Some(Verdict::Admit) => own && others == [true; 2],
                Some(Verdict::Refuse) => !own && others == [false; 2],
                Some(Verdict::AsNewerOpenSsl) => !own,
                Some(_) => !own && others.contains(&true),
                None => !own || others.contains(&true),
            };
            if !is_right {
                wrong.push(format!(
                    "{name}: expected {expected:?}; admitted: {own}, by the others: {others:?}"
                ));
            }
        }
    }
    println!("compared {} cases", rows.len());
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_pinned_certificate_admits_only_itself() {
    let [pinned, mut impostor] = [(); 2].map(|()| Case::new("b").build());
    impostor.ca = pinned.ca;
    assert_eq!(impostor.connect(Version::Tls13), None);
    impostor.identity.cert = pinned.identity.cert;
    assert_eq!(VERSIONS.map(|version| impostor.connect(version)), [None, None]);
}

#[test]
fn the_last_common_name_identifies_the_client() {
    let (printable, teletex, bmp) = (0x13, 0x14, 0x1e);
    for (tag, value, expected) in [
        (UTF8, "zoë".as_bytes(), Some("zoë")),
        (IA5, b"a@b", Some("a@b")),
        (printable, b"a_b", Some("a_b")),
        (teletex, b"zo\xeb", Some("zoë")),
        (bmp, b"\0z\0o\0\xeb", Some("zoë")),
        (UTF8, b"zo\xeb", None),
        (3, b"\0x", None),
    ] {
        let mut case = Case::new("sl");
        case[0].name.extend(attribute(COMMON_NAME, tag, value));
        let details = case.build().connect(Version::Tls13);
        assert_eq!(details.map(|it| it.client_name.unwrap()).as_deref(), expected);
    }
}

#[test]
fn a_ticket_expires_with_any_certificate_or_list_of_the_path() {
    for (index, is_list) in [(1, false), (2, false), (3, false), (0, true), (1, true), (2, true)] {
        let mut case = Case::new("ssll");
        match is_list {
            true => case.lists(index)[0].validity[1] = 100,
            false => case[index].validity[1] = 100,
        }
        let setup = case.build();
        for config in VERSIONS.map(|version| setup.client(version)) {
            let resumed = [0, 100, 101].map(|offset| {
                let result = Client::new(&config).finish_on_new_nodes(|| {
                    let node = setup.files().node().with_keys(&[1]);
                    node.clock.set(time(offset));
                    node
                });
                result.ok().map(|established| established.details.is_resumed)
            });
            assert_eq!(resumed, [Some(false), Some(true), None], "{index}, {is_list}");
        }
    }
}

#[test]
fn a_ticket_does_not_outlive_a_revocation() {
    for version in VERSIONS {
        let mut case = Case { checks_revocation: true, ..Case::new("sll") };
        let mut setup = case.build();
        let (config, mut node) = (setup.client(version), setup.files().node().with_keys(&[1]));
        node.clock.set(time(0));
        for is_resumed in [false, true] {
            assert_eq!(Client::new(&config).finish(&mut node).unwrap().is_resumed, is_resumed);
        }
        case.lists(1)[0].revoked = vec![case[1].serial];
        setup.crl = case.build().crl;
        node.install(&setup.files());
        assert_eq!(
            Client::new(&config).finish(&mut node),
            Err(TlsFailure::ClientCertificateRevoked)
        );
    }
}

#[test]
fn warnings_explain_why_clients_are_or_will_be_refused() {
    type Change = fn(&mut Case);
    let cases: [(Change, &[&str]); 12] = [
        (|c| c.checks_revocation = true, &[]),
        (|c| c.lists(0).push(List::new([-9, -1], &[])), &[]),
        (|c| c.entries[2].twin = Some(Subject { validity: [-9, -1], ..c[2].reissued() }), &[]),
        (|c| c[2].validity[1] = 14 * DAY, &["ca.pem expires within 14 days"]),
        (|c| c.lists(0)[0].validity[1] = DAY, &["crl.pem expires within 14 days"]),
        (
            |c| c.lists(0)[0].validity[1] = -1,
            &["crl.pem expired at", "list is missing, has expired"],
        ),
        (|c| c[1].validity[0] = 1, &["are refused: it is not valid yet"]),
        (|c| c.entries[2].is_listed = false, &["including the self-signed root"]),
        (|c| c[1].extensions.clear(), &["it is not a CA"]),
        (|c| c[2].key = Key::rsa_2048("sha1"), &["unsupported signature algorithm"]),
        (|c| c.lists(0)[0].signer = Some(Key::p256()), &["invalid signature"]),
        (|c| c.lists(1)[0].revoked = vec![c[1].serial], &["it has been revoked"]),
    ];
    for (change, expected) in cases {
        let mut case = Case::new("sll");
        change(&mut case);
        let found = case.build().files().load().unwrap().warnings(time(0));
        let is_match = found.iter().zip(expected).all(|(warning, part)| warning.contains(part));
        assert!(is_match && found.len() == expected.len(), "expected {expected:?}: {found:?}");
    }
}
