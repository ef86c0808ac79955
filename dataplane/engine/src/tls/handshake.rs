//! The replicated state of a handshake, and the messages between the shard and the code that performs handshakes.

use super::record::{self, HEADER_LEN, MAX_RECORD_LEN};
use super::{Details, Secret, TlsFailure, TrafficKeys};
use crate::addr::Endpoint;
use crate::buffer::{Chain, Pool};
use crate::settings::TlsSettings;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::time::Instant;

/// The maximum number of bytes that a client may send during a handshake.
pub const MAX_HANDSHAKE_BYTES: usize = 32 << 10;
/// The maximum length of [`HandshakeResult::output`].
pub const MAX_FLIGHT_BYTES: usize = 40 << 10;
/// The maximum length of [`HandshakeRequest::recorded`].
pub const MAX_RECORDED_BYTES: usize = 40 << 10;
/// The maximum number of steps in a handshake. Each step repeats the earlier ones, and therefore costs more than the
/// previous one.
const MAX_STEPS: u8 = 16;

/// Identifies one step of one handshake within a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandshakeId {
    pub(crate) slot: u32,
    pub(crate) began_at: Instant,
    pub(crate) step: u8,
}

/// Everything that any node needs to perform the next step of a handshake.
#[derive(Clone, Debug)]
pub struct HandshakeRequest {
    pub id: HandshakeId,
    /// The name of the connection's service.
    pub service: String,
    /// The client's address, for the log. Behind a proxy, it is the one in the PROXY header.
    pub client: Option<Endpoint>,
    /// The client's complete records. They may extend past the end of the handshake.
    pub records: Vec<u8>,
    /// The number of bytes of `records` that earlier steps have processed.
    pub processed: usize,
    /// The value from the previous step's [`Outcome::Continue`]. It is empty in the first step.
    pub recorded: Secret,
}

impl HandshakeRequest {
    /// Creates a request that belongs to no shard, for testing the code that performs handshakes.
    #[must_use]
    pub fn detached(service: &str) -> HandshakeRequest {
        HandshakeRequest {
            id: HandshakeId { slot: u32::MAX, began_at: Instant::ZERO, step: 0 },
            service: service.to_owned(),
            client: None,
            records: Vec::new(),
            processed: 0,
            recorded: Secret::default(),
        }
    }

    /// Creates the result of this request. `processed` includes the bytes that earlier steps have processed.
    #[must_use]
    pub fn result(&self, processed: usize, output: Vec<u8>, outcome: Outcome) -> HandshakeResult {
        let is_too_large = output.len() > MAX_FLIGHT_BYTES
            || matches!(&outcome, Outcome::Continue(it) if it.len() > MAX_RECORDED_BYTES);
        if is_too_large {
            return self.result(processed, Vec::new(), Outcome::Failed(TlsFailure::TooLarge));
        }
        HandshakeResult { id: self.id, processed: processed as u32, output, outcome }
    }
}

/// The result of a [`HandshakeRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandshakeResult {
    pub id: HandshakeId,
    /// The number of the client's bytes that all steps so far have processed.
    pub processed: u32,
    /// The records to send to the client.
    pub output: Vec<u8>,
    pub outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// More records are needed. The value lets any node repeat the handshake up to this point.
    Continue(Secret),
    Established(Box<Established>),
    Failed(TlsFailure),
}

/// The keys and properties of a new session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Established {
    pub send: TrafficKeys,
    pub receive: TrafficKeys,
    pub details: Details,
}

impl Outcome {
    /// Creates the outcome of a completed handshake. Overlong strings in `details` are truncated.
    #[must_use]
    pub fn established(send: TrafficKeys, receive: TrafficKeys, mut details: Details) -> Outcome {
        details.truncate();
        Outcome::Established(Box::new(Established { send, receive, details }))
    }
}

impl HandshakeResult {
    /// An upper bound on the length of an encoded result.
    pub const MAX_LEN: usize = MAX_FLIGHT_BYTES + MAX_RECORDED_BYTES + Self::MAX_FIXED_LEN;
    /// An upper bound on the length of all fields except the output and the recorded inputs.
    const MAX_FIXED_LEN: usize = 2048;

