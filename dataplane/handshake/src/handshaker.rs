//! Performs one step of a handshake.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use engine::tls::{HandshakeRequest, HandshakeResult, Outcome, TlsFailure, record_len};
use rustls::{Error, ServerConfig, ServerConnection};

use crate::cache::Cache;
use crate::context::Context;
use crate::provider::EphemeralKeys;
use crate::recording::Header;
use crate::{Acceptor, Digest, RefusedCertificate, Service, digest, outcome};

/// A handshake is not cached once its client has sent more than this, because rustls may be buffering all of it.
const MAX_CACHED_BYTES: usize = 4 << 10;

/// Performs the handshake steps of one worker.
#[derive(Debug)]
pub struct Handshaker {
    acceptor: Arc<Acceptor>,
    ephemeral_keys: EphemeralKeys,
    /// Saves the repetition of earlier steps, and has no other effect.
    cache: Cache<Box<Cached>, 1024>,
    /// The certificate that the last step has refused.
    pub(crate) refused: Option<RefusedCertificate>,
}

impl Handshaker {
    #[must_use]
    pub fn new(acceptor: Arc<Acceptor>) -> Handshaker {
        Handshaker {
            acceptor,
            ephemeral_keys: EphemeralKeys::default(),
            cache: Cache::default(),
            refused: None,
        }
    }

    /// Processes the client's new records, up to the end of the handshake.
    ///
    /// Any worker with the same certificates and settings can perform any step, with one exception: the client's TLS
    /// 1.2 key exchange must be processed once, by the worker that sent the server's key exchange. A step that this
    /// worker cannot perform fails with [`TlsFailure::Interrupted`] and has no output.
    pub fn step(&mut self, request: &HandshakeRequest) -> HandshakeResult {
        let generations = self.acceptor.generations.load();
        let refuses_clients = self.acceptor.refuses_clients.load(Ordering::Acquire);
        let services = generations.iter().filter_map(|services| services.get(&request.service));
        // An older generation may have required no certificate.
        let mut services =
            services.take_while(|it| !refuses_clients || it.client_trust().is_none());
        services.find_map(|service| self.try_step(service, request)).unwrap_or_else(|| {
            request.result(request.processed, Vec::new(), Outcome::Failed(TlsFailure::Interrupted))
        })
    }

    /// Returns `None` if this generation of the service cannot continue the handshake.
    fn try_step(
        &mut self,
        service: &Service,
        request: &HandshakeRequest,
    ) -> Option<HandshakeResult> {
        let (old, new) = request.records.split_at_checked(request.processed)?;
        let now = self.acceptor.environment.now().ok()?;
        let (mut exchange, mut context) = self.resume(service, old, request, now)?;
        context.ephemeral_keys = mem::take(&mut self.ephemeral_keys);
        let (mut context, status) = context.enter(|| exchange.process(new));
        self.ephemeral_keys = mem::take(&mut context.ephemeral_keys);
        self.refused = context.refused.take();
        if context.is_interrupted {
            return None;
        }

        let (processed, output) = (exchange.processed, mem::take(&mut exchange.output));
        let outcome = match status {
            Ok(()) if exchange.tls.is_handshaking() => {
                let recorded = context.recording.export(&Header {
                    settings: service.settings,
                    output: exchange.hasher.update(&output).finalize().into(),
                    cache_id: self.cache.next_id(),
                });
                if processed <= MAX_CACHED_BYTES {
                    let inputs = digest([&request.records[..processed], &recorded]);
                    let config = Arc::clone(&service.config);
                    self.cache.insert(Box::new(Cached { config, inputs, exchange, context }), now);
                }
                Outcome::Continue(recorded)
            }
            Ok(()) => outcome::established(exchange.tls, &context)?,
            Err(error) => Outcome::Failed(outcome::failure(&error, &context)),
        };
        Some(request.result(processed, output, outcome))
    }

    /// Returns the state after the earlier steps, which have processed `old`.
    fn resume(
        &mut self,
        service: &Service,
        old: &[u8],
        request: &HandshakeRequest,
        now: u64,
    ) -> Option<(Exchange, Context)> {
        let expected: Digest = if old.is_empty() && request.recorded.is_empty() {
            blake3::hash(&[]).into()
        } else {
            // Equal output is not sufficient: a client that was verified with an old revocation list would receive a
            // ticket that is valid with the new one.
            let header =
                Header::read(&request.recorded).filter(|it| it.settings == service.settings)?;
            let cached = self.cache.take(header.cache_id, now, |cached| {
                Arc::ptr_eq(&cached.config, &service.config)
                    && cached.inputs == digest([old, &request.recorded])
            });
            if let Some(cached) = cached {
                return Some((cached.exchange, cached.context));
            }
            header.output
        };
        let mut exchange = Exchange::new(service)?;
        let context = Context::new(Arc::clone(&self.acceptor), &request.service, &request.recorded);
        let (mut context, status) = context.enter(|| exchange.process(old));
        context.is_repeating = false;
        // The output of a repetition is never sent.
        let output = mem::take(&mut exchange.output);
        let is_identical = status.is_ok()
            && !context.is_interrupted
            && context.recording.is_at_end()
            && exchange.processed == old.len()
            && exchange.tls.is_handshaking()
            && exchange.hasher.update(&output).finalize() == expected;
        is_identical.then_some((exchange, context))
    }
}

/// The state of a handshake between two steps.
struct Cached {
    config: Arc<ServerConfig>,
    /// The digest of the records and the recording that led to this state.
    inputs: Digest,
    exchange: Exchange,
    context: Context,
}

/// A rustls connection and its output.
struct Exchange {
    tls: ServerConnection,
    /// The number of the client's bytes that rustls has received.
    processed: usize,
    /// The output of the current step.
    output: Vec<u8>,
    /// Covers the output of the earlier steps.
    hasher: blake3::Hasher,
}

impl Exchange {
    fn new(service: &Service) -> Option<Exchange> {
        let tls = ServerConnection::new(Arc::clone(&service.config)).ok()?;
        Some(Exchange { tls, processed: 0, output: Vec::new(), hasher: blake3::Hasher::new() })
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
