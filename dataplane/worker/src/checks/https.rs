//! TLS for `https` checks, above the prober's own TCP. The arithmetic of a handshake takes longer than a poll loop
//! may stand still, so a thread beside it does that. A server's [`Session`] is either with the lead, which moves
//! bytes between it and the connection, or with the thread.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::thread;

use crossbeam::channel::{Receiver, Sender, bounded};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme};
use tracing::warn;

use super::config::{CheckKind, PoolCheck, Trust};
use super::dialog::MAX_RESPONSE_LEN;
use super::fault::{Excerpt, Fault};

/// Received bytes that a session takes at once: as much as the connection's own buffer has.
const MAX_RECEIVED: usize = 2 * MAX_RESPONSE_LEN;

/// A session, and the channel that returns it.
type Job = (Box<Session>, Sender<Box<Session>>);

/// The thread that does the arithmetic. It ends with this.
#[derive(Debug)]
pub(super) struct TlsThread {
    jobs: Sender<Job>,
    /// Of each check whether, and how, TLS is spoken.
    configs: Box<[Option<Arc<ClientConfig>>]>,
}

impl TlsThread {
    /// For these checks, with so many servers in all. None: none of them needs it.
    pub fn new(checks: &[PoolCheck], backends: usize) -> Option<TlsThread> {
        let configs: Box<[_]> = checks.iter().map(|check| client_config(&check.kind)).collect();
        configs.iter().any(Option::is_some).then_some(())?;
        // Sessions of the settings before may still be there.
        let (jobs, inbox) = bounded::<Job>(2 * backends);
        let work = move || {
            for (mut session, reply_to) in inbox {
                session.process();
                // Nobody waits for it after a reload.
                let _gone = reply_to.send(session);
            }
        };
        if let Err(error) = thread::Builder::new().name("tls-checks".into()).spawn(work) {
            warn!(%error, "no check = \"https\" can pass: there is no thread for it");
        }
        Some(TlsThread { jobs, configs })
    }

    /// A session that sends `request` to a server of that check. `host` is its name, maybe with a port.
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

/// A prober's way to the thread and back.
pub(super) struct TlsJobs {
    reply_to: Sender<Box<Session>>,
    done: Receiver<Box<Session>>,
    /// Sessions that the thread has.
    pub pending: usize,
}

impl TlsJobs {
    /// For so many servers.
    pub fn new(backends: usize) -> TlsJobs {
        let (reply_to, done) = bounded(backends);
        TlsJobs { reply_to, done, pending: 0 }
    }

    /// Gives a session to the thread; gives it back if that has too much to do.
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

    /// Until all sessions are back.
    #[cfg(test)]
    pub fn wait(&self) {
        let until = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while self.done.len() < self.pending {
            assert!(std::time::Instant::now() < until, "the thread does not answer");
            thread::yield_now();
        }
    }

    pub fn completed(&mut self) -> Option<Box<Session>> {
        let session = self.done.try_recv().ok()?;
        self.pending -= 1;
        Some(session)
    }
}

/// TLS with one server.
pub(super) struct Session {
    /// The server's place among the prober's.
    pub index: usize,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    request: Box<[u8]>,
    /// A new connection is open.
    pub needs_handshake: bool,
    tls: Option<ClientConnection>,
    received: Vec<u8>,
    /// What the server is to get.
    pub to_send: Vec<u8>,
    /// Its decrypted answer.
    pub response: Vec<u8>,
    /// Why nothing more comes of it.
    pub fault: Option<Fault>,
}

impl Session {
    /// Forgets the connection before.
    pub fn clear(&mut self) {
        self.needs_handshake = false;
        self.received.clear();
        self.to_send.clear();
        self.response.clear();
        self.fault = None;
    }

    /// Calls `read` with the free room; it returns the number of bytes read.
    pub fn receive(&mut self, len: usize, read: impl FnOnce(&mut [u8]) -> usize) -> usize {
        let before = self.received.len();
        self.received.resize(before + len.min(MAX_RECEIVED - before), 0);
        let count = read(&mut self.received[before..]);
        self.received.truncate(before + count);
        count
    }

    /// Whether there is something to do for the thread.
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
            // It takes something, as its buffers are emptied each time.
            let read = tls.read_tls(&mut bytes);
            match tls.process_new_packets() {
                Ok(state) if state.peer_has_closed() => tls.send_close_notify(),
                Ok(_) => {}
                Err(error) => self.fault = Some(fault(&error)),
            }
            // An error says that there is no more for the moment.
            let _end = tls.reader().read_to_end(&mut self.response);
            self.response.truncate(MAX_RESPONSE_LEN);
            if !matches!(read, Ok(1..)) {
                break;
            }
        }
        self.received.clear();
        while tls.wants_write() && tls.write_tls(&mut self.to_send).is_ok() {}
    }

    /// The request waits in it for the end of the handshake.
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

/// The name without a port; an address has one as well.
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
        .expect("ring has ciphers for them");
    let config = match trust {
        Trust::Anyone => {
            config.dangerous().with_custom_certificate_verifier(Arc::new(NoVerification(provider)))
        }
        Trust::Authorities(authorities) => {
            config.with_root_certificates(authorities.store().expect("they were read into one"))
        }
    };
    let mut config = config.with_no_client_auth();
    // Each check makes a full handshake, as a new client does.
    config.resumption = rustls::client::Resumption::disabled();
    Some(Arc::new(config))
}

/// Accepts any certificate, so it need not verify signatures either.
#[derive(Debug)]
struct NoVerification(Arc<CryptoProvider>);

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
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
