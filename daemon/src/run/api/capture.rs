//! `GET /v1/capture`: the workers copy service LAN frames, and a dedicated thread writes them in pcapng format. Only
//! one capture runs at a time, because each costs the workers CPU time and memory.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use admin::{
    CaptureRequest, CaptureStream, Filter, RequestError, Unavailable,
    filter::{Compare, Expression, Network, Side as End},
};
use config::NodeConfig;
use engine::settings::ServiceSettings;
use pcap_file::pcapng::PcapNgWriteError;
use tokio::sync::mpsc::{self, error::TrySendError};
use tracing::{info, warn};
use worker::{
    Clock, MonotonicClock, Query, WakingSender,
    capture::{
        self, CaptureConfig, Captured, Direction, Reader,
        condition::{self, Condition, Side},
    },
};

use super::sources::send_query;
use crate::output::pcapng;

/// Capture ring size per worker, enough for 10 ms of traffic at 6 Gbit/s.
const RING_BYTES: usize = 8 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of file chunks queued for the client. If the client stops reading, the rings fill up.
const MAX_QUEUED_CHUNKS: usize = 2;
/// Bytes reserved for the final block of the file.
const LAST_BLOCK_BYTES: u64 = 64;
/// Number of recent frames to search for the original of a frame that was dropped later.
const LOOK_BACK: usize = 1024;

/// Starts captures, one at a time.
#[derive(Debug, Default)]
pub struct Captures {
    running: Arc<AtomicBool>,
}

