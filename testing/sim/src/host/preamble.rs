//! What a client does between the TCP handshake and its workload: it stays silent, sends a PROXY header, or sends a
//! ClientHello that the relay passes through.

use std::collections::VecDeque;
use std::net::IpAddr;

use super::proxy::Claim;
use super::work::Pipe;

/// The content type of a TLS handshake record. No exchange or request starts with this byte.
pub(super) const HANDSHAKE: u8 = 22;
/// What a backend that speaks first sends.
pub(super) const GREETING: &[u8] = b"220 ready\r\n";

/// The planned start of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Preamble {
    /// How long the client is silent after it has connected.
    pub silence_ns: u64,
    /// The offset within the preamble at which the client pauses, and the duration of that pause.
    pub pause: (usize, u64),
    pub claim: Option<Claim>,
    /// The server name in the client's TLS handshake or passed-through ClientHello.
    pub server_name: Option<&'static str>,
    /// If set, the client sends a ClientHello for the backend, in records of this length.
    pub hello_record_len: Option<usize>,
    /// Whether the client then waits for its backend to speak first.
    pub awaits_greeting: bool,
}

impl Preamble {
    /// Returns the client address in the PROXY header, if there is one.
    #[must_use]
    pub fn claimed_address(&self) -> Option<IpAddr> {
        self.claim?.address()
    }

    /// Returns the records of the passed-through ClientHello (RFC 8446 section 4.1.2).
    #[must_use]
    pub fn hello(&self) -> Vec<u8> {
        let Some(record_len) = self.hello_record_len else { return Vec::new() };
        let vector = |prefix: &[u8], bytes: &[u8]| {
            [prefix, &(bytes.len() as u16).to_be_bytes(), bytes].concat()
        };
        // The padding moves the server name beyond the first segment, as a post-quantum key share does.
        let mut extensions = vector(&[0, 21], &[0; 1500]);
        if let Some(name) = self.server_name {
            extensions.extend(vector(&[0, 0], &vector(&[], &vector(&[0], name.as_bytes()))));
        }
        let fixed_fields = [&[3, 3][..], &[7; 32], &[0, 0, 2, 0x13, 1, 1, 0]].concat();
        let message = vector(&[1, 0], &vector(&fixed_fields, &extensions));
        message.chunks(record_len).flat_map(|part| vector(&[HANDSHAKE, 3, 1], part)).collect()
    }
}

/// Sends a [`Preamble`].
pub(super) struct PreambleSender {
    /// The remaining parts, each with the pause that precedes it.
    parts: VecDeque<(u64, Vec<u8>)>,
    pub len: u64,
    /// The end of the current pause.
    pub resume_ns: u64,
    /// The part of the backend's greeting that has not arrived yet.
    greeting: &'static [u8],
}

impl PreambleSender {
    pub fn new(plan: &Preamble) -> PreambleSender {
        let bytes = [plan.claim.map(Claim::header).unwrap_or_default(), plan.hello()].concat();
        let (first, rest) = bytes.split_at(plan.pause.0.min(bytes.len()));
        let parts = [(plan.silence_ns, first.to_vec()), (plan.pause.1, rest.to_vec())].into();
        let greeting = if plan.awaits_greeting { GREETING } else { &[] };
        PreambleSender { parts, len: bytes.len() as u64, resume_ns: 0, greeting }
    }

    /// Reads the greeting, after which the backend waits for the client. Returns whether none of it is missing.
    pub fn receive_greeting(&mut self, pipe: &mut impl Pipe) -> bool {
        if !self.greeting.is_empty() {
            pipe.receive(&mut |bytes| {
                self.greeting =
                    self.greeting.strip_prefix(bytes).expect("the greeting should be intact");
            });
        }
        self.greeting.is_empty()
    }

    /// Sends what is due on an open connection. Returns whether the preamble is complete.
    pub fn send(&mut self, now_ns: u64, pipe: &mut impl Pipe) -> bool {
        while let Some((pause_ns, bytes)) = self.parts.front_mut() {
            self.resume_ns = self.resume_ns.max(now_ns + std::mem::take(pause_ns));
            if now_ns >= self.resume_ns && !bytes.is_empty() {
                bytes.drain(..pipe.send(bytes));
            }
            if now_ns < self.resume_ns || !bytes.is_empty() {
                return false;
            }
            self.parts.pop_front();
        }
        true
    }
}

impl std::fmt::Debug for PreambleSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes, {} parts unsent", self.len, self.parts.len())
    }
}
