//! Performs one step of a handshake.

use std::mem;
use std::sync::Arc;

use engine::tls::{HandshakeRequest, HandshakeResult, Outcome, Secret, TlsFailure, record_len};
use rustls::{Error, ServerConnection};

use crate::context::{self, Context};
use crate::ephemeral::EphemeralKeys;
use crate::recording::Header;
use crate::{Acceptor, Digest, Service, outcome};

/// Performs the handshake steps of one worker.
#[derive(Debug)]
pub struct Handshaker {
    acceptor: Arc<Acceptor>,
    ephemeral_keys: EphemeralKeys,
}

impl Handshaker {
    #[must_use]
    pub fn new(acceptor: Arc<Acceptor>) -> Handshaker {
        Handshaker { acceptor, ephemeral_keys: EphemeralKeys::default() }
    }

    /// Processes the client's new records, up to the end of the handshake.
    ///
    /// Any worker with the same certificates and settings can perform any step, with one exception: the client's TLS
    /// 1.2 key exchange must be processed once, by the worker that sent the server's key exchange. A step that this
    /// worker cannot perform fails with [`TlsFailure::Interrupted`] and has no output.
    pub fn step(&mut self, request: &HandshakeRequest) -> HandshakeResult {
        let generations = self.acceptor.generations.load();
        let mut services = generations.iter().filter_map(|services| services.get(&request.service));
        services.find_map(|service| self.try_step(service, request)).unwrap_or_else(|| {
            request.result(request.processed, Vec::new(), Outcome::Failed(TlsFailure::Interrupted))
        })
    }

    /// Returns a new secret for a ticket key, or `None` if the random number generator fails.
    #[must_use]
    pub fn new_ticket_secret(&self) -> Option<Secret<[u8; 32]>> {
        let mut secret = Secret::new([0; 32]);
        self.acceptor.environment.fill_random(&mut *secret).ok()?;
        Some(secret)
    }

    /// Returns `None` if this generation of the service cannot continue the handshake.
    fn try_step(
        &mut self,
        service: &Service,
        request: &HandshakeRequest,
    ) -> Option<HandshakeResult> {
        let (old, new) = request.records.split_at_checked(request.processed)?;
        let expected: Digest = if old.is_empty() && request.recorded.is_empty() {
            blake3::hash(&[]).into()
        } else {
            // Equal output is not sufficient: a client that was verified with an old revocation list would receive a
            // ticket that is valid with the new one.
            Header::read(&request.recorded).filter(|it| it.settings == service.settings)?.output
        };
        let mut exchange = Exchange::new(service)?;
        let mut context =
            Context::new(Arc::clone(&self.acceptor), &request.service, &request.recorded);
        context.ephemeral_keys = mem::take(&mut self.ephemeral_keys);
        let (mut context, status) = context.enter(|| {
            let mut hasher = exchange.repeat(old).filter(|hasher| hasher.finalize() == expected)?;
            let status = exchange.process(new);
            Some(status.map(|()| {
                // The hash is needed only if another step follows.
                exchange.tls.is_handshaking().then(|| hasher.update(&exchange.output).finalize())
            }))
        });
        self.ephemeral_keys = mem::take(&mut context.ephemeral_keys);

        let Exchange { tls, processed, output } = exchange;
        let outcome = match status.filter(|_| !context.is_interrupted)? {
            Ok(Some(hash)) => {
                let header = Header { settings: service.settings, output: hash.into() };
                Outcome::Continue(context.recording.finish(&header))
            }
            Ok(None) => outcome::established(tls, &context)?,
            Err(error) => Outcome::Failed(outcome::failure(&error, &context)),
        };
        Some(request.result(processed, output, outcome))
    }
}

/// A rustls connection that exists for one step.
struct Exchange {
    tls: ServerConnection,
    /// The number of the client's bytes that rustls has received.
    processed: usize,
    output: Vec<u8>,
}

impl Exchange {
    fn new(service: &Service) -> Option<Exchange> {
        let tls = ServerConnection::new(Arc::clone(&service.config)).ok()?;
        Some(Exchange { tls, processed: 0, output: Vec::new() })
    }

    /// Repeats the earlier steps, and returns the hash of their output, which is discarded. Returns `None` unless they
    /// consume exactly these records and the recorded inputs.
    fn repeat(&mut self, records: &[u8]) -> Option<blake3::Hasher> {
        self.process(records).ok()?;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.output);
        self.output.clear();
        let is_complete = context::with(|context| {
            context.is_repeating = false;
            context.recording.is_at_end() && !context.is_interrupted
        })?;
        (is_complete && self.processed == records.len() && self.tls.is_handshaking())
            .then_some(hasher)
    }

    /// Passes one record at a time to rustls, because those after the handshake belong to the shard.
    fn process(&mut self, mut records: &[u8]) -> Result<(), Error> {
        let io_error = |error: std::io::Error| Error::General(error.to_string());
        while self.tls.is_handshaking()
            && let Some(len) = records.first_chunk().map(record_len)
            && let Some((mut record, rest)) = records.split_at_checked(len)
        {
            (records, self.processed) = (rest, self.processed + len);
            while !record.is_empty() {
                if self.tls.read_tls(&mut record).map_err(io_error)? == 0 {
                    return Err(Error::AlertReceived(rustls::AlertDescription::CloseNotify));
                }
            }
            let status = self.tls.process_new_packets();
            // After an error, the output ends with the alert.
            while self.tls.wants_write() {
                self.tls.write_tls(&mut self.output).map_err(io_error)?;
            }
            status?;
        }
        Ok(())
    }
}
