//! A rustls client between a workload and its TCP connection. It shares no code with the shard's record layer.

use std::io::{Read, Write};
use std::sync::{Arc, LazyLock};

use rustls::client::{ClientSessionMemoryCache, ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ClientConnection, HandshakeKind, SignatureScheme};
use worker::checks::NoVerification;

use super::work::{Phase, Pipe};
use crate::crypto::{self, Fake, GROUPS};
use crate::plan::{ALPN, Goodbye, TlsPlan};

/// The configurations of all clients share these, because rustls resumes a session only with the same objects.
static VERIFIER: LazyLock<Arc<NoVerification>> =
    LazyLock::new(|| Arc::new(NoVerification { schemes: vec![SignatureScheme::ED25519] }));
static NO_CERTIFICATE: LazyLock<Arc<dyn ResolvesClientCert>> =
    LazyLock::new(|| base_config(crypto::environment().provider, false).client_auth_cert_resolver);

fn base_config(provider: Arc<CryptoProvider>, is_tls12: bool) -> ClientConfig {
    let version = if is_tls12 { &rustls::version::TLS12 } else { &rustls::version::TLS13 };
    ClientConfig::builder_with_details(provider, Arc::new(Fake))
        .with_protocol_versions(&[version])
        .expect("the provider should support both versions")
        .dangerous()
        .with_custom_certificate_verifier(VERIFIER.clone())
        .with_no_client_auth()
}

/// A host's session tickets.
pub type Tickets = Arc<ClientSessionMemoryCache>;

pub struct TlsClient {
    plan: TlsPlan,
    connection: ClientConnection,
    unsent: Vec<u8>,
    unread: Vec<u8>,
    /// For each write, the total number of bytes written to TCP and by the application.
    writes: Vec<(u64, u64)>,
    wire_len: u64,
    key_updates: u8,
    is_closing: bool,
    /// Whether TCP has been closed or aborted.
    is_finished: bool,
    has_close_notify: bool,
    /// The way in which the service has violated the protocol, if it has.
    pub error: Option<String>,
}

impl TlsClient {
    /// # Panics
    /// Panics if rustls rejects the configuration.
    #[must_use]
    pub fn new(plan: TlsPlan, server_name: Option<&'static str>, tickets: &Tickets) -> TlsClient {
        let mut provider = (*crypto::environment().provider).clone();
        provider.cipher_suites.retain(|suite| format!("{suite:?}").contains(plan.cipher));
        if plan.needs_retry {
            provider.kx_groups.insert(0, GROUPS[1]);
        }
        let mut config = base_config(Arc::new(provider), plan.is_tls12);
        config.client_auth_cert_resolver = NO_CERTIFICATE.clone();
        config.resumption = Resumption::store(tickets.clone());
        config.max_fragment_size = plan.max_record_len;
        if plan.expects_alpn {
            config.alpn_protocols = vec![b"other".to_vec(), ALPN.into()];
        }
        let name =
            server_name.unwrap_or("sim").try_into().expect("the server name should be valid");
        let mut connection = ClientConnection::new(Arc::new(config), name)
            .expect("the configuration should be valid");
        connection.set_buffer_limit(None);
        TlsClient {
            plan,
            connection,
            unsent: Vec::new(),
            unread: Vec::new(),
            writes: Vec::new(),
            wire_len: 0,
            key_updates: plan.key_updates,
            is_closing: false,
            is_finished: false,
            has_close_notify: false,
            error: None,
        }
    }

    /// Returns how many of the application's bytes are in complete records among the first `wire_len` bytes sent.
    #[must_use]
    pub fn data_within(&self, wire_len: u64) -> u64 {
        self.writes.iter().rfind(|(end, _)| *end <= wire_len).map_or(0, |(_, data)| *data)
    }

    /// Returns the kind of the handshake if it has completed.
    #[must_use]
    pub fn handshake(&self) -> Option<HandshakeKind> {
        self.connection.handshake_kind().filter(|_| !self.connection.is_handshaking())
    }

