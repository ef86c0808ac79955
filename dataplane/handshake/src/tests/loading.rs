//! Files, errors and warnings.

use std::os::unix::fs::symlink;

use super::*;
use crate::KeyType;
use crate::testing::*;

const DAY: u64 = 86_400;

/// Returns a server's certificate, intermediate and key.
fn parts(server: &str) -> [String; 3] {
    sections(server).try_into().unwrap()
}

fn load(server: &str) -> Result<Service, LoadError> {
    Files { servers: &[server], ..PLAIN }.load()
}

#[track_caller]
fn assert_error(result: Result<Service, LoadError>, expected: &[&str]) {
    let message = result.unwrap_err().to_string();
    assert!(expected.iter().all(|part| message.contains(part)), "{message}");
}

#[test]
fn certbot_files_load_through_symlinks() {
    let directory = tempfile::tempdir().unwrap();
    let mut settings = write_server(directory.path(), ECDSA);
    for file in settings.cert_files.iter_mut().chain(&mut settings.key_files) {
        let link = file.with_extension("link");
        symlink(std::mem::replace(file, link.clone()), link).unwrap();
    }
    let service = Service::load(&settings, &Environment::default()).unwrap();
    let [info] = service.certificates() else { panic!() };
    assert_eq!(info.file, settings.cert_files[0]);
    assert_eq!(info.names, ["localhost", SERVER_NAME]);
    assert_eq!((info.not_before, info.not_after), (NOT_BEFORE, NOT_AFTER));
    let fingerprint = ring::digest::digest(&ring::digest::SHA256, &chain(ECDSA)[0]);
    assert_eq!(info.fingerprint, fingerprint.as_ref());
}

#[test]
fn every_key_type_loads_in_any_position() {
    let cases = [
        (ECDSA, KeyType::EcdsaP256),
        (RENEWED, KeyType::EcdsaP256),
        (WILDCARD, KeyType::EcdsaP384),
        (ED25519, KeyType::Ed25519),
        (RSA, KeyType::Rsa { bits: 2048 }),
    ];
    for (server, expected) in cases {
        let [leaf, issuer, key] = &parts(server);
        for order in [[key, leaf, issuer], [leaf, key, issuer], [leaf, issuer, key]] {
            let text = order.map(String::as_str).join("comment\n").replace('\n', "\r\n");
            assert_eq!(load(&text).unwrap().certificates()[0].key_type, expected);
        }
    }
}

#[test]
fn an_unreadable_file_is_named() {
    let directory = tempfile::tempdir().unwrap();
    for (file, reason) in [("missing.pem", "No such file"), (".", "not a regular file")] {
        let file = directory.path().join(file);
        let expected = format!("cannot read {}: {reason}", file.display());
        let settings = ServiceSettings { cert_files: vec![file], ..ServiceSettings::default() };
        assert_error(Service::load(&settings, &Environment::default()), &[&expected]);
    }
}

#[test]
fn certificate_errors_name_the_file() {
    let [leaf, issuer, key] = parts(ECDSA);
    let [leaf, issuer, key] = [&*leaf, &issuer, &key];
    let garbage = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let cases: [(&[&str], _); 8] = [
        (&[key], "no certificate in"),
        (&[leaf, issuer], "no private key in"),
        (&[key, &leaf[..200]], "invalid PEM data"),
        (&[leaf, garbage, key], "invalid X.509 certificate"),
        (&[issuer, leaf, key], "out of order"),
        (&[leaf, CA, issuer, key], "out of order"),
        (&[&sections(CLIENT_SELF_SIGNED)[0], leaf, key], "out of order"),
        (&[leaf, &issuer.repeat(120), key], "too large"),
    ];
    for (sections, expected) in cases {
        assert_error(load(&sections.concat()), &[expected, "cert0.pem"]);
    }
    load(&[leaf, issuer, CA, key].concat()).unwrap();
    assert_error(Files { servers: &[], ..PLAIN }.load(), &["set tls_cert_file"]);
}

