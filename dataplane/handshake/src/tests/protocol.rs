//! Versions, ciphers, keys and record boundaries.

use std::cell::RefCell;
use std::io::Write;

use engine::tls::{Cipher, TrafficKeys};
use rustls::crypto::ring::{ALL_CIPHER_SUITES, kx_group};
use rustls::crypto::{
    ActiveKeyExchange, GetRandomFailed, SecureRandom, SharedSecret, SupportedKxGroup,
};
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, ConnectionTrafficSecrets, Error, HandshakeKind, NamedGroup};

use super::*;
use crate::testing::{ED25519, RSA};

fn assert_same_keys(client: Client, server: &Established) {
    let secrets = client.secrets.0.lock().unwrap();
    let keys = |(seq, keys), label: &str| {
        let (cipher, key, iv) = match keys {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (Cipher::Aes128Gcm, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (Cipher::Aes256Gcm, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (Cipher::ChaCha20Poly1305, key, iv)
            }
            _ => unreachable!(),
        };
        match secrets.get(label) {
            Some(secret) => TrafficKeys::tls13(cipher, secret, seq).unwrap(),
            None => TrafficKeys::tls12(cipher, key.as_ref(), iv.as_ref(), seq).unwrap(),
        }
    };
    let extracted = client.tls.dangerous_extract_secrets().unwrap();
    assert_eq!(server.receive, keys(extracted.tx, "CLIENT_TRAFFIC_SECRET_0"));
    assert_eq!(server.send, keys(extracted.rx, "SERVER_TRAFFIC_SECRET_0"));
}

#[test]
fn every_suite_yields_the_keys_of_the_client() {
    let mut names = Vec::new();
    for &suite in ALL_CIPHER_SUITES {
        let version = if suite.tls13().is_some() { Version::Tls13 } else { Version::Tls12 };
        let environment = environment(|provider| provider.cipher_suites = vec![suite]);
        let config = testing::client_config(&environment, version, None);
        // The second handshake is resumed.
        for is_resumed in [false, true] {
            let mut client = Client::new(&config);
            let start = || Files { servers: &[ECDSA, RSA], ..PLAIN }.node().with_keys(&[1]);
            let established = client.finish_on_new_nodes(start).unwrap();
            let details = &established.details;
            assert_eq!((details.version, details.is_resumed), (version, is_resumed));
            assert_eq!((&*details.server_name, &details.client_name), (SERVER_NAME, &None));
            assert_same_keys(client, &established);
            names.push(established.details.cipher_suite);
        }
    }
    names.dedup();
    assert_eq!(
        names.join(" "),
        "TLS_AES_256_GCM_SHA384 TLS_AES_128_GCM_SHA256 TLS_CHACHA20_POLY1305_SHA256 \
         ECDHE-ECDSA-AES256-GCM-SHA384 ECDHE-ECDSA-AES128-GCM-SHA256 ECDHE-ECDSA-CHACHA20-POLY1305 \
         ECDHE-RSA-AES256-GCM-SHA384 ECDHE-RSA-AES128-GCM-SHA256 ECDHE-RSA-CHACHA20-POLY1305"
    );
}

#[test]
fn a_hello_retry_request_continues_on_other_nodes() {
    let groups = vec![&FakeGroup as _, kx_group::SECP384R1];
    let environment = environment(|provider| provider.kx_groups = groups);
    let mut client = Client::new(&testing::client_config(&environment, Version::Tls13, None));
    let established = client.finish_on_new_nodes(|| PLAIN.node()).unwrap();
    assert_eq!(client.tls.handshake_kind(), Some(HandshakeKind::FullWithHelloRetryRequest));
    assert_same_keys(client, &established);
}

#[test]
fn a_post_quantum_key_exchange_continues_on_other_nodes() {
    let hybrid = rustls::crypto::aws_lc_rs::kx_group::X25519MLKEM768;
    let environment = environment(|provider| provider.kx_groups = vec![hybrid, kx_group::X25519]);
    let mut client = Client::new(&testing::client_config(&environment, Version::Tls13, None));
    let established = client.finish_on_new_nodes(|| PLAIN.node()).unwrap();
    assert_eq!(client.tls.negotiated_key_exchange_group().map(|it| it.name()), Some(hybrid.name()));
    assert_same_keys(client, &established);
}

#[test]
fn a_hello_can_span_steps() {
    for version in VERSIONS {
        let mut config = config(version, None);
        config.max_fragment_size = Some(64);
        let mut client = Client::new(&config).begin(&mut PLAIN.node()).begin(&mut PLAIN.node());
        assert!(client.history.iter().all(|(_, result)| result.output.is_empty()));
        client.finish(&mut PLAIN.node()).unwrap();
    }
}

#[test]
fn data_behind_finished_is_left_to_the_shard() {
    let mut node = PLAIN.node().with_keys(&[1]);
    for version in VERSIONS {
        // A TLS 1.2 client sends the last Finished only when it resumes.
        let config = config(version, None);
        Client::new(&config).finish(&mut node).unwrap();
        let mut client = Client::new(&config).begin(&mut node);
        client.flush();
        let end = client.request.records.len() + client.in_transit.len();
        client.tls.writer().write_all(b"GET /").unwrap();
        client.flush();
        client.request.records.append(&mut client.in_transit);
        client.step(&mut node).unwrap().unwrap();
        assert_eq!(client.request.processed, end);
        assert!(client.request.records.len() > end);
    }
}

#[test]
fn alpn_follows_the_order_of_the_service() {
    let mut node = Files { alpn: &["h2", "http/1.1"], ..PLAIN }.node();
    for version in VERSIONS {
        let mut offer = |protocols: &[&str]| {
            let mut config = config(version, None);
            config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().into()).collect();
            let mut client = Client::new(&config);
            (client.finish(&mut node).map(|details| details.alpn), client.error)
        };
        assert_eq!(offer(&["http/1.1", "h2"]), (Ok("h2".into()), None));
        assert_eq!(offer(&[]), (Ok(String::new()), None));
        let alert = Error::AlertReceived(AlertDescription::NoApplicationProtocol);
        assert_eq!(offer(&["imap"]), (Err(TlsFailure::Alpn), Some(alert)));
    }
}

