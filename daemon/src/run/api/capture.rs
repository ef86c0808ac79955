//! `GET /v1/capture`: the workers copy service LAN frames, and a dedicated thread writes them in pcapng format. Only
//! one capture runs at a time, because each costs the workers CPU time and memory.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use admin::{CaptureRequest, CaptureStream, RequestError, Unavailable};
use config::NodeConfig;
use pcap_file::pcapng::PcapNgWriteError;
use tokio::sync::mpsc::{self, error::TrySendError};
use tracing::{info, warn};
use worker::{
    Clock, MonotonicClock, Query, WakingSender,
    capture::{self, CaptureConfig, Captured, Direction, Reader, Selection, condition::Condition},
    query::ListCursor,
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

    /// Starts a capture on all networks. `workers` has the channels of all groups, ordered by group.
    ///
    /// # Errors
    /// Fails if another capture is running, or a poll loop is stuck.
    pub fn start(
        &self,
        (condition, request): (Option<Condition>, CaptureRequest),
        config: &NodeConfig,
        workers: &[WakingSender<Query>],
        clock: MonotonicClock,
    ) -> Result<CaptureStream, RequestError> {
        if self.running.swap(true, Ordering::Acquire) {
            let message =
                "another capture is running on this node; stop it or wait for it to finish";
            return Err(RequestError::Conflict(message.into()));
        }
        let running = Running(Arc::clone(&self.running));

        let capacity = config.cluster.connection_capacity() as usize;
        let selection = condition.map(|condition| Arc::new(Selection::new(condition, capacity)));
        let scanned = if selection.is_some() { workers } else { &[] };
        let mut scan = Scan { workers: scanned.to_vec(), next: 0, cursor: ListCursor::default() };

        let snap_len = request.snaplen as usize;
        let settings = CaptureConfig { selection, snap_len, capacity: RING_BYTES };
        let topology = Arc::new(config.node.topology(&config.cluster.vips));
        let workers = workers[..config.node.cores.len()].to_vec();
        let mut taps = Taps { workers, readers: Vec::new(), _running: running };
        for worker in &taps.workers {
            let (mut tap, reader) = capture::channel(&settings);
            tap.topology = Some(Arc::clone(&topology));
            send_query(worker, |reply| Query::Capture(Some(Box::new(tap)), reply))?;
            taps.readers.push(reader);
        }
        while scan.advance()? {}
        // Until now, the taps could not match packets to their connections.
        for reader in &mut taps.readers {
            reader.restart();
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
                if let Err(error) = recording.run(scan, &chunks) {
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

/// Shows the existing connections to the taps. It keeps going round, because a backup sends no SYN from which its taps
/// could learn of a new connection.
struct Scan {
    workers: Vec<WakingSender<Query>>,
    next: usize,
    cursor: ListCursor,
}

impl Scan {
    /// Shows one chunk. Returns false if that has completed a pass.
    fn advance(&mut self) -> Result<bool, Unavailable> {
        let Some(worker) = self.workers.get(self.next) else { return Ok(false) };
        let cursor = send_query(worker, |reply| Query::ShowToCapture(self.cursor, reply))?;

        self.cursor = cursor.unwrap_or_default();
        if cursor.is_none() {
            self.next = (self.next + 1) % self.workers.len();
        }
        Ok(cursor.is_some() || self.next > 0)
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

    fn run(
        mut self,
        mut scan: Scan,
        chunks: &mpsc::Sender<Vec<u8>>,
    ) -> Result<(), PcapNgWriteError> {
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
            // A worker that is stuck gets the same chunk again.
            let _stuck = scan.advance();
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
