//! The stream service sends the documented byte pattern, either endlessly or for a length that the client requests as a
//! newline-terminated decimal number, and then closes. It sends as fast as the peer reads, or at a fixed rate.
//!
//! With seed 0, byte `i` is the low byte of `(i * 2654435761) >> 16` in wrapping 64-bit arithmetic. With any other
//! seed, the stream starts at byte `seed` of that sequence, and the offset wraps around.
//!
//! The service keeps sending after the peer's FIN (RFC 864: until the user terminates the connection), because a client
//! may shut down its sending side immediately and continue to read.

use super::{ByteStream, Context, Service};
use crate::settings::{ServiceKind, StreamLength};
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::time::Instant;

/// Maximum number of bytes queued ahead of the peer. The limit exceeds any congestion window, and queued pattern bytes
/// use no memory.
const AHEAD_BYTES: u64 = 64 << 20;
/// Interval between writes of a paced stream.
const PACE_TICK_US: u64 = 10_000;
/// Maximum length of the request line: the 20 digits of a 64-bit number plus CRLF.
const MAX_LINE: usize = 22;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Stream {
    /// Waiting for the request line that specifies the length.
    #[default]
    Asked,
    /// Sending until all data and the FIN are queued. Data from the peer is discarded.
    Sending(Progress),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// The time when the first byte was due.
    start: Instant,
    /// Bytes queued so far.
    sent: u64,
    /// Total number of bytes to send, or `u64::MAX` for an endless stream.
    total: u64,
}

struct Settings {
    length: StreamLength,
    rate_bps: Option<u64>,
    seed: u64,
}

impl Settings {
    fn from_context(context: Context<'_>) -> Settings {
        match *context.kind {
            ServiceKind::Stream { length, rate_bps, seed } => Settings { length, rate_bps, seed },
            // A stream state always belongs to a stream service, so this fallback is not expected to be used.
            _ => Settings { length: StreamLength::Endless, rate_bps: None, seed: 0 },
        }
    }

    /// Returns the pacing interval: one tick, or the time needed to send one byte if that is longer.
    fn tick_us(&self) -> Option<u64> {
        self.rate_bps.map(|rate| PACE_TICK_US.max(8_000_000_u64.div_ceil(rate.max(1))))
    }
}

impl Stream {
    fn start<S: ByteStream>(&mut self, settings: &Settings, total: u64, stream: &mut S) {
        *self = Stream::Sending(Progress { start: stream.now(), sent: 0, total });
        if let Some(tick_us) = settings.tick_us() {
            stream.set_timer(tick_us);
        }
        self.push(settings, stream);
    }

    /// Queues the bytes that are due, and a FIN after the last byte.
    fn push<S: ByteStream>(&mut self, settings: &Settings, stream: &mut S) {
        let Stream::Sending(progress) = self else { return };
        let len = progress.due(settings, stream.now(), stream.queued());
        if len > 0 && stream.write_pattern(settings.seed.wrapping_add(progress.sent), len) {
            progress.sent += len;
        }
        if progress.is_complete() {
            stream.close();
        }
    }

    /// Parses the request line once it is complete.
    fn read_request<S: ByteStream>(&mut self, settings: &Settings, stream: &mut S) {
        let mut line = [0; MAX_LINE];
        let copied = stream.peek(0, &mut line);
        let Some(end) = line[..copied].iter().position(|&byte| byte == b'\n') else {
            if copied == 0 && stream.peer_closed() {
                self.start(settings, 0, stream);
            } else if copied == MAX_LINE || stream.peer_closed() {
                stream.abort();
            }
            return;
        };
        match parse_count(&line[..end]) {
            Some(total) => {
                stream.consume(end + 1);
                self.start(settings, total, stream);
                stream.consume(stream.readable());
            }
            None => stream.abort(),
        }
    }

    pub(super) fn save(&self, out: &mut Writer<'_>) {
        match self {
            Stream::Asked => out.u8(0),
            Stream::Sending(progress) => {
                out.u8(1);
                out.u64(progress.start.as_micros());
                out.u64(progress.sent);
                out.u64(progress.total);
            }
        }
    }

    pub(super) fn restore(input: &mut Reader<'_>) -> Result<Stream, SnapshotError> {
        match input.u8("stream phase")? {
            0 => Ok(Stream::Asked),
            1 => {
                let start = Instant::from_micros(input.u64("stream start")?);
                let (sent, total) = (input.u64("stream position")?, input.u64("stream length")?);
                if sent > total {
                    return Err(input.invalid("stream position", sent));
                }
                Ok(Stream::Sending(Progress { start, sent, total }))
            }
            other => Err(input.invalid("stream phase", other.into())),
        }
    }
}

impl Progress {
    fn is_complete(&self) -> bool {
        self.sent == self.total
    }

    /// Returns the number of bytes to queue now. An unpaced stream refills the queue only when it is half empty, so
    /// that few acknowledgments cause a new extent.
    fn due(&self, settings: &Settings, now: Instant, queued: u64) -> u64 {
        let allowed = match settings.rate_bps {
            Some(rate) => {
                let elapsed_us = u128::from(now.since_us(self.start));
                let due = elapsed_us * u128::from(rate) / 8_000_000;
                let due = u64::try_from(due).unwrap_or(u64::MAX);
                due.saturating_sub(self.sent).min(AHEAD_BYTES.saturating_sub(queued))
            }
            None if queued > AHEAD_BYTES / 2 => 0,
            None => AHEAD_BYTES - queued,
        };
        allowed.min(self.total - self.sent)
    }
}

impl Service for Stream {
    fn accept<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        let settings = Settings::from_context(context);
        if settings.length == StreamLength::Endless {
            self.start(&settings, u64::MAX, stream);
        }
    }

    fn data<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        match self {
            Stream::Asked => self.read_request(&Settings::from_context(context), stream),
            Stream::Sending(_) => stream.consume(stream.readable()),
        }
    }

    fn writable<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        self.push(&Settings::from_context(context), stream);
    }

    fn closed<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        self.data(context, stream);
    }

    fn timer<S: ByteStream>(&mut self, context: Context<'_>, stream: &mut S) {
        let settings = Settings::from_context(context);
        self.push(&settings, stream);
        if let (Stream::Sending(progress), Some(tick_us)) = (self, settings.tick_us())
            && !progress.is_complete()
        {
            stream.set_timer(tick_us);
        }
    }
}

/// Parses a line that contains only a decimal number and an optional trailing carriage return.
fn parse_count(line: &[u8]) -> Option<u64> {
    let digits = line.strip_suffix(b"\r").unwrap_or(line);
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    str::from_utf8(digits).ok()?.parse().ok()
}
