//! Benchmarks the replication log in isolation. The primary appends and sends, and the backup receives and confirms.

use contract::{BatchNumber, Epoch, Incarnation};
use replication::{
    Nonces, OutgoingFrame, Protection, ReceivedLog, RecordKind, Session, SessionConfig,
};

use crate::{LINK_MTU, Meter};

/// The combined size of the IPv4 and UDP headers.
const HEADER_BYTES: usize = 28;

/// The body of a record for a 64 B request: the time, the length, and the packet with its headers.
const BODY: [u8; 8 + 2 + 52 + 64] = [0x5a; 126];
/// The number of records per batch, one for each shard of a small cluster.
const BATCH: u16 = 4;
/// The number of batches sent before the backup is polled.
const BATCHES: u32 = 8;

/// The primary's and the backup's log sessions, and the link between them.
#[derive(Debug)]
pub struct Log {
    primary: Session,
    backup: Session,
    pending: ReceivedLog,
    /// The primary's receive log, which stays empty because the backup appends nothing.
    empty_log: ReceivedLog,
    to_backup: Queue,
    to_primary: Queue,
    now_us: u64,
    batches: u64,
    nonces: [Nonces; 2],
}

/// Datagrams in flight. The buffers are reused, like those of a NIC.
#[derive(Debug, Default)]
struct Queue {
    datagrams: Vec<Vec<u8>>,
    used: usize,
}

impl Queue {
    fn put(&mut self, sending: OutgoingFrame<'_>) -> bool {
        if self.used == self.datagrams.len() {
            self.datagrams.push(Vec::with_capacity(LINK_MTU.into()));
        }
        let datagram = &mut self.datagrams[self.used];
        datagram.resize(sending.datagram_bytes(), 0);
        sending.write(datagram);
        self.used += 1;
        true
    }

    fn drain(&mut self) -> &mut [Vec<u8>] {
        &mut self.datagrams[..std::mem::take(&mut self.used)]
    }
}

impl Log {
    #[must_use]
    pub fn new(protection: &Protection) -> Log {
        let config = SessionConfig::for_datagrams(0, usize::from(LINK_MTU) - HEADER_BYTES);
        let (mut primary, mut backup) = (Session::new(config), Session::new(config));
        let (a, b) = (Incarnation(1), Incarnation(2));
        primary.open(Epoch(1), a, b, protection);
        backup.open(Epoch(1), b, a, protection);
        Log {
            primary,
            backup,
            pending: ReceivedLog::new(4 << 20, config.max_batch_bytes),
            empty_log: ReceivedLog::new(4 << 20, config.max_batch_bytes),
            to_backup: Queue::default(),
            to_primary: Queue::default(),
            now_us: 0,
            batches: 0,
            nonces: Default::default(),
        }
    }
}

impl Log {
    /// Replicates at least `records` records and returns the actual number. The primary's time is recorded as the
    /// meter's node time.
    ///
    /// # Panics
    /// Panics if a record is lost.
    pub fn run(&mut self, records: u64, meter: &mut Meter) -> u64 {
        let mut done = 0;
        while done < records {
            self.now_us += 10;
            if meter.enabled {
                meter.node(|| counted_primary(self));
                done += meter.backup(|| counted_backup(self));
            } else {
                run_primary(self);
                done += run_backup(self);
            }
        }
        for datagram in self.to_primary.drain() {
            receive(&mut self.primary, self.now_us, datagram, &mut self.empty_log);
        }
        assert_eq!(
            self.primary.confirmed(),
            BatchNumber(self.batches),
            "not all batches were confirmed"
        );
        done
    }
}

#[inline(never)]
fn counted_primary(log: &mut Log) {
    run_primary(log);
}

#[inline(never)]
fn counted_backup(log: &mut Log) -> u64 {
    run_backup(log)
}

#[inline(always)]
fn run_primary(log: &mut Log) {
    for datagram in log.to_primary.drain() {
        receive(&mut log.primary, log.now_us, datagram, &mut log.empty_log);
    }
    for _ in 0..BATCHES {
        for shard in 0..BATCH {
            let appended = log.primary.append(shard, RecordKind::Input, &[&BODY]);
            appended.expect("the backup should keep up with the log");
        }
        log.primary.close_batch();
        log.batches += 1;
        let Log { primary, empty_log, to_backup, nonces: [nonces, _], now_us, .. } = log;
        primary.poll_transmit(
            *now_us,
            true,
            empty_log,
            replication::NO_LOANS,
            nonces,
            &mut |sending| to_backup.put(sending),
        );
    }
}

#[inline(always)]
fn run_backup(log: &mut Log) -> u64 {
    for datagram in log.to_backup.drain() {
        receive(&mut log.backup, log.now_us, datagram, &mut log.pending);
    }
    let Log { backup, pending, to_primary, nonces: [_, nonces], now_us, .. } = log;
    backup.poll_transmit(*now_us, true, pending, replication::NO_LOANS, nonces, &mut |sending| {
        to_primary.put(sending)
    });
    let mut records = 0;
    while let Some((_, record)) = log.pending.pop_record() {
        std::hint::black_box(record.body);
        records += 1;
    }
    records
}

fn receive(session: &mut Session, now_us: u64, datagram: &mut [u8], log: &mut ReceivedLog) {
    session.receive(now_us, datagram, log).expect("the link does not corrupt datagrams");
}
