//! Tests with a rustls client in memory.

mod certificates;
mod clients;
mod failover;
mod hostile;
mod loading;
mod protocol;
mod resumption;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use engine::egress::CountingEgress;
use engine::settings::SettingsBuilder;
use engine::shard::{Input, Shard};
use engine::time::Instant;
use engine::tls::{
    Details, Established, HandshakeRequest, HandshakeResult, Outcome, Secret, TlsFailure, Version,
    record_len,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, ClientConnection, KeyLog};

use crate::testing::{self, CA, ECDSA, SERVER_NAME};
use crate::{Acceptor, Environment, Handshaker, LoadError, Service, ServiceSettings};

const VERSIONS: [Version; 2] = [Version::Tls12, Version::Tls13];
const SERVICE: &str = "web";
const NOW: u64 = 1_800_000_000;

#[derive(Debug)]
struct Clock(AtomicU64);

impl Clock {
    fn set(&self, now: u64) {
        self.0.store(now, Ordering::Relaxed);
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0.load(Ordering::Relaxed))))
    }
}

fn environment(adjust: impl FnOnce(&mut CryptoProvider)) -> Environment {
    let mut provider = rustls::crypto::ring::default_provider();
    adjust(&mut provider);
    Environment { provider: Arc::new(provider), time: Arc::new(Clock(NOW.into())) }
}

/// The contents of a service's files, and its settings.
#[derive(Clone)]
struct Files<'a> {
    servers: &'a [&'a str],
    keys: &'a [&'a str],
    min_version: Version,
    alpn: &'a [&'a str],
    client_ca: Option<&'a str>,
    crl: Option<&'a str>,
    disables_tickets: bool,
}

const PLAIN: Files<'_> = Files {
    servers: &[ECDSA],
    keys: &[],
    min_version: Version::Tls12,
    alpn: &[],
    client_ca: None,
    crl: None,
    disables_tickets: false,
};
const MUTUAL: Files<'_> = Files { client_ca: Some(CA), ..PLAIN };

impl Files<'_> {
    fn load(&self) -> Result<Service, LoadError> {
        self.load_in(&Environment::default())
    }

    fn load_in(&self, environment: &Environment) -> Result<Service, LoadError> {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| testing::write(directory.path(), name, text);
        let write_all = |prefix, texts: &[&str]| {
            texts
                .iter()
                .zip(0..)
                .map(|(text, n)| write(&format!("{prefix}{n}.pem"), text))
                .collect()
        };
        let settings = ServiceSettings {
            cert_files: write_all("cert", self.servers),
            key_files: write_all("key", self.keys),
            min_version: self.min_version,
            alpn: self.alpn.iter().map(|name| name.to_string()).collect(),
            client_ca_file: self.client_ca.map(|text| write("ca.pem", text)),
            crl_file: self.crl.map(|text| write("crl.pem", text)),
            disables_tickets: self.disables_tickets,
        };
        Service::load(&settings, environment)
    }

    /// Starts a node that shares nothing with any other.
    fn node(&self) -> Node {
        Node::new(self.load().unwrap())
    }
}

struct Node {
    acceptor: Arc<Acceptor>,
    worker: Handshaker,
    clock: Arc<Clock>,
}

impl Node {
    fn new(service: Service) -> Node {
        let clock = Arc::new(Clock(NOW.into()));
        let environment = Environment { time: clock.clone(), ..Environment::default() };
        let acceptor = Arc::new(Acceptor::new(environment));
        acceptor.install(BTreeMap::from([(SERVICE.to_owned(), service)]));
        Node { worker: Handshaker::new(Arc::clone(&acceptor)), acceptor, clock }
    }

    fn install(&self, files: &Files<'_>) {
        self.acceptor.install(BTreeMap::from([(SERVICE.to_owned(), files.load().unwrap())]));
    }

    /// Installs ticket keys that consist of one repeated byte each.
    fn set_keys(&self, group: u8, keys: &[u8]) {
        // Only a shard can create a `TicketKey`.
        let config = SettingsBuilder::default().with(|it| {
            it.max_connections = 64;
            it.pool_blocks = 64;
            it.tx_segments = 64;
        });
        let mut shard = Shard::new(0, config.build().unwrap(), Arc::default());
        for &byte in keys.iter().rev() {
            shard
                .apply(
                    Instant::ZERO,
                    Input::TicketKey(&Secret::new([byte; 32])),
                    &mut CountingEgress::default(),
                )
                .unwrap();
        }
        self.acceptor.set_ticket_keys(group, shard.tls().ticket_keys());
    }

