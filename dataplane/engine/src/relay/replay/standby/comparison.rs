//! Compares the outputs of two backends, and delivers one copy to the client.
//!
//! The client receives the active backend's bytes. If they are delivered before the standby has produced them, a copy
//! is kept until they have been compared. Heads and framing elements are delivered whole, so that the standby can
//! continue from any point at which the active backend stops.

use super::Role;
use super::cursor::{Cursor, Kind, Piece, Requests};
use crate::buffer::{BLOCK_BYTES, Buffers, Chain, Pool, SendQueue};
use crate::relay::replay::ReplayCause as Cause;
use crate::relay::replay::body::Body;
use crate::relay::replay::head::{MAX_BYTES, Request};
use crate::relay::replay::transfer::pass;
use crate::relay::replay::version::Version;
use crate::relay::replay::work::Work;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::tcp::stream::blocks_for;

/// The size of the scratch buffer, which holds one head of each backend.
pub(super) const SCRATCH_BYTES: usize = 2 * MAX_BYTES;

#[derive(Debug)]
pub(super) struct Comparison {
    pub requests: Requests,
    /// The output of the active backend that has not been delivered, and that of the standby that has not been
    /// compared.
    outputs: [Chain; 2],
    /// The position up to which each backend's output has been compared.
    compared: [Cursor; 2],
    /// The active backend's output that has been delivered but not compared.
    unverified: Chain,
    /// The client's position in the output.
    delivered: Cursor,
    /// Once the client has sent a FIN, how many of the bytes that it had received by then are still unverified.
    before_fin: Option<u32>,
    /// Whether the client has received output after its last data and before its FIN.
    has_response: bool,
}

/// The reason why the comparison stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// Both backends have produced the same output.
    Even,
    /// This backend has produced less than the other one.
    Behind(Role),
    /// The client's send queue is full, or the connection has reached its work limit.
    Blocked,
}

/// Equivalent parts at the start of both outputs, and the positions behind them.
struct Verified {
    active_len: usize,
    standby_len: usize,
    active_after: Cursor,
    standby_after: Cursor,
    /// Whether the client already has the active backend's part.
    is_delivered: bool,
    /// Whether the parts are the final response to a HEAD request.
    responds_to_head: bool,
}

/// The client's send queue, and the memory that is needed to fill it.
pub(super) struct Sink<'a> {
    pub queue: &'a mut SendQueue,
    pub max_queued: u64,
    pub buffers: &'a mut Buffers,
    pub scratch: &'a mut [u8],
    pub work: &'a mut Work,
}

impl Sink<'_> {
    /// Returns whether nothing more can be delivered in this turn.
    pub fn is_full(&self) -> bool {
        self.queue.len() + BLOCK_BYTES as u64 > self.max_queued || self.work.ends_turn()
    }

    /// Delivers the first `len` bytes of `from`, and appends a copy to `copy` if it is set. Has no effect on failure.
    fn deliver(
        &mut self,
        from: &mut Chain,
        len: usize,
        copy: Option<&mut Chain>,
    ) -> Result<(), Cause> {
        let pool = &mut self.buffers.blocks;
        let splits_block = len != from.front(pool).len();
        let needed = usize::from(splits_block) + if copy.is_some() { blocks_for(len) } else { 0 };
        if (pool.free() as usize) < needed {
            return Err(Cause::Memory);
        }
        if let Some(copy) = copy {
            from.peek(pool, 0, &mut self.scratch[..len]);
            copy.push(pool, &self.scratch[..len]);
        }
        pass(from, len, self.queue, self.buffers, self.scratch)
    }
}

impl Comparison {
    pub fn new(is_http: bool) -> Comparison {
        let start = Cursor::start(is_http);
        Comparison {
            requests: Requests::new(is_http),
            outputs: Default::default(),
            compared: [start; 2],
            unverified: Chain::new(),
            delivered: start,
            before_fin: None,
            has_response: false,
        }
    }

    pub fn output(&mut self, role: Role) -> &mut Chain {
        &mut self.outputs[role as usize]
    }

    /// Returns the number of bytes that the client has received but the standby has not produced yet.
    pub fn unverified_len(&self) -> usize {
        self.unverified.len()
    }

    /// Records that data has been forwarded to the backends, or that output has been queued for the client.
    pub fn set_has_response(&mut self, has_response: bool) {
        if self.before_fin.is_none() {
            self.has_response = has_response;
        }
    }

    /// Returns whether both backends have produced exactly the output that the client has been sent.
    pub fn is_level(&self) -> bool {
        self.outputs.iter().chain([&self.unverified]).all(Chain::is_empty)
            && self.delivered.body == self.compared[Role::Standby as usize].body
            && !self.delivered.had_interim
    }

    /// Returns whether the outputs are level, and some output has followed the client's last data.
    pub fn is_idle(&self) -> bool {
        self.has_response && self.is_level()
    }

