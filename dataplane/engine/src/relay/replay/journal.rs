//! The state that another backend needs to continue a connection: the client's outstanding requests and the progress of
//! the current response. In raw mode, the whole exchange is treated as one request and one response without heads.

use super::ReplayCause as Cause;
use super::body::Body;
use super::delivery::{Action, Delivery};
use super::head::{self, Request, Response};
use super::version::Version;
use super::work::Work;
use crate::buffer::{Buffers, Chain, Pool, SendQueue};
use crate::digest::Digest;
use crate::settings::{Replay, ReplaySettings};
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::stream::blocks_for;

#[derive(Debug, Default)]
pub(super) struct Journal {
    raw: bool,
    /// The client's data, starting at the first request that lacks a complete response.
    requests: Chain,
    /// Number of bytes in `requests` that form complete requests.
    complete: u32,
    /// Number of bytes in `requests` that a lost backend may have received.
    replayed: u32,
    /// Number of backends lost since `replayed` was last zero.
    failovers: u8,
    reading: Reading,
    /// `None` until the head of the current response has been forwarded to the client.
    delivery: Option<Delivery>,
    /// Whether the head forwarded to the client marks the last response on the connection.
    last: bool,
    /// Whether an interim response to the current request has been forwarded to the client.
    interim_passed: bool,
    /// Whether to drop this backend's interim responses, because one from an earlier backend was already forwarded.
    drops_interim: bool,
}

/// The current backend's progress in the current response.
#[derive(Debug, Default)]
struct Reading {
    /// Number of bytes of an incomplete head that have already been searched for its end.
    searched: u32,
    /// The position in the body, or `None` until the head is complete.
    body: Option<Body>,
    request_len: u32,
    closes: bool,
}

impl Journal {
    pub fn new(protocol: Replay) -> Journal {
        let raw = protocol == Replay::Plain;
        let body = raw.then_some(Body::UNTIL_CLOSE);
        let delivery = body.map(|body| Delivery::new(Version::default(), body));
        Journal {
            raw,
            delivery,
            reading: Reading { body, ..Reading::default() },
            ..Journal::default()
        }
    }

    pub fn protocol(&self) -> Replay {
        if self.raw { Replay::Plain } else { Replay::Http }
    }

    pub fn requests(&self) -> &Chain {
        &self.requests
    }

    /// Returns an upper bound on the number of lost backends that received any one outstanding request.
    pub fn failovers(&self) -> u8 {
        self.failovers
    }

    /// Returns whether the backend is out of step with the client, so that its data cannot be forwarded unchanged.
    pub fn is_behind(&self) -> bool {
        self.delivery.as_ref().is_some_and(|delivery| delivery.is_ahead_of(self.reading.body))
    }

    /// During a catch-up, returns the number of bytes that the backend has resent and the number it must resend.
    pub fn catching_up(&self) -> Option<(u64, u64)> {
        self.delivery.as_ref()?.progress()
    }

    /// Returns whether the backend has sent the response head or, in raw mode, any data.
    pub fn has_begun(&self) -> bool {
        let is_silent = self.raw && self.catching_up().is_some_and(|(skipped, _)| skipped == 0);
        self.reading.body.is_some() && !is_silent
    }

    /// Returns whether there are no outstanding requests.
    pub fn is_idle(&self) -> bool {
        !self.raw && self.requests.is_empty()
    }

    /// Returns whether a FIN at this point could be the normal end of the response.
    pub fn may_end_here(&self) -> bool {
        !self.is_behind() && self.reading.body == Some(Body::UNTIL_CLOSE)
    }

    /// Returns whether the last response on the connection is complete.
    pub fn is_finished(&self) -> bool {
        self.reading.body == Some(Body::DONE) && !self.is_behind()
    }

    /// Returns whether the current backend will close the connection after this response.
    pub fn backend_closes(&self) -> bool {
        self.reading.closes
    }

