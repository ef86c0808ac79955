//! An unmodified program that runs while faults are injected.

use std::io::{Read, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

use crate::{Progress, Sockets, Workload, elapse, eventually};

/// A process group whose input and output are recorded. It ends with its lab at the latest.
#[derive(Clone)]
pub struct Client {
    name: String,
    pid: Pid,
    meter: Meter,
    stop_file: Option<PathBuf>,
    shared: Arc<Shared>,
}

/// What counts as progress.
#[derive(Clone, Copy)]
enum Meter {
    Pipes,
    Busy(usize),
    Idle(usize),
}

struct Shared {
    child: Mutex<Child>,
    /// The transcripts by file descriptor.
    pipes: [Mutex<Transcript>; 3],
    open_outputs: AtomicU8,
    is_stopping: AtomicBool,
}

#[derive(Default)]
struct Transcript {
    bytes: Vec<u8>,
    times: Vec<Instant>,
}

impl Shared {
    fn record(&self, pipe: usize, bytes: &[u8]) {
        let mut transcript = self.pipes[pipe].lock().unwrap();
        transcript.bytes.extend_from_slice(bytes);
        transcript.times.push(Instant::now());
    }

    fn drain(self: Arc<Self>, pipe: usize, mut output: impl Read + Send + 'static, pause_ms: u64) {
        std::thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(len @ 1..) = output.read(&mut buffer) {
                self.record(pipe, &buffer[..len]);
                elapse(if self.is_stopping.load(SeqCst) { 0 } else { pause_ms });
            }
            self.open_outputs.fetch_sub(1, SeqCst);
        });
    }
}

impl Client {
    pub fn start(name: impl Into<String>, command: Command) -> Client {
        Client::throttled(&name.into(), command, 0)
    }

    /// Starts a client whose output is read with a pause after every 64 KiB, until it is stopped.
    pub fn throttled(name: &str, mut command: Command, pause_ms: u64) -> Client {
        Client::new(name, command.stdin(Stdio::null()), pause_ms)
    }

    /// Starts a client that gets input from `source` until it is stopped. `source` sees the output so far.
    pub fn fed(
        name: &str,
        mut command: Command,
        pause_ms: u64,
        mut source: impl FnMut(&[u8]) -> Vec<u8> + Send + 'static,
    ) -> Client {
        let client = Client::new(name, command.stdin(Stdio::piped()), 0);
        let shared = Arc::clone(&client.shared);
        let mut input = shared.child.lock().unwrap().stdin.take().unwrap();
        std::thread::spawn(move || {
            while !shared.is_stopping.load(SeqCst) {
                let piece = source(&shared.pipes[1].lock().unwrap().bytes);
                let Ok(()) = input.write_all(&piece) else { break };
                shared.record(0, &piece);
                elapse(pause_ms);
            }
        });
        client
    }

    fn new(name: &str, command: &mut Command, pause_ms: u64) -> Client {
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut child = command.spawn().expect("cannot start the client");
        let (pid, stdout, stderr) =
            (Pid::from_child(&child), child.stdout.take(), child.stderr.take());
        let shared = Arc::new(Shared {
            child: child.into(),
            pipes: Default::default(),
            open_outputs: 2.into(),
            is_stopping: false.into(),
        });
        Arc::clone(&shared).drain(1, stdout.unwrap(), pause_ms);
        Arc::clone(&shared).drain(2, stderr.unwrap(), 0);
        Client { name: name.into(), pid, meter: Meter::Pipes, stop_file: None, shared }
    }

    /// Expects traffic on this many connections, instead of on the pipes.
    pub fn using(self, connections: usize) -> Client {
        Client { meter: Meter::Busy(connections), ..self }
    }

    /// Expects only that this many connections are open.
    pub fn holding(self, connections: usize) -> Client {
        Client { meter: Meter::Idle(connections), ..self }
    }

    pub(crate) fn stopped_by(self, file: PathBuf) -> Client {
        Client { stop_file: Some(file), ..self }
    }

    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.shared.child.lock().unwrap().try_wait().expect("cannot poll the client process")
    }

    pub fn is_running(&self) -> bool {
        self.exit_status().is_none()
    }

    pub fn signal(&self, signal: Signal) {
        if self.is_running() {
            let _ = kill_process_group(self.pid, signal);
        }
    }

    pub fn kill(&self) {
        self.stop();
        self.signal(Signal::KILL);
    }

    pub fn sent(&self) -> Vec<u8> {
        self.shared.pipes[0].lock().unwrap().bytes.clone()
    }

    pub fn received(&self) -> Vec<u8> {
        self.shared.pipes[1].lock().unwrap().bytes.clone()
    }

    pub fn output(&self) -> String {
        String::from_utf8_lossy(&self.received()).into()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.received()).unwrap_or_default()
    }

    /// Returns the times of the client's output, or of its input if it has no output.
    pub fn times(&self) -> Vec<Instant> {
        let [written, read] =
            [0, 1].map(|pipe| self.shared.pipes[pipe].lock().unwrap().times.clone());
        if read.is_empty() { written } else { read }
    }

    /// Waits for the client to exit. Returns its output, or the end of that and its errors if it has failed.
    pub fn wait(&self, seconds: u64) -> Result<String, String> {
        eventually(seconds, || !self.is_running() && self.shared.open_outputs.load(SeqCst) == 0);
        let (status, output) = (self.exit_status(), self.output());
        self.kill();
        if status.is_some_and(|status| status.success()) {
            return Ok(output);
        }
        let status = status.map_or(format!("no exit within {seconds} s"), |it| it.to_string());
        let end = &output[output.ceil_char_boundary(output.len().saturating_sub(2000))..];
        Err(format!(
            "{status}\n{end}\n{}",
            String::from_utf8_lossy(&self.shared.pipes[2].lock().unwrap().bytes)
        ))
    }

    /// Stops the client. Panics if it has failed.
    pub fn finish(self) {
        self.stop();
        self.must_succeed();
    }

    /// Waits for the client to exit and returns its standard output. Panics if the client fails or times out.
    pub fn must_succeed(self) -> String {
        self.wait(90).unwrap_or_else(|error| panic!("client '{}' failed: {error}", self.name))
    }
}

impl Workload for Client {
    fn name(&self) -> &str {
        &self.name
    }

    fn progress(&self, sockets: &Sockets) -> Progress {
        let bytes = || sockets.bytes_of(self.pid);
        match self.meter {
            _ if !self.is_running() => Progress::Idle,
            Meter::Pipes => Progress::At(self.times().len() as u64),
            Meter::Busy(expected) | Meter::Idle(expected) if bytes().count() < expected => {
                Progress::At(0)
            }
            Meter::Busy(_) => Progress::At(bytes().min().unwrap_or(0)),
            Meter::Idle(_) => Progress::Idle,
        }
    }

    fn stop(&self) {
        self.shared.is_stopping.store(true, SeqCst);
        self.stop_file.iter().for_each(|file| std::fs::write(file, "").unwrap());
    }

    fn verify(&self) -> Result<(), String> {
        self.wait(130).map(drop)
    }
}