    /// Returns whether the application has closed the connection, but TCP has not been closed yet.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.is_closing && !self.is_finished
    }

    /// Continues the handshake and sends what is pending. Returns whether there was any progress.
    pub fn pump(&mut self, pipe: &mut impl Pipe) -> bool {
        let has_read =
            self.connection.is_handshaking() && pipe.phase() != Phase::Opening && self.read(pipe);
        self.flush(pipe) || has_read
    }

    fn flush(&mut self, pipe: &mut impl Pipe) -> bool {
        self.encrypt();
        self.is_finished |= pipe.phase() == Phase::Aborted;
        if self.is_finished || pipe.phase() != Phase::Open {
            return false;
        }
        let sent = if self.unsent.is_empty() { 0 } else { pipe.send(&self.unsent) };
        self.unsent.drain(..sent);
        let may_send_fin = self.plan.goodbye != Goodbye::CloseNotifyFirst || self.has_close_notify;
        if self.is_closing && self.unsent.is_empty() && may_send_fin {
            self.is_finished = true;
            pipe.close();
        }
        sent > 0
    }

    fn encrypt(&mut self) {
        while self.connection.wants_write() {
            let written = self.connection.write_tls(&mut self.unsent);
            self.wire_len += written.expect("a vector should accept all bytes") as u64;
        }
    }

    /// Decrypts all readable data. Returns whether there was any.
    fn read(&mut self, pipe: &mut impl Pipe) -> bool {
        let mut received = Vec::new();
        pipe.receive(&mut |bytes| received.extend_from_slice(bytes));
        let mut rest = &received[..];
        while !rest.is_empty() && self.error.is_none() {
            self.error = self.decrypt(&mut rest).err().map(|error| format!("TLS: {error}"));
        }
        if pipe.ended() && !self.has_close_notify && self.error.is_none() {
            self.error = Some("TLS: FIN without a close_notify".to_owned());
        }
        !received.is_empty()
    }

    fn decrypt(&mut self, bytes: &mut &[u8]) -> anyhow::Result<()> {
        anyhow::ensure!(self.connection.read_tls(bytes)? > 0, "data after the close_notify");
        let state = self.connection.process_new_packets()?;
        let has_alpn = self.connection.alpn_protocol() == Some(ALPN.as_bytes());
        anyhow::ensure!(
            self.connection.is_handshaking() || has_alpn == self.plan.expects_alpn,
            "wrong application protocol"
        );
        let start = self.unread.len();
        self.unread.resize(start + state.plaintext_bytes_to_read(), 0);
        self.connection.reader().read_exact(&mut self.unread[start..])?;
        self.has_close_notify = state.peer_has_closed();
        Ok(())
    }

    /// Requests a KeyUpdate if any of the planned ones remain.
    fn update_keys(&mut self) {
        if self.key_updates > 0
            && !self.is_closing
            && !self.has_close_notify
            && self.unsent.is_empty()
        {
            self.key_updates -= 1;
            self.connection
                .refresh_traffic_keys()
                .expect("a TLS 1.3 session should allow a KeyUpdate");
        }
    }
}

/// A connection as the application sees it through TLS.
pub(super) struct TlsPipe<'a, P>(pub &'a mut TlsClient, pub &'a mut P);

impl<P: Pipe> Pipe for TlsPipe<'_, P> {
    fn phase(&self) -> Phase {
        match self.1.phase() {
            Phase::Open if self.0.connection.is_handshaking() => Phase::Opening,
            phase => phase,
        }
    }

    fn send(&mut self, bytes: &[u8]) -> usize {
        let TlsPipe(client, pipe) = self;
        if !client.unsent.is_empty() {
            return 0;
        }
        client.connection.writer().write_all(bytes).expect("the buffer should be unlimited");
        client.encrypt();
        let data = client.writes.last().map_or(0, |(_, data)| *data) + bytes.len() as u64;
        client.writes.push((client.wire_len, data));
        client.flush(*pipe);
        client.update_keys();
        bytes.len()
    }

    fn receive(&mut self, take: &mut impl FnMut(&[u8])) {
        let TlsPipe(client, pipe) = self;
        client.read(*pipe);
        if !client.unread.is_empty() {
            take(&std::mem::take(&mut client.unread));
            client.update_keys();
        }
    }

    fn ended(&self) -> bool {
        self.0.has_close_notify && self.0.unread.is_empty()
    }

    fn close(&mut self) {
        self.0.is_closing = true;
        if self.0.plan.goodbye != Goodbye::Fin {
            self.0.connection.send_close_notify();
        }
        self.0.flush(self.1);
    }

    fn abort(&mut self) {
        self.0.is_finished = true;
        self.1.abort();
    }
}

impl std::fmt::Debug for TlsClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let TlsClient { wire_len, unsent, has_close_notify, .. } = self;
        write!(
            f,
            "{:?}, {wire_len} bytes written, {} unsent, close_notify: {has_close_notify}",
            self.handshake(),
            unsent.len()
        )
    }
}
