//! Records the events of a world. A digest is always computed, and the full trace is kept on request.

use std::fmt::Display;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use engine::digest::Digest;
use pcap_file::pcap::{PcapHeader, PcapPacket, PcapTsResolution, PcapWriter};

use crate::check::segment::Segment;
use crate::net::{Direction, Station};
use crate::time::MS;
use crate::wire::{ICMP, ICMPV6, Packet, UDP};

/// The label for control plane datagrams in the trace.
const HEARTBEAT: &str = "heartbeat";
/// ICMPv6 message types (RFC 4861).
const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;

/// The trace of a world.
#[derive(Debug, Default)]
pub struct Trace {
    digest: Digest,
    recording: Option<Recording>,
}

/// The full trace: lines of text, and frames for Wireshark.
#[derive(Debug, Default)]
pub struct Recording {
    lines: Vec<String>,
    frames: Vec<(u64, Vec<u8>)>,
}

impl Trace {
    /// Creates a trace that keeps a full recording if `keep` is set, and only the digest otherwise.
    #[must_use]
    pub fn new(keep: bool) -> Trace {
        Trace { digest: Digest::default(), recording: keep.then(Recording::default) }
    }

    /// Returns a digest of every frame with its station and time. Equal traces have equal digests.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest.value()
    }

    /// Records a frame that a station sends or receives. `suffix` is appended to its line in the trace.
    pub fn frame(
        &mut self,
        now_ns: u64,
        station: Station,
        direction: Direction,
        bytes: &[u8],
        suffix: &str,
    ) {
        self.digest.fold(now_ns);
        self.digest.fold(u64::from(direction == Direction::In) << 32 | number(station));
        self.digest.fold_bytes(bytes);
        let Some(recording) = &mut self.recording else { return };
        // LAN frames are traced both where they are sent and where they arrive or are lost.
        let arrow = if direction == Direction::Out { "->" } else { "<-" };
        let summary = match Segment::parse(bytes) {
            Ok(Some(segment)) => segment.describe(),
            Ok(None) => format!("{} bytes, {}", bytes.len(), kind(bytes)),
            Err(error) => format!("{} bytes: {error}", bytes.len()),
        };
        recording.lines.push(format!(
            "{} {arrow} {} {summary}{suffix}",
            stamp(now_ns),
            name(station)
        ));
        // Capture each frame only once, when it leaves the sender's NIC.
        if direction == Direction::Out {
            recording.frames.push((now_ns, bytes.to_vec()));
        }
    }

    /// Records an event other than a frame.
    pub fn note(&mut self, now_ns: u64, message: impl Display) {
        if let Some(recording) = &mut self.recording {
            recording.lines.push(format!("{} == {message}", stamp(now_ns)));
        }
    }

    /// Returns the full recording, if it was kept.
    #[must_use]
    pub fn recording(self) -> Option<Recording> {
        self.recording
    }
}

fn stamp(now_ns: u64) -> String {
    format!("{:>12.6} ms", now_ns as f64 / MS as f64)
}

fn number(station: Station) -> u64 {
    match station {
        Station::Lan(node) => node as u64,
        Station::Link(node) => 1 << 8 | node as u64,
        Station::Host(host) => 2 << 8 | host as u64,
        Station::SecondLink(node) => 3 << 8 | node as u64,
        Station::Backend(backend) => 4 << 8 | backend as u64,
    }
}

fn name(station: Station) -> String {
    let node = |index: usize| char::from(b'a' + index as u8);
    match station {
        Station::Lan(index) => format!("{} lan  ", node(index)),
        Station::Link(index) => format!("{} link ", node(index)),
        Station::SecondLink(index) => format!("{} link2", node(index)),
        Station::Host(host) => format!("client {host}"),
        Station::Backend(backend) => format!("backend {backend}"),
    }
}

fn kind(bytes: &[u8]) -> &'static str {
    let Ok(Some(packet)) = Packet::parse(bytes) else {
        return if bytes.get(12..14) == Some(&[8, 6]) { "ARP" } else { "other" };
    };
    let neighbors = |kind| matches!(kind, NEIGHBOR_SOLICITATION | NEIGHBOR_ADVERTISEMENT);
    match (packet.protocol, packet.payload) {
        (UDP, [high, low, ..]) if is_control_port(u16::from_be_bytes([*high, *low])) => HEARTBEAT,
        (UDP, _) => "log",
        (ICMPV6, [kind, ..]) if neighbors(*kind) => "neighbor discovery",
        (ICMP | ICMPV6, _) => "ICMP",
        _ => "other",
    }
}

/// Returns whether `port` carries heartbeats. Each group has 1025 ports, and its heartbeats use the first.
fn is_control_port(port: u16) -> bool {
    port.checked_sub(7400).is_some_and(|offset| offset.is_multiple_of(1025))
}

impl Recording {
    /// Writes the trace as text.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_lines(&self, path: &Path) -> anyhow::Result<()> {
        let file =
            File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        let mut file = BufWriter::new(file);
        self.lines.iter().try_for_each(|line| writeln!(file, "{line}"))?;
        Ok(file.flush()?)
    }

    /// Writes the frames in pcap format, for Wireshark or tcpdump.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_pcap(&self, path: &Path) -> anyhow::Result<()> {
        let file =
            File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        let header =
            PcapHeader { ts_resolution: PcapTsResolution::NanoSecond, ..Default::default() };
        let mut writer = PcapWriter::with_header(BufWriter::new(file), header)?;

        for (now_ns, bytes) in &self.frames {
            // A GSO segment can be longer than the snapshot length.
            let captured = &bytes[..bytes.len().min(header.snaplen as usize)];
            let time = Duration::from_nanos(*now_ns);
            writer.write_packet(&PcapPacket::new(time, bytes.len() as u32, captured)?)?;
        }
        Ok(writer.into_inner().flush()?)
    }

    /// Returns the last lines of the trace, excluding heartbeats.
    #[must_use]
    pub fn tail(&self, lines: usize) -> Vec<&str> {
        let shown = self.lines.iter().filter(|line| !line.contains(HEARTBEAT));
        let mut tail: Vec<&str> = shown.rev().take(lines).map(String::as_str).collect();
        tail.reverse();
        tail
    }
}
