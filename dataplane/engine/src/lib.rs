//! The deterministic shard: wire formats, TCP, timers and the services built on top of TCP.
//!
//! A shard is a state machine: `apply(now, input) -> packets`. Time and input are passed as arguments, and packets
//! are emitted through an [`egress::Egress`]. The same inputs produce the same state and the same packets on every
//! node, in both debug and release builds.
//!
//! This crate must never read a clock, perform I/O, start a thread, generate its own random numbers, or depend on the
//! iteration order of a hash map. Whatever a step reads from the shared [`ledger`] is logged as a further input.
//!
//! Start reading at `shard`, then `tcp` (RFC 9293 and related RFCs), then `service` and `relay`.
//! They build on [`wire`] (packet
//! formats), [`buffer`] (in-flight data), [`timer`] and [`table`].

pub mod addr;
pub mod backend_stats;
pub mod buffer;
mod connection_log;
mod connections;
pub mod content;
pub mod counters;
pub mod digest;
pub mod egress;
mod forwarded;
mod group;
pub mod guard;
pub mod hash;
pub mod ledger;
pub mod network;
pub mod pool;
mod relay;
mod renumbering;
mod retired;
pub mod seq;
pub mod service;
pub mod settings;
pub mod shard;
pub mod snapshot;
mod sources;
mod sticky;
pub mod table;
pub mod tcp;
pub mod time;
pub mod timer;
pub mod tls;
pub mod wire;
mod work;
