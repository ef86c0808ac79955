//! TLS for `https` checks, on top of the prober's TCP stack. Handshake cryptography would stall the poll loop for too
//! long, so it runs on a separate thread. A backend's [`Session`] is owned either by that thread or by the main worker,
//! which moves bytes between the session and the connection.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::thread;

use crossbeam::channel::{Receiver, Sender, bounded};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme};
use tracing::warn;

use super::dialog::MAX_RESPONSE_LEN;
use super::fault::{Excerpt, Fault};
use super::{CheckKind, PoolCheck, Trust};

/// Maximum number of received bytes buffered in a session. This equals the connection's receive buffer size.
const MAX_RECEIVED: usize = 2 * MAX_RESPONSE_LEN;

/// A session to process, and the channel on which to return it.
type Job = (Box<Session>, Sender<Box<Session>>);

/// A handle to the thread that performs the cryptography. Dropping the handle stops the thread.
#[derive(Debug)]
pub(super) struct TlsThread {
    jobs: Sender<Job>,
    /// The TLS client configuration of each check, or `None` if the check does not use TLS.
    configs: Box<[Option<Arc<ClientConfig>>]>,
}

impl TlsThread {
    /// Spawns the thread, sized for a total of `backends` backends. Returns `None` if no check uses TLS.
    pub fn new(checks: &[PoolCheck], backends: usize) -> Option<TlsThread> {
        let configs: Box<[_]> = checks.iter().map(|check| client_config(&check.kind)).collect();
        configs.iter().any(Option::is_some).then_some(())?;
        // Leave space for sessions that are still queued from the previous configuration.
        let (jobs, inbox) = bounded::<Job>(2 * backends);
        let work = move || {
            for (mut session, reply_to) in inbox {
                session.process();
                // After a reload the receiver may be gone, in which case the session is dropped.
                let _gone = reply_to.send(session);
            }
        };
        if let Err(error) = thread::Builder::new().name("tls-checks".into()).spawn(work) {
            warn!(%error, "cannot spawn the TLS thread; every check = \"https\" will fail");
        }
        Some(TlsThread { jobs, configs })
    }

    /// Creates a session that sends `request` to the backend `host`, which may include a port.
    pub fn session(
        &self,
        check: usize,
        index: usize,
        host: &str,
        request: &[u8],
    ) -> Option<Session> {
        let config = Arc::clone(self.configs[check].as_ref()?);
        Some(Session {
            index,
            config,
            name: server_name(host),
            request: request.into(),
            needs_handshake: false,
            tls: None,
            received: Vec::with_capacity(MAX_RECEIVED),
            to_send: Vec::new(),
            response: Vec::new(),
            fault: None,
        })
    }
}

/// A prober's handle for submitting sessions to the TLS thread and collecting them afterwards.
pub(super) struct TlsJobs {
    reply_to: Sender<Box<Session>>,
    done: Receiver<Box<Session>>,
    /// Number of sessions that were submitted and not yet collected.
    pub pending: usize,
}

impl TlsJobs {
    pub fn new(backends: usize) -> TlsJobs {
        let (reply_to, done) = bounded(backends);
        TlsJobs { reply_to, done, pending: 0 }
    }

    /// Submits a session to the TLS thread. Returns the session if the thread's queue is full.
    pub fn submit(
        &mut self,
        tls_thread: &TlsThread,
        session: Box<Session>,
    ) -> Option<Box<Session>> {
        match tls_thread.jobs.try_send((session, self.reply_to.clone())) {
            Ok(()) => {
                self.pending += 1;
                None
            }
            Err(refused) => Some(refused.into_inner().0),
        }
    }

    #[cfg(test)]
    pub fn wait(&self) {
        let until = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while self.done.len() < self.pending {
            assert!(std::time::Instant::now() < until, "timed out waiting for the TLS thread");
            thread::yield_now();
        }
    }

    pub fn completed(&mut self) -> Option<Box<Session>> {
        let session = self.done.try_recv().ok()?;
        self.pending -= 1;
        Some(session)
    }
}

