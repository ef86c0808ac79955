//! Packet capture parameters, and streaming of the capture file over the admin socket.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::{Body, Bytes, Frame};
use serde::Deserialize;
use tokio::sync::mpsc::Receiver;

pub const MAX_SECONDS: u64 = 24 * 3600;
pub const MIN_BYTES: u64 = 4096;
pub const MAX_BYTES: u64 = 1 << 40;
/// Minimum snapshot length in bytes: the Ethernet, IPv6 and TCP headers. The maximum fits the largest IP packet.
pub const MIN_SNAPLEN: u32 = 74;
pub const MAX_SNAPLEN: u32 = 65_535;

/// The query parameters of `GET /v1/capture`. Out-of-range values are clamped.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct CaptureRequest {
    /// A [`Filter`](super::Filter) expression, which must not use `state`.
    pub filter: String,
    pub seconds: u64,
    pub max_bytes: u64,
    pub max_packets: Option<u64>,
    /// Maximum number of bytes to capture from each packet.
    pub snaplen: u32,
}

impl Default for CaptureRequest {
    fn default() -> Self {
        let filter = String::new();
        Self { filter, seconds: 60, max_bytes: 100 << 20, max_packets: None, snaplen: MAX_SNAPLEN }
    }
}

impl CaptureRequest {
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

/// A stream of the chunks of a pcapng file. Dropping the stream stops the capture.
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
