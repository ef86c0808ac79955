//! The admin API: JSON over HTTP on a Unix socket that only its owner can open (mode 0600).
//!
//! This crate is internal to Holdfast: its Rust API may change in any release.
//!
//! | request | response |
//! |---|---|
//! | `GET /v1/status` | [`Status`] |
//! | `GET /v1/conns?filter=EXPRESSION&limit=N` | [`ConnPage`] |
//! | `GET /v1/events?after=SEQ&limit=N` | a list of [`EventRecord`] |
//! | `GET /v1/latency` | [`LatencyReport`] |
//! | `GET /v1/capture?filter=EXPRESSION&…` | captured packets, streamed as a pcapng file; see [`CaptureRequest`] |
//! | `POST /v1/switchover?to=NODE&group=N`, `/v1/drain`, `/v1/undrain` | [`Accepted`](controlplane::Accepted) |
//! | `POST /v1/latency/reset` | the [`LatencyReport`] so far; recording restarts |
//! | `POST /v1/backends?pool=NAME&backend=NAME&weight=N&reset=BOOL` | the [`BackendCommand`] applied to all shards |
//! | `POST /v1/keys/reload?force=BOOL` | the [`KeyNames`] of the keys that are now in use |
//! | `POST /v1/reload` | [`ReloadReport`] |
//!
//! Errors are returned as an [`ApiError`] with status 400 (invalid request), 404 (unknown path), 409 (the command
//! cannot be executed now) or 503 (the poll loops are unresponsive). The process that embeds the server supplies the
//! data by implementing [`AdminSource`].

pub mod capture;
pub mod client;
pub mod filter;
pub mod latency;
pub mod server;
pub mod socket;
pub mod types;

pub use capture::{CaptureRequest, CaptureStream};
pub use client::{AdminClient, AdminError};
pub use filter::{Filter, FilterError};
pub use latency::{Bucket, Distribution, Distributions, LatencyReport, WorkerLatency};
pub use server::{AdminSource, CommandError, RequestError, Unavailable, router, serve};
pub use socket::{AdminSocket, BindError};
pub use types::{
    ApiError, BackendCommand, BackendHealth, BackendLeg, BackendStatus, ConnPage, ConnRow,
    ConnStats, ConnectionCounts, Counters, Coverage, EtcdStatus, EventRecord, GroupStatus,
    KeyNames, LinkStatus, MemoryStatus, PoolStatus, PortStatus, RegisterStatus, ReloadMismatch,
    ReloadReport, ServiceStatus, StateTransferStatus, Status, TcpState, UnreachedGroup, VipStatus,
    VoterStatus, VotingStatus, WorkerStatus,
};
