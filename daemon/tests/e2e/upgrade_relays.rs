//! An upgrade and a rollback under relayed load, with automatic and with fixed buffer sizes.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};

use harness::{Lab, VIP, elapse, wait_for};

use crate::relay::relay;
use crate::replay::accept;
use crate::upgrade::{
    SLOW_DETECTION, assert_approved, build, check, restart_without_warnings, roll_back,
};

const BACKEND: &str = "10.77.0.10:9000";
const CHUNK_WORDS: usize = 2048;

/// Numbered chunks from a sender that never pauses to a receiver that does.
struct Transfer {
    chunks: Arc<AtomicU64>,
    is_ending: Arc<AtomicBool>,
    sender: JoinHandle<u64>,
    receiver: JoinHandle<()>,
}

impl Transfer {
    fn start(mut from: TcpStream, mut to: TcpStream, pause_ms: u64) -> Transfer {
        let chunk = |number: u64| number.to_be_bytes().repeat(CHUNK_WORDS);
        let chunks = Arc::new(AtomicU64::new(0));
        let is_ending = Arc::new(AtomicBool::new(false));

        let stops = Arc::clone(&is_ending);
        let sender = thread::spawn(move || {
            let mut sent = 0;
            while !stops.load(Relaxed) {
                from.write_all(&chunk(sent)).unwrap();
                sent += 1;
            }
            from.shutdown(Shutdown::Write).unwrap();
            sent
        });

        let hurries = Arc::clone(&is_ending);
        let received = Arc::clone(&chunks);
        let receiver = thread::spawn(move || {
            let mut buffer = chunk(0);
            while to.read_exact(&mut buffer).is_ok() {
                assert!(buffer == chunk(received.fetch_add(1, Relaxed)), "wrong data");
                if !hurries.load(Relaxed) {
                    elapse(pause_ms);
                }
            }
        });
        Transfer { chunks, is_ending, sender, receiver }
    }

    fn await_progress(&self) {
        let before = self.chunks.load(Relaxed);
        wait_for("a transfer to advance", 30, || self.chunks.load(Relaxed) > before + 16);
    }

    fn finish(self) {
        self.is_ending.store(true, Relaxed);
        wait_for("a transfer to end", 120, || self.receiver.is_finished());
        self.receiver.join().unwrap();
        assert_eq!(self.sender.join().unwrap(), self.chunks.load(Relaxed));
    }
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn relayed_transfers_survive_an_upgrade_and_a_rollback() {
    let fixed_sizes = "send_buffer_kib = 256\nrecv_buffer_kib = 1024\n[[cluster.pool]]";
    let tables = relay(8080, "swmu", &[BACKEND])
        + &relay(8081, "swmu", &[BACKEND]).replace("[[cluster.pool]]", fixed_sizes);
    let settings = [("LAB_EXTRA", tables.as_str()), SLOW_DETECTION];

    let old = build("last-release");
    let lab = Lab::up().with_binary(&old);
    let listener = lab.as_client(|| TcpListener::bind(BACKEND).unwrap());
    listener.set_nonblocking(true).unwrap();
    lab.run_with(&settings, &["start"]);

    let mut transfers = Vec::new();
    let mut add_transfers = || {
        for (port, pause_ms) in [(8080, 20), (8080, 100), (8081, 100)] {
            let client = lab.as_client(|| TcpStream::connect((VIP, port)).unwrap());
            let backend = accept(&listener);
            backend.set_read_timeout(None).unwrap();
            for (from, to) in [(&client, &backend), (&backend, &client)] {
                let [from, to] = [from, to].map(|end| end.try_clone().unwrap());
                transfers.push(Transfer::start(from, to, pause_ms));
            }
        }
        transfers.iter().for_each(Transfer::await_progress);
    };

    add_transfers();
    assert_approved(&check(&lab, "a", &[]));
    restart_without_warnings(&lab, &["b", "a"], &settings);

    add_transfers();
    roll_back(&lab, &["a", "b"], &settings);
    transfers.into_iter().for_each(Transfer::finish);
}