/// The TLS session with one backend.
pub(super) struct Session {
    /// The index of the backend among the prober's targets.
    pub index: usize,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    request: Box<[u8]>,
    /// Whether a new connection has opened and needs a handshake.
    pub needs_handshake: bool,
    tls: Option<ClientConnection>,
    received: Vec<u8>,
    /// TLS records waiting to be sent to the backend.
    pub to_send: Vec<u8>,
    /// The decrypted response.
    pub response: Vec<u8>,
    pub fault: Option<Fault>,
}

impl Session {
    /// Discards the state of the previous connection.
    pub fn clear(&mut self) {
        self.needs_handshake = false;
        self.received.clear();
        self.to_send.clear();
        self.response.clear();
        self.fault = None;
    }

    /// Calls `read` to fill up to `len` bytes of free buffer space, and returns the number of bytes read.
    pub fn receive(&mut self, len: usize, read: impl FnOnce(&mut [u8]) -> usize) -> usize {
        let before = self.received.len();
        self.received.resize(before + len.min(MAX_RECEIVED - before), 0);
        let count = read(&mut self.received[before..]);
        self.received.truncate(before + count);
        count
    }

    pub fn has_work(&self) -> bool {
        self.needs_handshake || !self.received.is_empty()
    }

    fn process(&mut self) {
        if std::mem::take(&mut self.needs_handshake) {
            self.tls = self.connection().map_err(|error| self.fault = Some(fault(&error))).ok();
        }
        let Some(tls) = &mut self.tls else { return self.received.clear() };
        let mut bytes = &self.received[..];
        while !bytes.is_empty() && self.fault.is_none() {
            // This makes progress, because the rustls buffers are drained in every iteration.
            let read = tls.read_tls(&mut bytes);
            match tls.process_new_packets() {
                Ok(state) if state.peer_has_closed() => tls.send_close_notify(),
                Ok(_) => {}
                Err(error) => self.fault = Some(fault(&error)),
            }
            // An error only means that no more data is available yet.
            let _end = tls.reader().read_to_end(&mut self.response);
            self.response.truncate(MAX_RESPONSE_LEN);
            if !matches!(read, Ok(1..)) {
                break;
            }
        }
        self.received.clear();
        while tls.wants_write() && tls.write_tls(&mut self.to_send).is_ok() {}
    }

    /// Creates a TLS connection with the request queued, to be sent once the handshake completes.
    fn connection(&self) -> Result<ClientConnection, Error> {
        let mut tls = ClientConnection::new(Arc::clone(&self.config), self.name.clone())?;
        tls.writer().write_all(&self.request).map_err(|error| Error::General(error.to_string()))?;
        Ok(tls)
    }
}

fn fault(error: &Error) -> Fault {
    match error {
        Error::AlertReceived(alert) => Fault::Alert((*alert).into()),
        _ => Fault::Tls(Excerpt::new(error.to_string().as_bytes())),
    }
}

/// Returns the TLS server name for `host`, which is a name or an IP address with an optional port.
fn server_name(host: &str) -> ServerName<'static> {
    let without_port = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let name = without_port.map_or(host, |(name, _)| name);
    let name = name.trim_start_matches('[').trim_end_matches(']');
    let fallback = || ServerName::IpAddress(IpAddr::from(Ipv4Addr::UNSPECIFIED).into());
    ServerName::try_from(name.to_owned()).unwrap_or_else(|_| fallback())
}

fn client_config(kind: &CheckKind) -> Option<Arc<ClientConfig>> {
    let CheckKind::Http { tls: Some(trust), .. } = kind else { return None };
    let provider = Arc::new(ring::default_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions");
    let config = match trust {
        Trust::Anyone => {
            let schemes = provider.signature_verification_algorithms.supported_schemes();
            let verifier = Arc::new(NoVerification { schemes });
            config.dangerous().with_custom_certificate_verifier(verifier)
        }
        Trust::Authorities(authorities) => config.with_root_certificates(
            authorities.store().expect("the certificates were validated when they were loaded"),
        ),
    };
    let mut config = config.with_no_client_auth();
    // Disable resumption so that each check performs a full handshake, like a new client.
    config.resumption = rustls::client::Resumption::disabled();
    Some(Arc::new(config))
}

/// A verifier that accepts any certificate, and therefore skips signature verification too.
#[derive(Debug)]
pub struct NoVerification {
    /// The signature schemes that the client offers.
    pub schemes: Vec<SignatureScheme>,
}

impl ServerCertVerifier for NoVerification {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}