#[test]
fn the_longest_chain_fits_in_a_flight() {
    let [leaf, issuer, key] = parts(RSA_3072);
    let text = |count| [&*leaf, &issuer.repeat(count), &key].concat();
    let counts: Vec<_> = (0..128).collect();
    let count = counts.partition_point(|&count| load(&text(count)).is_ok()) - 1;
    let longest = text(count);
    for version in VERSIONS {
        let mut node = Files { servers: &[&longest], ..PLAIN }.node();
        let client = Client::new(&config(version, None)).begin(&mut node);
        assert!(client.history[0].1.output.len() > 32 << 10);
    }
    let files = Files { servers: &[&longest], client_ca: Some(&CA.repeat(20)), ..PLAIN };
    assert_error(files.load(), &["ca.pem do not fit"]);
}

#[test]
fn key_errors_name_the_file() {
    let traditional = include_str!("../../testdata/encrypted-traditional.key");
    let cases = [
        (CA, "no private key in"),
        (include_str!("../../testdata/encrypted.key"), "is encrypted"),
        (traditional, "is encrypted"),
        (include_str!("../../testdata/p521.key"), "unsupported private key"),
        (include_str!("../../testdata/rsa6144.key"), "unsupported private key"),
        (RENEWED, "does not match the certificate"),
        (RSA, "does not match the certificate"),
    ];
    for (key, expected) in cases {
        assert_error(Files { keys: &[key], ..PLAIN }.load(), &[expected, "key0.pem"]);
    }
    assert_error(
        load(&[&parts(ECDSA)[0], traditional].concat()),
        &["cert0.pem at line", "is encrypted"],
    );
    assert_error(Files { keys: &[ECDSA, RSA], ..PLAIN }.load(), &["tls_key_file lists 2"]);
}

#[test]
fn client_authority_errors_name_the_file() {
    let garbage = |label| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
    let combined = [CA, CRL].concat();
    let (bad_ca, bad_crl) = (garbage("CERTIFICATE"), garbage("X509 CRL"));
    let cases = [
        (Some(CRL), None, ["no certificate in", "ca.pem"]),
        (Some(&bad_ca), None, ["invalid X.509 certificate", "ca.pem at line 1"]),
        (Some(&combined), None, ["would not be checked", "ca.pem at line 10"]),
        (None, Some(CRL), ["set tls_client_ca_file", "crl.pem"]),
        (Some(CA), Some(CA), ["no revocation list in", "crl.pem"]),
        (Some(CA), Some(&bad_crl), ["invalid revocation list", "crl.pem"]),
    ];
    for (client_ca, crl, expected) in cases {
        assert_error(Files { client_ca, crl, ..PLAIN }.load(), &expected);
    }
}

#[test]
fn warnings_name_the_file_and_the_problem() {
    let [leaf, _, key] = parts(ECDSA);
    let cases = [
        (ECDSA, NOT_BEFORE, None),
        (ECDSA, NOT_AFTER - 14 * DAY - 1, None),
        (RSA, NOW, None),
        (CLIENT_SELF_SIGNED, NOW, None),
        (ECDSA, NOT_AFTER - 14 * DAY, Some("expires within 14 days, at 2120-01-01")),
        (ECDSA, NOT_AFTER, Some("expires within")),
        (ECDSA, NOT_BEFORE - 1, Some("is not valid until 2020-01-01")),
        (EXPIRED, NOW, Some("expired at 2021-01-01")),
        (&(CA.replace("CERTIFICATE", "DH PARAMETERS") + ECDSA), NOW, Some("at line 1 is not used")),
        (&(leaf + &key), NOW, Some("is not followed by its issuer \"CN=Test Intermediate\"")),
    ];
    for (server, now, expected) in cases {
        match (&load(server).unwrap().warnings(now)[..], expected) {
            ([], None) => {}
            ([warning], Some(text)) if warning.contains(&format!("cert0.pem {text}")) => {}
            other => panic!("{other:?}"),
        }
    }
}
