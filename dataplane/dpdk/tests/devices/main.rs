//! Tests each device that needs no hardware: EAL, pools, ports, and frames both ways.
//!
//! EAL starts once per process, so each test runs in child processes: see `isolate`.

// All of this is test code, but clippy exempts only the functions marked as tests.
#![allow(clippy::unwrap_used)]

mod af_packet;
mod eal;
mod echo;
mod isolate;
mod memif;
mod netns;
mod node;
mod null;
mod pcap;
mod ring;
mod tap;
mod virtio;
