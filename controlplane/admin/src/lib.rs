//! The admin API: JSON over HTTP on a Unix socket that only its owner can open (mode 0600).
//!
//! This crate is internal to Holdfast: its Rust API may change in any release.
//!
//! `docs/admin-api.md` lists the routes, and is generated from the doc comments on the handlers in [`server`]. The
//! process that embeds the server supplies the data by implementing [`AdminSource`].

pub mod capture;
pub mod client;
mod conns;
mod error;
pub mod filter;
pub mod latency;
pub mod restart;
pub mod server;
pub mod socket;
pub mod sticky;
pub mod types;

pub use capture::{CaptureRequest, CaptureStream};
pub use client::{AdminClient, AdminError};
pub use conns::{
    BackendLeg, ConnMode, ConnPage, ConnRow, ConnStandby, ConnStats, ConnTls, Coverage,
    DisconnectRequest, Disconnected, TcpState,
};
pub use error::{ApiError, ErrorCode};
pub use filter::{Filter, FilterError};
pub use latency::{
    Bucket, Distribution, Distributions, LatencyPeriod, LatencyReport, WorkerLatency,
};
pub use server::{AdminSource, RequestError, Unavailable, router, serve};
pub use socket::{AdminSocket, BindError};
pub use sticky::{StickyCleared, StickyFilter, StickyPage, StickyRow};
pub use types::{
    BackendCommand, BackendHealth, BackendStatus, BackendTraffic, BondMemberStatus, Candidate,
    CertificateStatus, ClientTrustStatus, ConnectionCounts, Counters, EtcdStatus, EventRecord,
    FastPathStatus, GroupStatus, KeyChange, KeyNames, LinkStatus, MemoryStatus, NetworkStatus,
    OverloadStatus, PoolStatus, PortStatus, RegisterStatus, ReloadMismatch, ReloadPreview,
    ReloadReport, ServiceStatus, StandbyStatus, StateTransferStatus, Status, TlsStatus,
    UnansweredClient, UnreachedGroup, VipStatus, VoterStatus, VotingStatus, WorkerStatus,
};