    /// Appends the first block of `new`, and returns its length. Fails if `new` does not fit, or if the block must not be
    /// sent twice.
    pub fn append(
        &mut self,
        new: &Chain,
        limit: usize,
        pool: &mut Pool,
        scratch: &mut [u8],
        work: &mut Work,
    ) -> Result<usize, Cause> {
        if !self.raw && self.requests.len() == self.complete as usize {
            // Check the method first, so that an oversized upload is attributed to its method and not to its size.
            let len = new.peek(pool, 0, &mut scratch[..8]);
            Request::check_method(&scratch[..len])?;
        }
        if self.requests.len() + new.len() > limit {
            return Err(Cause::JournalLimit);
        }
        // The last quarter of the memory is reserved for data in transit.
        if (pool.free().saturating_sub(pool.allowance() / 4) as usize) < blocks_for(new.len()) {
            return Err(Cause::Memory);
        }
        let mut searched = self.requests.len() - self.complete as usize;
        let appended = new.peek(pool, 0, &mut scratch[..new.front(pool).len()]);
        self.requests.push(pool, &scratch[..appended]);
        work.passed(self.complete as usize + appended);
        if self.raw {
            return Ok(appended);
        }
        while let Some(head) =
            head::copy(&self.requests, pool, self.complete as usize, searched, scratch)
        {
            // Each head is found by walking the journal's blocks from the start.
            work.parsed(head.len() + blocks_for(self.complete as usize));
            self.complete += Request::parse(head)?.len as u32;
            searched = 0;
        }
        let len = self.requests.peek(pool, self.complete as usize, &mut scratch[..8]);
        Request::check_method(&scratch[..len])?;
        let is_short = self.requests.len() - (self.complete as usize) < head::MAX_BYTES;
        if is_short { Ok(appended) } else { Err(Cause::BadRequest) }
    }

    /// Queues the journal for a new backend. If the current response allows it, the first request becomes a range
    /// request for the part that the client lacks. Returns false if there is not enough memory.
    pub fn replay(&self, to: &mut SendQueue, buffers: &mut Buffers, scratch: &mut [u8]) -> bool {
        let mut start = 0;
        let range = self
            .delivery
            .as_ref()
            .and_then(|current| current.version.range_fields(current.sent_len()));
        if let Some(range) = range
            && let Some(head) = head::copy(&self.requests, &buffers.blocks, 0, 0, scratch)
        {
            start = head.len();
            let lines =
                head.strip_suffix(b"\r\n").unwrap_or(head).split_inclusive(|byte| *byte == b'\n');
            let retained = lines.filter(|line| {
                !head::starts_with_ignore_case(line, "range:")
                    && !head::starts_with_ignore_case(line, "if-range:")
            });
            if !retained
                .chain([&range[..], b"\r\n"])
                .all(|line| to.push_bytes(buffers, line) == line.len())
            {
                return false;
            }
        }
        (start..self.requests.len()).step_by(scratch.len()).all(|offset| {
            let len = self.requests.peek(&buffers.blocks, offset, scratch);
            to.push_bytes(buffers, &scratch[..len]) == len
        })
    }

    /// Prepares to receive the current response from the start, from a new backend.
    pub fn rewind(&mut self) {
        self.reading =
            Reading { body: self.raw.then_some(Body::UNTIL_CLOSE), ..Reading::default() };
        if let Some(delivery) =
            self.delivery.as_mut().filter(|current| !self.raw || current.sent_len() > 0)
        {
            delivery.rewind();
        }
        self.drops_interim = self.interim_passed;
        if !self.is_idle() {
            (self.replayed, self.failovers) =
                (self.requests.len() as u32, self.failovers.saturating_add(1));
        }
    }

    /// Parses the start of a backend's data. Fails if it cannot be parsed or differs from what the client received.
    pub fn read(
        &mut self,
        from: &Chain,
        settings: &ReplaySettings,
        pool: &mut Pool,
        scratch: &mut [u8],
        work: &mut Work,
    ) -> Result<Action, Cause> {
        let action = match (&mut self.reading.body, &mut self.delivery) {
            (Some(body), Some(delivery)) => delivery.read(body, from, pool, work)?,
            _ if from.is_empty() => Action::Wait,
            _ => self.read_head(from, settings, pool, scratch, work)?,
        };
        if self.is_finished() && !self.last {
            self.pop_request(pool);
        }
        Ok(action)
    }

    fn read_head(
        &mut self,
        from: &Chain,
        settings: &ReplaySettings,
        pool: &Pool,
        scratch: &mut [u8],
        work: &mut Work,
    ) -> Result<Action, Cause> {
        // A response is valid only after a complete request, whose method affects its framing.
        let request_head =
            head::copy(&self.requests, pool, 0, 0, scratch).ok_or(Cause::BadResponse)?;
        let request = Request::parse(request_head).map_err(|_| Cause::BadResponse)?;
        if request.len > self.complete as usize || !Response::may_begin_with(from.front(pool)) {
            return Err(Cause::BadResponse);
        }
        work.parsed(request.len);

        let searched = std::mem::take(&mut self.reading.searched) as usize;
        let Some(head) = head::copy(from, pool, 0, searched, scratch) else {
            self.reading.searched = from.len() as u32;
            return if from.len() < head::MAX_BYTES {
                Ok(Action::Wait)
            } else {
                Err(Cause::BadResponse)
            };
        };
        work.parsed(head.len());
        let response = Response::parse(head, request)?;
        if response.status == head::SWITCHING_PROTOCOLS {
            return Err(Cause::Upgrade);
        }

        let action = self.accept_head(&response, head.len(), request, settings)?;
        self.reading = Reading {
            searched: 0,
            body: response.body,
            request_len: request.len as u32,
            closes: response.closes,
        };
        Ok(action)
    }