/// A guard that marks a capture as running until it is dropped.
struct Running(Arc<AtomicBool>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

impl Captures {
    pub fn is_running(&self) -> bool {
        self.running.load(Ordering::Relaxed)
    }

    /// Starts a capture on all networks.
    ///
    /// # Errors
    /// Fails if another capture is running, the filter does not apply to packets, or a poll loop is stuck.
    pub fn start(
        &self,
        (filter, request): (&Filter, CaptureRequest),
        config: &NodeConfig,
        workers: Vec<WakingSender<Query>>,
        clock: MonotonicClock,
    ) -> Result<CaptureStream, RequestError> {
        let condition = filter
            .expression()
            .map(|expression| condition(expression, &config.cluster.services))
            .transpose();
        let condition = condition.map_err(RequestError::BadRequest)?;
        if self.running.swap(true, Ordering::Acquire) {
            let message =
                "another capture is running on this node; stop it or wait for it to finish";
            return Err(RequestError::Conflict(message.into()));
        }
        let running = Running(Arc::clone(&self.running));
        let snap_len = request.snaplen as usize;
        let settings = CaptureConfig { condition, snap_len, capacity: RING_BYTES };
        let topology = Arc::new(config.node.topology(&config.cluster.vips));
        let mut taps = Taps { workers, readers: Vec::new(), _running: running };
        for worker in &taps.workers {
            let (mut tap, reader) = capture::channel(&settings);
            tap.topology = Some(Arc::clone(&topology));
            send_query(worker, |reply| Query::Capture(Some(Box::new(tap)), reply))?;
            taps.readers.push(reader);
        }

        let lan = (config.node.lan.device.as_str(), "service LAN");
        let networks =
            config.node.networks.iter().map(|network| (&*network.name, &*network.device));
        let file = pcapng::start([lan].into_iter().chain(networks), request.snaplen)
            .map_err(|error| Unavailable(format!("cannot start the capture file: {error}")))?;

        let (chunks, stream) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let recording = Recording::new(request, taps, clock, file);
        thread::Builder::new()
            .name("capture".into())
            .spawn(move || {
                if let Err(error) = recording.run(&chunks) {
                    warn!("packet capture aborted: {error}");
                }
            })
            .map_err(|error| Unavailable(format!("cannot start the capture thread: {error}")))?;
        info!("packet capture started");
        Ok(CaptureStream(stream))
    }
}

/// The workers that are copying frames. Dropping this value stops the copying.
struct Taps {
    workers: Vec<WakingSender<Query>>,
    readers: Vec<Reader>,
    _running: Running,
}

impl Drop for Taps {
    fn drop(&mut self) {
        for worker in &self.workers {
            // A stuck worker stops capturing when it next processes its queries.
            drop(send_query(worker, |reply| Query::Capture(None, reply)));
        }
    }
}

struct Recording {
    request: CaptureRequest,
    taps: Taps,
    clock: MonotonicClock,
    /// The time at which the node's clock was 0, relative to the Unix epoch.
    origin: Duration,
    /// Frames that have not been written to the file yet.
    pending: Vec<Captured>,
    /// Its buffer has the data that has not been sent to the client yet.
    file: pcapng::Writer,
    written: u64,
    packets: u64,
    lost: u64,
}

impl Recording {
    fn new(
        request: CaptureRequest,
        taps: Taps,
        mut clock: MonotonicClock,
        file: pcapng::Writer,
    ) -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let origin = since_epoch.saturating_sub(Duration::from_nanos(clock.now_ns()));
        let written = file.get_ref().len() as u64;
        Self {
            request,
            taps,
            clock,
            origin,
            pending: Vec::new(),
            file,
            written,
            packets: 0,
            lost: 0,
        }
    }

    fn run(mut self, chunks: &mpsc::Sender<Vec<u8>>) -> Result<(), PcapNgWriteError> {
        let deadline_ns = self.clock.now_ns().saturating_add(self.request.seconds * 1_000_000_000);
        let (mut before_ns, mut is_full) = (0, false);
        while !is_full && self.clock.now_ns() < deadline_ns {
            let unsent = self.file.get_mut();
            if !unsent.is_empty() {
                match chunks.try_send(std::mem::take(unsent)) {
                    Ok(()) => {}
                    Err(TrySendError::Full(chunk)) => *unsent = chunk,
                    Err(TrySendError::Closed(_)) => return Ok(()),
                }
            }
            if chunks.is_closed() {
                return Ok(());
            }
            if unsent.is_empty() {
                let now_ns = self.clock.now_ns();
                self.collect();
                // Write only up to the previous poll, because workers may still add frames that belong before later
                // ones.
                is_full = !self.write(before_ns)?;
                before_ns = now_ns;
            }
            thread::sleep(POLL_INTERVAL);
        }
        if !is_full {
            self.collect();
            self.write(u64::MAX)?;
        }
        self.write_lost_count(true)?;
        let Self { taps, file, .. } = self;
        drop(taps);
        // The client may be slow or may have disconnected.
        let _gone = chunks.blocking_send(file.into_inner());
        Ok(())
    }

    /// Drains the frames that the workers have copied into their rings.
    fn collect(&mut self) {
        for frame in self.taps.readers.iter_mut().flatten() {
            let latest = self.pending.iter_mut().rev().take(LOOK_BACK);
            let same = |other: &&mut Captured| {
                let is_new = other.direction == Direction::Received && other.dropped.is_none();
                is_new && other.bytes.starts_with(&frame.bytes)
            };
            let is_late = frame.direction == Direction::DroppedLater;
            match latest.filter(|_| is_late).find(same) {
                Some(other) => other.dropped = frame.dropped,
                None => self.pending.push(frame),
            }
        }
    }

    /// Writes the frames up to `until_ns` in timestamp order. Returns false once the file has reached its limit.
    fn write(&mut self, until_ns: u64) -> Result<bool, PcapNgWriteError> {
        self.pending.sort_by_key(|frame| frame.time_ns);
        let count = self.pending.partition_point(|frame| frame.time_ns <= until_ns);
        for frame in self.pending.drain(..count) {
            let start_len = self.file.get_ref().len();
            let block_len = self.file.write_pcapng_block(pcapng::packet(&frame, self.origin))?;
            let written = self.written + block_len as u64;
            let is_last = self.request.max_packets.is_some_and(|max| self.packets >= max);
            if is_last || written > self.request.max_bytes - LAST_BLOCK_BYTES {
                self.file.get_mut().truncate(start_len);
                return Ok(false);
            }
            self.written = written;
            self.packets += 1;
        }
        self.write_lost_count(false)?;
        Ok(true)
    }

    /// Writes the number of frames lost to full rings, if it has changed or `force` is set.
    fn write_lost_count(&mut self, force: bool) -> Result<(), PcapNgWriteError> {
        let lost = self.taps.readers.iter().map(Reader::lost).sum();
        if force || lost != self.lost {
            self.lost = lost;
            let now = self.origin + Duration::from_nanos(self.clock.now_ns());
            self.written += self.file.write_pcapng_block(pcapng::statistics(now, lost))? as u64;
        }
        Ok(())
    }
}

/// Translates a connection filter into a condition on packets. `src` and `sport` refer to the
/// connection's local end, and `dst` and `dport` to its remote end, whatever a packet's direction.
fn condition(expression: &Expression, services: &[ServiceSettings]) -> Result<Condition, String> {
    let translate = |parts: &[Expression]| -> Result<Vec<_>, String> {
        parts.iter().map(|part| condition(part, services)).collect()
    };

    Ok(match expression {
        Expression::Any(parts) => Condition::Any(translate(parts)?),
        Expression::All(parts) => Condition::All(translate(parts)?),
        Expression::Not(part) => Condition::Not(Box::new(condition(part, services)?)),
        Expression::Address { side, network, port, equal: wanted } => {
            let network = network.map(|Network { address, prefix }| {
                let network = condition::Network::new(address.into(), prefix);
                Condition::Network(packet_side(*side), network)
            });
            let port = port.map(|port| Condition::Ports(packet_side(*side), port..=port));
            negate_unless(Condition::All(network.into_iter().chain(port).collect()), *wanted)
        }
        Expression::Port { side, compare, port } => {
            port_condition(packet_side(*side), *compare, *port)
        }
        Expression::Service { name, equal: wanted } => {
            let Some(service) = services.iter().find(|service| service.name == *name) else {
                let known: Vec<_> = services.iter().map(|known| known.name.as_str()).collect();
                let known = known.join(", ");
                return Err(format!("unknown service {name:?}: expected one of {known}"));
            };
            negate_unless(packets_of(service), *wanted)
        }
        Expression::State(_) => {
            let message = "cannot filter packets by state; use src, dst, sport, dport or service";
            return Err(message.into());
        }
    })
}

