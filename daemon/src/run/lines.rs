//! A non-blocking writer for log lines. A stalled reader of standard error never blocks the threads that log; lines
//! that do not fit in the queue are dropped and counted.

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use crossbeam::channel::{self, Receiver, Sender};
use tracing::warn;

const QUEUE_CAPACITY: usize = 10_000;
/// Time allowed at shutdown for the reader to consume the remaining lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A writer that queues one line per write and never blocks.
#[derive(Clone, Debug)]
pub struct LineWriter {
    /// The queued lines. An empty line marks the end.
    queue: Sender<Box<[u8]>>,
    dropped: Arc<AtomicU64>,
}

/// A guard that flushes the remaining lines when dropped.
#[derive(Debug)]
pub struct FlushGuard {
    lines: LineWriter,
    /// A channel that closes once all lines have been written.
    written: Receiver<()>,
}

/// Starts the writer thread.
pub fn start(mut out: impl Write + Send + 'static) -> io::Result<(LineWriter, FlushGuard)> {
    let (queue, receiver) = channel::bounded::<Box<[u8]>>(QUEUE_CAPACITY);
    let (done, written) = channel::bounded(0);
    let lines = LineWriter { queue, dropped: Arc::default() };
    let dropped = Arc::clone(&lines.dropped);
    thread::Builder::new().name("log-out".into()).spawn(move || {
        let _done = done;
        for line in receiver.iter().take_while(|line| !line.is_empty()) {
            // A write error cannot be reported, because this is the log output itself.
            let _ = out.write_all(&line);
            let lines = dropped.swap(0, Ordering::Relaxed);
            if lines > 0 {
                warn!(lines, "log lines were dropped because the reader did not keep up");
            }
        }
    })?;
    Ok((lines.clone(), FlushGuard { lines, written }))
}

impl Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !line.is_empty() && self.queue.try_send(line.into()).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        if self.lines.queue.send_timeout(Box::default(), FLUSH_TIMEOUT).is_ok() {
            let _ = self.written.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Read, time::Instant};

    use super::*;

    #[test]
    fn queued_lines_are_flushed_on_drop() {
        let (mut reader, writer) = io::pipe().unwrap();
        let (mut lines, guard) = start(writer).unwrap();
        (0..100).for_each(|number| writeln!(lines, "{number}").unwrap());
        drop(guard);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        // `writeln!` writes fragments, whereas `tracing` writes whole lines.
        assert_eq!(text.lines().count(), 100);
    }

    #[test]
    fn stalled_reader_does_not_block_writers() {
        let (_reader, writer) = io::pipe().unwrap();
        let (mut lines, guard) = start(writer).unwrap();
        let began = Instant::now();
        // This exceeds the pipe's capacity, so the thread never finishes a write and never resets the count.
        lines.write_all(&vec![b'x'; 4 << 20]).unwrap();
        let line = [b'x'; 100];
        (0..2 * QUEUE_CAPACITY).for_each(|_| lines.write_all(&line).unwrap());
        assert!(lines.dropped.load(Ordering::Relaxed) >= QUEUE_CAPACITY as u64);
        drop(guard);
        assert!(began.elapsed() < 10 * FLUSH_TIMEOUT);
    }
}
