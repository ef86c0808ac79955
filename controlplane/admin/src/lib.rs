//! The admin API: HTTP with JSON on a Unix socket that only its owner may open (mode 0600).
//!
//! This crate is internal to Holdfast: its Rust API may change in any release.
//!
//! | request | answer |
//! |---|---|
//! | `GET /v1/status` | [`Status`] |
//! | `GET /v1/conns?filter=EXPRESSION&limit=N` | [`ConnPage`] |
//! | `GET /v1/events?after=SEQ&limit=N` | a list of [`EventRecord`] |
//! | `GET /v1/latency` | [`LatencyReport`] |
//! | `GET /v1/capture?filter=EXPRESSION&…` | packets as a pcapng file, while it is written; see [`CaptureRequest`] |
//! | `POST /v1/switchover?to=NODE&group=N`, `/v1/drain`, `/v1/undrain` | [`Accepted`](controlplane::Accepted) |
//! | `POST /v1/latency/reset` | the [`LatencyReport`] so far; recording restarts |
//! | `POST /v1/backends?pool=NAME&backend=NAME&weight=N&reset=BOOL` | [`BackendCommand`], which all shards follow from now on |
//! | `POST /v1/keys/reload?force=BOOL` | [`KeyNames`] of the key file, in use from now on |
//! | `POST /v1/reload` | [`ReloadReport`] |
//!
//! An error is [`ApiError`] with status 400 (the request is wrong), 404 (no such path), 409
//! (an order that cannot be followed now) or 503 (the poll loops do not answer). The process that
//! embeds the server implements [`AdminSource`]; nothing here knows where the data come from.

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