    fn with_keys(self, keys: &[u8]) -> Node {
        self.set_keys(0, keys);
        self
    }
}

#[derive(Debug, Default)]
struct Secrets(Mutex<BTreeMap<String, Vec<u8>>>);

impl KeyLog for Secrets {
    fn log(&self, label: &str, _: &[u8], secret: &[u8]) {
        self.0.lock().unwrap().insert(label.to_owned(), secret.to_vec());
    }
}

fn config(version: Version, identity: Option<&str>) -> ClientConfig {
    testing::client_config(&environment(|_| {}), version, identity)
}

/// A client, and the state that a shard keeps for it.
struct Client {
    tls: ClientConnection,
    secrets: Arc<Secrets>,
    error: Option<rustls::Error>,
    /// The records that have not reached the shard yet.
    in_transit: Vec<u8>,
    request: HandshakeRequest,
    history: Vec<(HandshakeRequest, HandshakeResult)>,
}

impl Client {
    fn new(config: &ClientConfig) -> Client {
        Client::for_name(config, SERVER_NAME)
    }

    fn for_name(config: &ClientConfig, name: &str) -> Client {
        let (mut config, secrets) = (config.clone(), Arc::new(Secrets::default()));
        (config.key_log, config.enable_secret_extraction) = (secrets.clone(), true);
        let tls = ClientConnection::new(Arc::new(config), name.to_owned().try_into().unwrap());
        let (tls, request) = (tls.unwrap(), HandshakeRequest::detached(SERVICE));
        Client { tls, secrets, error: None, in_transit: Vec::new(), request, history: Vec::new() }
    }

    fn flush(&mut self) {
        while self.tls.wants_write() {
            self.tls.write_tls(&mut self.in_transit).unwrap();
        }
    }

    /// Delivers the client's next record to the shard.
    fn send_record(&mut self) {
        self.flush();
        let len = record_len(self.in_transit.first_chunk().expect("the handshake has stalled"));
        self.request.records.extend(self.in_transit.drain(..len));
    }

    /// Performs a step, and returns its outcome if that ends the handshake.
    fn step(&mut self, node: &mut Node) -> Option<Result<Established, TlsFailure>> {
        let result = node.worker.step(&self.request);
        self.history.push((self.request.clone(), result.clone()));
        let mut output = &result.output[..];
        while !output.is_empty() && self.error.is_none() {
            self.tls.read_tls(&mut output).unwrap();
            self.error = self.tls.process_new_packets().err();
        }
        self.request.processed = result.processed as usize;
        match result.outcome {
            Outcome::Continue(recorded) => {
                self.request.recorded = recorded;
                None
            }
            Outcome::Established(established) => Some(Ok(*established)),
            Outcome::Failed(failure) => {
                assert!(failure != TlsFailure::Interrupted || result.output.is_empty());
                Some(Err(failure))
            }
        }
    }

    /// Performs only the first step.
    fn begin(mut self, node: &mut Node) -> Client {
        self.send_record();
        assert_eq!(self.step(node), None);
        self
    }

    /// Completes the handshake on one worker, with a step for each record.
    fn finish(&mut self, node: &mut Node) -> Result<Details, TlsFailure> {
        loop {
            self.send_record();
            if let Some(result) = self.step(node) {
                return result.map(|established| self.verify(established).details);
            }
        }
    }

    /// Completes the handshake with a new node for each record, except for a TLS 1.2 client key exchange.
    fn finish_on_new_nodes(&mut self, start: impl Fn() -> Node) -> Result<Established, TlsFailure> {
        const HANDSHAKE: u8 = 22;
        const CLIENT_KEY_EXCHANGE: u8 = 16;
        let (mut first, mut is_encrypted) = (start(), false);
        loop {
            self.send_record();
            let record = &self.request.records[self.request.processed..];
            is_encrypted |= record[0] != HANDSHAKE;
            let stays =
                self.history.is_empty() || !is_encrypted && record[5] == CLIENT_KEY_EXCHANGE;
            let result = if stays { self.step(&mut first) } else { self.step(&mut start()) };
            if let Some(result) = result {
                return result.map(|established| self.verify(established));
            }
        }
    }

    fn verify(&self, established: Established) -> Established {
        assert_eq!((&self.error, self.tls.is_handshaking()), (&None, false));
        established
    }

    /// Returns whether the server presented the first certificate in `pem`.
    fn received(&self, pem: &str) -> bool {
        self.tls.peer_certificates().unwrap()[0] == testing::chain(pem)[0]
    }
}