    /// Decides whether the client receives a response head of `len` bytes. A final head starts the
    /// delivery, or resumes it after a failover.
    #[inline(always)]
    fn accept_head(
        &mut self,
        response: &Response<'_>,
        len: usize,
        request: Request,
        settings: &ReplaySettings,
    ) -> Result<Action, Cause> {
        // Only an interim response has no body position.
        let Some(body) = response.body else {
            if self.delivery.is_some() || self.drops_interim {
                return Ok(Action::Skip(len));
            }
            self.interim_passed = true;
            return Ok(Action::Pass(len));
        };

        // The client already has an earlier backend's head, and still lacks part of that body.
        if let Some(delivery) = &mut self.delivery {
            let is_resumed = delivery.version.check(
                response,
                delivery.sent_len(),
                settings.compares_validators,
            )?;
            if body == Body::DONE {
                return Err(Cause::Body);
            }
            delivery.accept(is_resumed);
            return Ok(Action::Skip(len));
        }

        if response.fields.is_live && body != Body::DONE {
            return Err(Cause::LiveStream);
        }
        let version = Version::of(response, request, settings.compares_validators);
        let version = if settings.resumes_ranges { version } else { version.without_range() };
        self.delivery = Some(Delivery::new(version, body));
        self.last = response.closes;
        Ok(Action::Pass(len))
    }

    fn pop_request(&mut self, pool: &mut Pool) {
        let len = std::mem::take(&mut self.reading).request_len;
        self.requests.consume(pool, len as usize);
        self.complete -= len;
        self.replayed = self.replayed.saturating_sub(len);
        if self.replayed == 0 {
            self.failovers = 0;
        }
        (self.delivery, self.interim_passed, self.drops_interim) = (None, false, false);
    }

    pub fn release(mut self, pool: &mut Pool) {
        self.requests.clear(pool);
    }

    pub fn fold_into(&self, digest: &mut Digest) {
        digest.fold((self.requests.len() as u64) << 32 | u64::from(self.complete));
        self.delivery.iter().for_each(|delivery| digest.fold_all(&delivery.summary()));
    }

    pub fn is_valid(&self) -> bool {
        self.complete as usize <= self.requests.len()
            && self.reading.request_len <= self.complete
            && self.delivery.as_ref().map_or(self.reading.body.is_none(), Delivery::is_valid)
            && !self.is_finished()
    }

    pub fn save(&self, pool: &Pool, out: &mut Writer<'_>) {
        out.bool(self.raw);
        self.requests.save(pool, out);
        out.u32(self.complete);
        self.reading.save(out);
        out.u32(self.replayed);
        out.u8(self.failovers);
        out.bool(self.delivery.is_some());
        self.delivery.iter().for_each(|delivery| delivery.save(out));
        [self.last, self.interim_passed, self.drops_interim]
            .iter()
            .for_each(|&flag| out.bool(flag));
    }

    pub fn restore(pool: &mut Pool, input: &mut Reader<'_>) -> Result<Journal, SnapshotError> {
        let what = "replay journal";
        let (raw, requests) = (input.bool(what)?, Chain::restore(pool, input)?);
        let (complete, reading) = (input.u32(what)?, Reading::restore(input)?);
        let (replayed, failovers) = (input.u32(what)?, input.u8(what)?);
        let delivery = input.bool(what)?.then(|| Delivery::restore(input)).transpose()?;
        let (last, interim_passed, drops_interim) =
            (input.bool(what)?, input.bool(what)?, input.bool(what)?);
        Ok(Journal {
            raw,
            requests,
            complete,
            replayed,
            failovers,
            reading,
            delivery,
            last,
            interim_passed,
            drops_interim,
        })
    }
}

impl Snapshot for Reading {
    fn save(&self, out: &mut Writer<'_>) {
        out.u32(self.searched);
        out.bool(self.body.is_some());
        self.body.iter().for_each(|body| body.save(out));
        out.u32(self.request_len);
        out.bool(self.closes);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Reading, SnapshotError> {
        let what = "backend response state";
        Ok(Reading {
            searched: input.u32(what)?,
            body: input.bool(what)?.then(|| Body::restore(input)).transpose()?,
            request_len: input.u32(what)?,
            closes: input.bool(what)?,
        })
    }
}
