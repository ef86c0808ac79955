//! What a capture of packets may ask for, and how its file crosses the admin socket.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::{Body, Bytes, Frame};
use serde::Deserialize;
use tokio::sync::mpsc::Receiver;

/// Longest capture, in seconds.
pub const MAX_SECONDS: u64 = 24 * 3600;
/// Smallest and largest file, in bytes.
pub const MIN_BYTES: u64 = 4096;
pub const MAX_BYTES: u64 = 1 << 40;
/// Fewest and most bytes of a packet: Ethernet, IPv6 and TCP header; the largest IP packet.
pub const MIN_SNAPLEN: u32 = 74;
pub const MAX_SNAPLEN: u32 = 65_535;

/// The query of `GET /v1/capture`. Values out of bounds count as the nearest bound.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct CaptureRequest {
    /// A [`Filter`](super::Filter) without `state`.
    pub filter: String,
    /// Ends the capture after so long.
    pub seconds: u64,
    /// Ends it before the file is longer.
    pub max_bytes: u64,
    /// Ends it after so many packets.
    pub max_packets: Option<u64>,
    /// Bytes of each packet at most.
    pub snaplen: u32,
}

impl Default for CaptureRequest {
    fn default() -> Self {
        let filter = String::new();
        Self { filter, seconds: 60, max_bytes: 100 << 20, max_packets: None, snaplen: MAX_SNAPLEN }
    }
}

impl CaptureRequest {
    /// The same within the bounds.
    #[must_use]
    pub fn clamped(self) -> Self {
        Self {
            seconds: self.seconds.min(MAX_SECONDS),
            max_bytes: self.max_bytes.clamp(MIN_BYTES, MAX_BYTES),
            snaplen: self.snaplen.clamp(MIN_SNAPLEN, MAX_SNAPLEN),
            ..self
        }
    }
}

/// The pieces of a pcapng file, as they are written. Dropping it ends the capture.
#[derive(Debug)]
pub struct CaptureStream(pub Receiver<Vec<u8>>);

impl Body for CaptureStream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk.into()))))
    }
}
