//! Delivers the body of one response to a client, across backend failovers.
//!
//! Only the payload is compared, because chunk boundaries depend on each backend's buffering. Framing is forwarded in
//! whole elements, so the client is always either inside a chunk or between chunks. After a failover, the client's
//! current chunk is completed, and one inserted size line realigns the client with the new backend's chunks.

use arrayvec::ArrayString;

use super::body::Body;
use super::hash::StreamHash;
use super::version::Version;
use super::work::Work;
use super::{ReplayCause as Cause, head};
use crate::buffer::{Chain, Pool};
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

/// The action to apply to the next bytes from the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Forward this many bytes to the client.
    Pass(usize),
    /// Discard this many bytes.
    Skip(usize),
    /// Send this framing to the client first.
    Insert(ArrayString<18>),
    /// Wait for more data, because another backend could not complete a partially forwarded head or line.
    Wait,
}

/// The state of a response whose head has been forwarded to the client.
#[derive(Debug)]
pub(super) struct Delivery {
    pub version: Version,
    /// The client's position in the body.
    body: Body,
    /// The length and hash of the payload forwarded to the client.
    sent: StreamHash,
    /// Set while the backend is still resending data that the client already has.
    catch_up: Option<CatchUp>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct CatchUp {
    /// The length of the payload that the client already has. `hash` is the hash of that payload.
    pub len: u64,
    pub hash: u64,
    pub skipped: StreamHash,
}

impl Delivery {
    pub fn new(version: Version, body: Body) -> Delivery {
        Delivery { version, body, sent: StreamHash::default(), catch_up: None }
    }

    /// Returns the number of payload bytes forwarded to the client.
    pub fn sent_len(&self) -> u64 {
        self.catch_up.map_or(self.sent.len(), |goal| goal.len)
    }

    /// During a catch-up, returns the number of bytes that the backend has resent and the number it must resend.
    pub fn progress(&self) -> Option<(u64, u64)> {
        self.catch_up.map(|goal| (goal.skipped.len(), goal.len))
    }

    /// Returns whether a backend at the given body position is out of step with the client.
    pub fn is_ahead_of(&self, backend: Option<Body>) -> bool {
        self.catch_up.is_some() || backend != Some(self.body)
    }

    /// Prepares to receive the body again from the start.
    pub fn rewind(&mut self) {
        let (len, hash) = self
            .catch_up
            .map_or((self.sent.len(), self.sent.value()), |goal| (goal.len, goal.hash));
        self.catch_up = Some(CatchUp { len, hash, skipped: StreamHash::default() });
    }

    /// Accepts the new backend's matching head. `is_resumed` means that it sends only the part the client lacks.
    pub fn accept(&mut self, is_resumed: bool) {
        self.catch_up.take_if(|goal| is_resumed || goal.len == 0);
    }

    /// Parses the start of the backend's data in `from`, and advances the backend's body position `backend`.
    #[inline(always)]
    pub fn read(
        &mut self,
        backend: &mut Body,
        from: &Chain,
        pool: &Pool,
        work: &mut Work,
    ) -> Result<Action, Cause> {
        let bytes = from.front(pool);
        let to_skip = self.progress().map_or(u64::MAX, |(skipped, len)| len - skipped);

        // After a catch-up, the new backend's chunk boundaries may differ from the client's.
        if self.catch_up.is_none()
            && self.body != *backend
            && let Some(framing) = self.body.realign(backend)
        {
            return Ok(Action::Insert(framing));
        }
        if backend.payload_left() == 0 {
            return self.read_framing(backend, from, pool, work);
        }

        let limit = if self.catch_up.is_some() { to_skip } else { self.body.payload_left() };
        let len = limit.min(backend.payload_left()).min(bytes.len() as u64);
        if len > 0 {
            backend.skip_payload(len);
            if self.catch_up.is_none() {
                self.body.skip_payload(len);
            }
        }

        // The backend's body must end exactly where the client expects it to.
        let is_too_long = limit == 0;
        let is_too_short = || *backend == Body::DONE && self.is_ahead_of(Some(*backend));
        if is_too_long || is_too_short() {
            return Err(Cause::Body);
        }

        work.passed(len as usize);
        self.process_payload(&bytes[..len as usize])
    }

    fn read_framing(
        &mut self,
        backend: &mut Body,
        from: &Chain,
        pool: &Pool,
        work: &mut Work,
    ) -> Result<Action, Cause> {
        let bytes = from.slices(pool, 0).flatten().take(head::MAX_BYTES);
        let Some((len, after)) = backend.read_framing(bytes).map_err(|_| Cause::BadResponse)?
        else {
            work.parsed(from.len().min(head::MAX_BYTES));
            return if from.len() < head::MAX_BYTES {
                Ok(Action::Wait)
            } else {
                Err(Cause::BadResponse)
            };
        };
        work.parsed(len);
        let is_ahead = self.is_ahead_of(Some(*backend));
        if is_ahead && after == Body::DONE {
            return Err(Cause::Body);
        }
        *backend = after;
        if is_ahead {
            return Ok(Action::Skip(len));
        }
        self.body = after;
        Ok(Action::Pass(len))
    }

    fn process_payload(&mut self, bytes: &[u8]) -> Result<Action, Cause> {
        if bytes.is_empty() {
            return Ok(Action::Wait);
        }
        let Some(goal) = &mut self.catch_up else {
            self.sent.update(bytes);
            return Ok(Action::Pass(bytes.len()));
        };
        goal.skipped.update(bytes);
        if goal.skipped.len() == goal.len {
            if goal.skipped.value() != goal.hash {
                return Err(Cause::Body);
            }
            self.sent = goal.skipped;
            self.catch_up = None;
        }
        Ok(Action::Skip(bytes.len()))
    }

    pub fn summary(&self) -> [u64; 3] {
        [
            self.version.summary(),
            self.sent.value(),
            self.catch_up.map_or(0, |goal| goal.skipped.value()),
        ]
    }

    pub fn is_valid(&self) -> bool {
        self.catch_up.is_none_or(|goal| goal.skipped.len() <= goal.len)
    }
}

impl Snapshot for Delivery {
    fn save(&self, out: &mut Writer<'_>) {
        self.version.save(out);
        self.body.save(out);
        self.sent.save(out);
        out.bool(self.catch_up.is_some());
        if let Some(CatchUp { len, hash, skipped }) = self.catch_up {
            out.u64(len);
            out.u64(hash);
            skipped.save(out);
        }
    }

    fn restore(input: &mut Reader<'_>) -> Result<Delivery, SnapshotError> {
        let what = "replay progress";
        let (version, body, sent) =
            (Version::restore(input)?, Body::restore(input)?, StreamHash::restore(input)?);
        let catch_up = |input: &mut Reader<'_>| {
            Ok(CatchUp {
                len: input.total(what)?,
                hash: input.u64(what)?,
                skipped: StreamHash::restore(input)?,
            })
        };
        Ok(Delivery {
            version,
            body,
            sent,
            catch_up: input.bool(what)?.then(|| catch_up(input)).transpose()?,
        })
    }
}