#[test]
fn an_incompatible_client_receives_an_alert() {
    let mut client = Client::new(&config(Version::Tls12, None));
    let mut node = Files { min_version: Version::Tls13, ..PLAIN }.node();
    assert_eq!(client.finish(&mut node), Err(TlsFailure::Version));
    assert_eq!(client.error, Some(Error::AlertReceived(AlertDescription::ProtocolVersion)));

    let environment = environment(|provider| provider.kx_groups = vec![&FakeGroup]);
    let mut client = Client::new(&testing::client_config(&environment, Version::Tls13, None));
    assert_eq!(client.finish(&mut node), Err(TlsFailure::Cipher));
    assert_eq!(client.error, Some(Error::AlertReceived(AlertDescription::HandshakeFailure)));
}

#[test]
fn a_seed_determines_every_result() {
    let run = |version, seed| {
        RANDOM.set(fastrand::Rng::with_seed(seed));
        let environment = environment(|provider| {
            provider.kx_groups = vec![&FakeGroup];
            provider.secure_random = &SeededRandom;
        });
        let key = CertifiedKey::from_der(
            testing::chain(ED25519),
            testing::key(ED25519),
            &environment.provider,
        );
        let settings = ServiceSettings { min_version: version, ..ServiceSettings::default() };
        let service = Service::from_keys(vec![key.unwrap()], &settings, &environment).unwrap();
        let acceptor = Arc::new(Acceptor::new(environment.clone()));
        acceptor.install(BTreeMap::from([(SERVICE.to_owned(), service)]));
        let worker = Handshaker::new(Arc::clone(&acceptor));
        let mut node = Node { acceptor, worker, ..PLAIN.node() }.with_keys(&[1]);
        let config = testing::client_config(&environment, version, None);
        let mut client = Client::for_name(&config, "other.test");
        client.finish(&mut node).unwrap();
        let results: Vec<_> = client.history.into_iter().map(|(_, result)| result).collect();
        (results, node.acceptor.new_ticket_secret().unwrap())
    };
    for version in VERSIONS {
        let (first, other) = (run(version, 1), run(version, 2));
        assert_eq!(first, run(version, 1));
        assert!(first.0 != other.0 && first.1 != other.1);
    }
}

thread_local! {
    static RANDOM: RefCell<fastrand::Rng> = const { RefCell::new(fastrand::Rng::with_seed(0)) };
}

#[derive(Debug)]
struct SeededRandom;

impl SecureRandom for SeededRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        RANDOM.with_borrow_mut(|random| random.fill(bytes));
        Ok(())
    }
}

/// An insecure key exchange that no provider knows.
#[derive(Debug)]
struct FakeGroup;

struct FakeKey([u8; 8]);

impl SupportedKxGroup for FakeGroup {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        Ok(Box::new(FakeKey(RANDOM.with_borrow_mut(|random| random.u64(..)).to_le_bytes())))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X448
    }
}

impl ActiveKeyExchange for FakeKey {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        Ok(self.0.iter().zip(peer).map(|(a, b)| a ^ b).collect::<Vec<_>>().into())
    }

    fn pub_key(&self) -> &[u8] {
        &self.0
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X448
    }
}