fn port_condition(side: Side, compare: Compare, port: u16) -> Condition {
    // No port is below 0 or above 65535, so those comparisons yield an empty range.
    let none = RangeInclusive::new(1, 0);
    let ports = match compare {
        Compare::Equal | Compare::NotEqual => port..=port,
        Compare::Less => port.checked_sub(1).map_or(none, |last| 0..=last),
        Compare::LessOrEqual => 0..=port,
        Compare::Greater => port.checked_add(1).map_or(none, |first| first..=u16::MAX),
        Compare::GreaterOrEqual => port..=u16::MAX,
    };
    negate_unless(Condition::Ports(side, ports), compare != Compare::NotEqual)
}

fn packets_of(service: &ServiceSettings) -> Condition {
    let ports = service.port_ranges();
    let ports = ports.map(|range| Condition::Ports(Side::Local, range.first()..=range.last()));
    let vips = service.vips.iter().map(|&vip| {
        let bits = if vip.is_ipv4() { 32 } else { 128 };
        Condition::Network(Side::Local, condition::Network::new(vip, bits))
    });
    let (ports, vips) = (one_of(ports.collect()), one_of(vips.collect()));
    if service.vips.is_empty() { ports } else { Condition::All(vec![ports, vips]) }
}

fn one_of(mut conditions: Vec<Condition>) -> Condition {
    match conditions.pop() {
        Some(only) if conditions.is_empty() => only,
        last => Condition::Any(conditions.into_iter().chain(last).collect()),
    }
}

fn packet_side(side: End) -> Side {
    match side {
        End::Local => Side::Local,
        End::Remote => Side::Remote,
    }
}

fn negate_unless(condition: Condition, wanted: bool) -> Condition {
    if wanted { condition } else { Condition::Not(Box::new(condition)) }
}

#[cfg(test)]
mod tests {
    use engine::settings::ServiceKind;

    use super::*;

    fn parse_condition(filter: &str) -> Result<Condition, String> {
        let services = [ServiceSettings::new("web", 80, ServiceKind::Echo)];
        condition(Filter::parse(filter).unwrap().expression().unwrap(), &services)
    }

    #[test]
    fn connection_filter_becomes_packet_condition() {
        let web = Condition::Ports(Side::Local, 80..=80);
        assert_eq!(parse_condition("service web"), Ok(web.clone()));
        assert_eq!(parse_condition("sport != 80"), Ok(Condition::Not(Box::new(web.clone()))));
        assert_eq!(
            parse_condition("dport > 1023"),
            Ok(Condition::Ports(Side::Remote, 1024..=u16::MAX))
        );
        let net = condition::Network::new("10.0.0.0".parse().unwrap(), 8);
        let client =
            vec![Condition::Network(Side::Remote, net), Condition::Ports(Side::Remote, 7..=7)];
        let both = Condition::All(vec![web, Condition::All(client)]);
        assert_eq!(parse_condition("service web dst 10.0.0.0/8:7"), Ok(both));
    }

    #[test]
    fn service_matches_by_ports_and_addresses() {
        let mut ftp = ServiceSettings::new("ftp", 21, ServiceKind::Echo);
        ftp.ports = ["21", "50000-50100"].map(|range| range.parse().unwrap()).to_vec();
        let ports = Condition::Any(
            [21..=21, 50_000..=50_100].map(|p| Condition::Ports(Side::Local, p)).into(),
        );
        assert_eq!(packets_of(&ftp), ports);
        ftp.vips = vec!["192.0.2.7".parse().unwrap()];
        let vip = condition::Network::new(ftp.vips[0], 32);
        let both = Condition::All(vec![ports, Condition::Network(Side::Local, vip)]);
        assert_eq!(packets_of(&ftp), both);
    }

    #[test]
    fn filter_not_applicable_to_packets_is_rejected() {
        let error = |filter| parse_condition(filter).unwrap_err();
        assert!(error("state established").contains("cannot filter packets by state"));
        assert!(error("sport = 80 or service wbe").contains("expected one of web"));
    }
}
