//! Tests of EAL, pools, ports and bidirectional traffic on every device that needs no hardware.
//!
//! EAL can start only once per process, so each test runs in child processes. See `isolate`.
//! Tests that require root are ignored by default. `scripts/test --lab` runs them.

// This is all test code, but clippy exempts only functions that are marked as tests.
#![allow(clippy::unwrap_used)]

mod af_packet;
mod bond;
mod eal;
mod echo;
mod gso;
mod isolate;
mod memif;
mod netns;
mod node;
mod null;
mod pcap;
mod ring;
mod tap;
mod veth;
mod virtio;
mod waiting;
