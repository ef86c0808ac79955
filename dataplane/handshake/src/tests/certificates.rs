//! The choice of the server's certificate, and the verification of the client's.

use rustls::client::ResolvesClientCert;
use rustls::crypto::ring::{cipher_suite, kx_group, sign};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, Error};

use super::*;
use crate::testing::*;

#[test]
fn the_server_name_and_key_type_choose_the_certificate() {
    let cases: [(&[&str], &str, &str); 7] = [
        (&[WILDCARD, RSA, ECDSA], SERVER_NAME, ECDSA),
        (&[WILDCARD, RSA], SERVER_NAME, RSA),
        (&[ECDSA, WILDCARD], "MAIL.example.test", WILDCARD),
        (&[ECDSA, ED25519], "other.test", ED25519),
        (&[RSA, WILDCARD], "localhost", RSA),
        (&[RENEWED, ECDSA], SERVER_NAME, RENEWED),
        (&[ED25519, WILDCARD], SERVER_NAME, WILDCARD),
    ];
    for (index, (servers, name, expected)) in cases.into_iter().enumerate() {
        let mut node = Files { servers, ..PLAIN }.node();
        for version in VERSIONS {
            let mut client = Client::for_name(&config(version, None), name);
            assert_eq!(client.finish(&mut node).unwrap().server_name, name.to_lowercase());
            assert!(client.received(expected), "case {index}");
        }
    }
}

#[test]
fn the_first_certificate_is_the_default() {
    let mut node = Files { servers: &[ECDSA, WILDCARD], ..PLAIN }.node();
    let mut config = config(Version::Tls13, None);
    // A wildcard covers only one label.
    for name in ["a.b.example.test", "example.test"] {
        let mut client = Client::for_name(&config, name);
        assert_eq!(client.finish(&mut node), Err(TlsFailure::CertificateRejected));
        assert!(client.error.unwrap().to_string().contains(SERVER_NAME));
    }
    config.enable_sni = false;
    let mut client = Client::new(&config);
    assert_eq!(client.finish(&mut node).unwrap().server_name, "");
    assert!(client.received(ECDSA));
}

#[test]
fn a_client_that_supports_only_rsa_needs_an_rsa_certificate() {
    let suites = vec![cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256];
    let environment = environment(|provider| provider.cipher_suites = suites);
    let mut config = client_config(&environment, Version::Tls12, None);
    for has_sni in [true, false] {
        config.enable_sni = has_sni;
        let mut client = Client::new(&config);
        client.finish(&mut Files { servers: &[ECDSA, RSA], ..PLAIN }.node()).unwrap();
        assert!(client.received(RSA));
    }
    let mut client = Client::new(&config);
    assert_eq!(client.finish(&mut PLAIN.node()), Err(TlsFailure::NoCertificate));
    assert_eq!(client.error, Some(Error::AlertReceived(AlertDescription::HandshakeFailure)));
}

#[test]
fn the_groups_of_a_tls12_client_restrict_the_curve() {
    let cases: [(_, &[&str], _); 3] = [
        (Version::Tls12, &[ECDSA, RSA], RSA),
        (Version::Tls12, &[ECDSA, ED25519], ECDSA),
        (Version::Tls13, &[ECDSA, RSA], ECDSA),
    ];
    for (version, servers, expected) in cases {
        let environment = environment(|provider| {
            provider.kx_groups = vec![kx_group::X25519];
            provider.cipher_suites.retain(|it| it.tls13().is_some() == (version == Version::Tls13));
        });
        let mut client = Client::new(&client_config(&environment, version, None));
        client.finish(&mut Files { servers, ..PLAIN }.node()).unwrap();
        assert!(client.received(expected), "{version:?}");
    }
}

#[test]
fn a_client_certificate_is_verified() {
    let cases = [
        (Some(CLIENT), Ok(Some("alice".to_owned()))),
        (None, Err(TlsFailure::ClientCertificateMissing)),
        (Some(CLIENT_SELF_SIGNED), Err(TlsFailure::ClientCertificateInvalid)),
        (Some(CLIENT_EXPIRED), Err(TlsFailure::ClientCertificateExpired)),
        (Some(CLIENT_REVOKED), Err(TlsFailure::ClientCertificateRevoked)),
    ];
    for version in VERSIONS {
        for (identity, expected) in &cases {
            let mut client = Client::new(&config(version, *identity));
            let result = client.finish_on_new_nodes(|| Files { crl: Some(CRL), ..MUTUAL }.node());
            assert_eq!(&result.map(|it| it.details.client_name), expected);
            assert_eq!(matches!(client.error, Some(Error::AlertReceived(_))), expected.is_err());
        }
    }
}

#[test]
fn a_client_must_have_the_key_of_its_certificate() {
    let wrong_key = sign::any_supported_type(&key(CLIENT_SELF_SIGNED)).unwrap();
    let identity = SingleCertAndKey::from(CertifiedKey::new(chain(CLIENT), wrong_key));
    let identity: Arc<dyn ResolvesClientCert> = Arc::new(identity);
    for version in VERSIONS {
        let mut config = config(version, None);
        config.client_auth_cert_resolver = Arc::clone(&identity);
        let result = Client::new(&config).finish(&mut MUTUAL.node());
        assert_eq!(result, Err(TlsFailure::ClientCertificateInvalid));
    }
}

#[test]
fn a_trailing_dot_is_removed_from_the_server_name() {
    // A rustls client never sends the dot, so it is patched into the hello.
    let mut client = Client::for_name(&config(Version::Tls13, None), "localhostx");
    client.flush();
    let start = client.in_transit.windows(10).position(|bytes| bytes == b"localhostx").unwrap();
    client.in_transit[start + 9] = b'.';
    let builder = rustls::ServerConfig::builder_with_provider(environment(|_| {}).provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = builder.with_single_cert(chain(ECDSA), key(ECDSA)).unwrap();
    let mut server = rustls::ServerConnection::new(Arc::new(config)).unwrap();
    server.read_tls(&mut &client.in_transit[..]).unwrap();
    server.process_new_packets().unwrap();
    assert_eq!(crate::outcome::details(&server).unwrap().server_name, "localhost");
}