    pub fn record_client_fin(&mut self) {
        self.before_fin.get_or_insert(self.unverified.len() as u32);
    }

    /// Returns whether the client's FIN may be forwarded to a backend. Many servers abort their response when they see
    /// it, so the standby must first produce everything that the client had received.
    pub fn is_fin_due(&self, role: Role) -> bool {
        self.before_fin.is_some_and(|left| role == Role::Active || left == 0)
    }

    /// Returns whether the client has closed its connection during a response, and its FIN is due at a backend. The
    /// point at which that backend stops then depends on timing.
    pub fn is_canceled(&self, role: Role) -> bool {
        self.has_response && self.is_fin_due(role)
    }

    /// Compares as much output as both backends have produced, and delivers the part that the client lacks. Fails with
    /// the difference if the outputs differ. `validators` includes `ETag` and `Last-Modified`, which differ between
    /// backends that write their own files.
    pub fn compare(&mut self, sink: &mut Sink<'_>, validators: bool) -> Result<Progress, Cause> {
        while !sink.work.ends_turn() {
            let [active, standby] = &mut self.outputs;
            let [active_at, standby_at] = &mut self.compared;
            let is_full = sink.is_full();
            // Output that was delivered ahead of the standby is older, so it is compared first.
            let is_delivered = !self.unverified.is_empty();
            let from = if is_delivered { &self.unverified } else { &*active };

            let pool = &mut sink.buffers.blocks;
            let (active_scratch, standby_scratch) = sink.scratch.split_at_mut(MAX_BYTES);
            let is_head = self.requests.is_head(active_at, active_at, pool, sink.work);
            let actual = standby_at.peek(standby, is_head, pool, standby_scratch, sink.work);
            let expected = active_at.peek(from, is_head, pool, active_scratch, sink.work);

            if let Some(piece) = &actual {
                let is_skipped = match piece.kind {
                    // The standby's interim response is kept while the client may still need it.
                    Kind::Interim => active_at.had_interim || expected.is_some(),
                    Kind::Framing => true,
                    _ => false,
                };
                if is_skipped {
                    *standby_at = piece.after(piece.len);
                    standby.consume(pool, piece.len);
                    continue;
                }
            }

            let Some(expected) = expected else {
                if !is_delivered {
                    return Ok(progress_without_active(actual.as_ref(), standby));
                }
                // An incomplete element was delivered only if the bytes after it showed that it is
                // malformed.
                active_at.body = Body::UNTIL_CLOSE;
                continue;
            };

            let (active_len, standby_len) = match (&expected.kind, &actual) {
                // These pieces are not compared, so they need no counterpart.
                (Kind::Interim | Kind::Framing, _) => (expected.len, 0),
                (_, None) => return Ok(Progress::Behind(Role::Standby)),
                (_, Some(actual)) => {
                    common_lens((&expected, from.front(pool)), (actual, standby), validators, pool)?
                }
            };
            if is_full && !is_delivered {
                return Ok(Progress::Blocked);
            }

            let verified = Verified {
                active_len,
                standby_len,
                active_after: expected.after(active_len),
                standby_after: match &actual {
                    Some(piece) if standby_len > 0 => piece.after(standby_len),
                    _ => *standby_at,
                },
                is_delivered,
                responds_to_head: is_head && matches!(expected.kind, Kind::Head(_)),
            };
            self.consume(verified, sink)?;
        }
        Ok(Progress::Blocked)
    }

    /// Removes a verified part from both outputs, and delivers it if the client lacks it.
    #[inline(always)]
    fn consume(&mut self, verified: Verified, sink: &mut Sink<'_>) -> Result<(), Cause> {
        let [active, standby] = &mut self.outputs;
        if verified.is_delivered {
            self.unverified.consume(&mut sink.buffers.blocks, verified.active_len);
            if let Some(left) = &mut self.before_fin {
                *left = left.saturating_sub(verified.active_len as u32);
            }
        } else {
            sink.deliver(active, verified.active_len, None)?;
            self.delivered = verified.active_after;
        }

        self.compared = [verified.active_after, verified.standby_after];
        standby.consume(&mut sink.buffers.blocks, verified.standby_len);
        if verified.responds_to_head {
            self.requests.pop_head(&mut sink.buffers.blocks);
        }
        Ok(())
    }

    /// Delivers the active backend's output without waiting for the standby, until more than `max_lag` bytes are
    /// unverified.
    pub fn deliver_ahead(&mut self, sink: &mut Sink<'_>, max_lag: usize) -> Result<(), Cause> {
        let Comparison { requests, outputs: [from, _], compared, unverified, delivered, .. } = self;
        while !sink.is_full() && unverified.len() <= max_lag {
            let pool = &sink.buffers.blocks;
            let is_head =
                requests.is_head(delivered, &compared[Role::Active as usize], pool, sink.work);
            let scratch = &mut sink.scratch[..MAX_BYTES];
            let Some(piece) = delivered.peek(from, is_head, pool, scratch, sink.work) else {
                break;
            };
            let len = match piece.kind {
                Kind::Payload => piece.len.min(from.front(pool).len()),
                _ => piece.len,
            };
            let after = piece.after(len);
            sink.deliver(from, len, Some(unverified))?;
            *delivered = after;
        }
        Ok(())
    }