    /// Encodes the result for the log.
    #[must_use]
    pub fn encode(&self) -> Secret {
        let recorded =
            if let Outcome::Continue(recorded) = &self.outcome { recorded.len() } else { 0 };
        // A buffer that grew would leave copies of the secrets behind.
        let capacity = self.output.len() + recorded + Self::MAX_FIXED_LEN;
        let mut bytes = Secret::new(Vec::with_capacity(capacity));
        let out = &mut Writer::new(&mut bytes);
        out.u32(self.id.slot);
        out.u64(self.id.began_at.as_micros());
        out.u8(self.id.step);
        out.u32(self.processed);
        out.bytes(&self.output);
        match &self.outcome {
            Outcome::Continue(recorded) => {
                out.u8(0);
                out.bytes(recorded);
            }
            Outcome::Established(established) => {
                out.u8(1);
                established.send.save(out);
                established.receive.save(out);
                established.details.save(out);
            }
            Outcome::Failed(failure) => out.raw(&[2, *failure as u8]),
        }
        bytes
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// Fails if `bytes` is not a valid result.
    pub fn decode(bytes: &[u8]) -> Result<HandshakeResult, SnapshotError> {
        let mut reader = Reader::new(bytes);
        let input = &mut reader;
        let id = HandshakeId {
            slot: input.u32("handshake slot")?,
            began_at: Instant::from_micros(input.u64("handshake start")?),
            step: input.u8("handshake step")?,
        };
        let (processed, output) =
            (input.u32("handshake offset")?, input.bytes("handshake output")?);
        let outcome = match input.u8("handshake outcome")? {
            0 => Outcome::Continue(Secret::new(input.bytes("recorded handshake")?.to_vec())),
            1 => Outcome::established(
                TrafficKeys::restore(input)?,
                TrafficKeys::restore(input)?,
                Details::restore(input)?,
            ),
            2 => Outcome::Failed(input.one_of(TlsFailure::ALL, "TLS failure")?),
            other => return Err(input.invalid("handshake outcome", other.into())),
        };
        reader.finish()?;
        Ok(HandshakeResult { id, processed, output: output.to_vec(), outcome })
    }
}

/// A handshake in progress. The client's records stay in the receive queue until it ends.
#[derive(Debug)]
pub(crate) struct Handshake {
    pub options: TlsSettings,
    /// The time when the TCP connection was established.
    pub began_at: Option<Instant>,
    /// Whether the client has sent a complete record that no step has processed.
    pub is_ready: bool,
    /// The number of steps so far.
    pub steps: u8,
    pub processed: u32,
    pub recorded: Secret,
}

impl Handshake {
    pub fn new(options: TlsSettings) -> Handshake {
        let recorded = Secret::default();
        Handshake { options, began_at: None, is_ready: false, steps: 0, processed: 0, recorded }
    }

    /// Returns whether the next record has been received completely.
    pub fn has_record(&self, received: &Chain, pool: &Pool) -> Result<bool, TlsFailure> {
        let (start, mut header) = (self.processed as usize, [0; HEADER_LEN]);
        let available = received.peek(pool, start, &mut header);
        if start == 0 && available > 0 && header[0] != record::HANDSHAKE {
            return Err(TlsFailure::NotTls);
        }
        let len = record::record_len(&header);
        match available {
            ..HEADER_LEN => Ok(false),
            _ if len > MAX_RECORD_LEN => Err(TlsFailure::Protocol),
            _ if start + len > MAX_HANDSHAKE_BYTES || self.steps >= MAX_STEPS => {
                Err(TlsFailure::TooLarge)
            }
            _ => Ok(start + len <= received.len()),
        }
    }

    /// Returns the request for the next step.
    pub fn request(
        &self,
        id: HandshakeId,
        service: &str,
        received: &Chain,
        pool: &Pool,
    ) -> HandshakeRequest {
        let mut records = vec![0; received.len().min(MAX_HANDSHAKE_BYTES)];
        received.peek(pool, 0, &mut records);
        let processed = (self.processed as usize).min(records.len());
        let mut end = processed;
        while let Some(len) = records[end..].first_chunk().map(record::record_len)
            && end + len <= records.len()
        {
            end += len;
        }
        records.truncate(end);
        let (service, recorded) = (service.to_owned(), self.recorded.clone());
        HandshakeRequest { id, service, client: None, records, processed, recorded }
    }
}

impl Snapshot for Handshake {
    fn save(&self, out: &mut Writer<'_>) {
        out.u64(self.options.handshake_us);
        out.u32(self.options.max_handshakes);
        out.option_u64(self.began_at.map(Instant::as_micros));
        out.bool(self.is_ready);
        out.u8(self.steps);
        out.u32(self.processed);
        out.bytes(&self.recorded);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Handshake, SnapshotError> {
        Ok(Handshake {
            options: TlsSettings {
                handshake_us: input.u64("handshake timeout")?,
                max_handshakes: input.u32("handshake limit")?,
            },
            began_at: input.option_u64("handshake start")?.map(Instant::from_micros),
            is_ready: input.bool("handshake flag")?,
            steps: input.u8("handshake step")?,
            processed: input.u32("handshake offset")?,
            recorded: Secret::new(input.bytes("recorded handshake")?.to_vec()),
        })
    }
}