    /// After the loss of the active backend, delivers the standby's output until its chunks are aligned with those
    /// that the client has received. Returns whether the rest of the output can be relayed unchanged.
    pub fn realign(&mut self, sink: &mut Sink<'_>) -> Result<bool, Cause> {
        let Comparison { outputs: [_, from], compared: [_, cursor], delivered, .. } = self;
        if sink.work.ends_turn() {
            return Ok(false);
        }
        // `compare` removes the standby's interim responses until its final response begins.
        if delivered.had_interim
            && cursor
                .peek(from, false, &sink.buffers.blocks, &mut sink.scratch[..MAX_BYTES], sink.work)
                .is_none()
        {
            return Ok(false);
        }
        while self.unverified.is_empty() && delivered.body != cursor.body && !sink.is_full() {
            if let Some(framing) = delivered.body.realign(&cursor.body) {
                if sink.queue.push_bytes(sink.buffers, framing.as_bytes()) < framing.len() {
                    return Err(Cause::Memory);
                }
                continue;
            }
            let (pool, scratch) = (&mut sink.buffers.blocks, &mut sink.scratch[..MAX_BYTES]);
            let Some(piece) = cursor.peek(from, false, pool, scratch, sink.work) else { break };
            let left = delivered.body.payload_left().min(from.front(pool).len() as u64) as usize;
            match piece.kind {
                Kind::Framing => {
                    *cursor = piece.after(piece.len);
                    from.consume(pool, piece.len);
                }
                Kind::Payload if left > 0 => {
                    let len = left.min(piece.len);
                    *cursor = piece.after(len);
                    delivered.body.skip_payload(len as u64);
                    sink.deliver(from, len, None)?;
                }
                _ => return Err(Cause::Body),
            }
        }
        Ok(self.unverified.is_empty() && delivered.body == cursor.body)
    }

    pub fn chains(&self) -> impl Iterator<Item = &Chain> {
        self.outputs.iter().chain([&self.unverified]).chain(self.requests.chains())
    }

    pub fn release(mut self, pool: &mut Pool) {
        self.outputs.iter_mut().chain([&mut self.unverified]).for_each(|chain| chain.clear(pool));
        self.requests.release(pool);
    }

    pub fn save(&self, pool: &Pool, out: &mut Writer<'_>) {
        self.requests.save(pool, out);
        self.outputs.iter().chain([&self.unverified]).for_each(|chain| chain.save(pool, out));
        self.compared.iter().chain([&self.delivered]).for_each(|cursor| cursor.save(out));
        out.option_u64(self.before_fin.map(u64::from));
        out.bool(self.has_response);
    }

    pub fn restore(pool: &mut Pool, input: &mut Reader<'_>) -> Result<Comparison, SnapshotError> {
        Ok(Comparison {
            requests: Requests::restore(pool, input)?,
            outputs: [Chain::restore(pool, input)?, Chain::restore(pool, input)?],
            unverified: Chain::restore(pool, input)?,
            compared: [Cursor::restore(input)?, Cursor::restore(input)?],
            delivered: Cursor::restore(input)?,
            before_fin: input.option_u64("output before a FIN")?.map(|left| left as u32),
            has_response: input.bool("response flag")?,
        })
    }
}

/// Returns the result when the active backend has no further piece. `next` is the first piece of
/// `standby`. A single interim response is not a lead, because the active backend may omit it.
#[inline(always)]
fn progress_without_active(next: Option<&Piece<'_>>, standby: &Chain) -> Progress {
    let is_ahead =
        next.is_some_and(|piece| !matches!(piece.kind, Kind::Interim) || standby.len() > piece.len);
    if is_ahead { Progress::Behind(Role::Active) } else { Progress::Even }
}

/// Compares the active backend's next piece, whose first block is `block`, with the standby's next piece. Returns how
/// many bytes of each are equivalent.
fn common_lens(
    (expected, block): (&Piece<'_>, &[u8]),
    (actual, standby): (&Piece<'_>, &Chain),
    validators: bool,
    pool: &Pool,
) -> Result<(usize, usize), Cause> {
    match (&expected.kind, &actual.kind) {
        (Kind::Head(first), Kind::Head(second)) => {
            Version::of(first, Request::unseen(false), validators).check(second, 0, validators)?;
        }
        (Kind::End, Kind::End) => {}
        (Kind::Payload, Kind::Payload) => {
            let len = block.len().min(expected.len).min(actual.len);
            return standby
                .starts_with(pool, &block[..len])
                .then_some((len, len))
                .ok_or(Cause::Body);
        }
        _ => return Err(Cause::Body),
    }
    Ok((expected.len, actual.len))
}
