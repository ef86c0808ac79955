//! The test lab, which is set up on construction and torn down on drop.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

pub const VIP: &str = "10.77.0.100";
pub const ECHO: &str = "10.77.0.100:7";
pub const DISCARD: &str = "10.77.0.100:9";
pub const STREAM: &str = "10.77.0.100:19";
pub const STREAM_N: &str = "10.77.0.100:20";
pub const VIP6: &str = "fd77::100";
pub const VMAC: &str = "02:48:46:4d:00:64";
/// Rate limit for bulk transfers. Without it, they saturate two cores and starve the test of CPU time.
pub const RATE: [&str; 2] = ["--rate", "20"];

/// The detection timeout set by [`Lab::with_slow_detection`], in milliseconds.
pub const SLOW_DETECTION_MS: u64 = 500;
/// The maximum run time of a client, in seconds.
const CLIENT_DEADLINE_S: u64 = 90;

/// Ensures that only one lab exists at a time, because all tests use the same namespace names.
static LAB_LOCK: Mutex<()> = Mutex::new(());

pub struct Lab {
    scratch: tempfile::TempDir,
    /// Environment variables for `scripts/lab` commands.
    settings: Vec<(&'static str, String)>,
    _guard: MutexGuard<'static, ()>,
}

impl Lab {
    /// Creates the namespaces, the LAN and the link, but does not start any node.
    pub fn up() -> Self {
        Self::up_with(&[])
    }

    /// Like [`Lab::up`], with extra arguments for `lab up`.
    pub fn up_with(arguments: &[&str]) -> Self {
        let guard = LAB_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        lab(&["down"]);
        lab(&[&["up"], arguments].concat());
        Self { scratch: tempfile::tempdir().unwrap(), settings: Vec::new(), _guard: guard }
    }

    /// Sets a long detection timeout, so that a brief stall of the machine does not fail tests that expect stable
    /// roles.
    pub fn with_slow_detection(self) -> Self {
        self.set("LAB_DETECTION_MS", SLOW_DETECTION_MS.to_string())
    }

    /// Makes the nodes run `binary`, except those started by [`Lab::start_node`].
    pub fn with_binary(self, binary: &str) -> Self {
        self.set("LAB_HOLDFAST", binary)
    }

    /// Sets an environment variable for `scripts/lab` commands.
    pub fn set(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.settings.push((name, value.into()));
        self
    }

    /// Creates a lab with both nodes running and in sync.
    pub fn with_pair() -> Self {
        let this = Self::up();
        this.run(&["start"]);
        this
    }

    /// Starts both nodes without IPv4 on either the service LAN or the link.
    pub fn start_ipv6_only(&self) {
        self.start_with(&[("LAB_IPV6_ONLY", "1")]);
    }

    /// Starts both nodes with the given `scripts/lab` settings and waits until they are in sync.
    pub fn start_with(&self, settings: &[(&str, &str)]) {
        let mut command = Command::new(script("lab"));
        let started = command.arg("start").envs(settings.iter().copied()).output();
        let (stdout, stderr) = output_strings(started.as_ref().expect("cannot run scripts/lab"));
        assert!(started.is_ok_and(|output| output.status.success()), "{stdout}\n{stderr}");
    }

    /// Starts one node with the given `scripts/lab` settings, and waits only until it responds.
    pub fn start_node(&self, node: &str, settings: &[(&str, &str)]) {
        let mut command = Command::new(script("lab"));
        let settings = settings.iter().copied().chain([("LAB_NO_WAIT", "1")]);
        let started = command.args(["start", node]).envs(settings).output();
        let (stdout, stderr) = output_strings(started.as_ref().expect("cannot run scripts/lab"));
        assert!(started.is_ok_and(|output| output.status.success()), "{stdout}\n{stderr}");
    }

    /// Runs a `scripts/lab` command. Panics with the command's output if it fails.
    pub fn run(&self, arguments: &[&str]) -> String {
        lab_with(&self.settings, arguments)
    }

    /// Like [`Lab::run`], with additional settings.
    pub fn run_with(&self, settings: &[(&'static str, &str)], arguments: &[&str]) -> String {
        let mut all = self.settings.clone();
        all.extend(settings.iter().map(|&(name, value)| (name, value.into())));
        lab_with(&all, arguments)
    }

    pub fn primary(&self) -> String {
        lab(&["primary"])
    }

    pub fn status(&self) -> Value {
        serde_json::from_str(&lab(&["status", "--json"])).expect("the status is not valid JSON")
    }

    /// Runs `holdfast COMMAND` against `node` and returns its standard output.
    pub fn holdfast(&self, command: &str, node: &str, arguments: &[&str]) -> String {
        let socket = self.www().with_file_name(format!("{node}.sock"));
        let mut holdfast = Command::new(holdfast_path());
        let output = holdfast.arg(command).arg("-s").arg(socket).args(arguments).output();
        let (stdout, stderr) = output_strings(&output.expect("cannot run holdfast"));
        assert!(stderr.is_empty(), "holdfast {command} {arguments:?}: {stderr}");
        stdout
    }

    /// Writes a file to the document root. The HTTP service serves it if it is written before the nodes start.
    pub fn add_file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.www().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }

    pub fn www(&self) -> PathBuf {
        let text = lab(&["env"]);
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("WWW="))
            .expect("the lab environment has no WWW");
        PathBuf::from(line)
    }

    /// Returns a path in this test's temporary directory.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Returns a command that runs `program` in the client's namespace.
    pub fn client(&self, program: &str) -> Command {
        in_namespace("hf-client", program)
    }

    /// Runs `work` on a thread whose sockets are in the client's namespace.
    pub fn as_client<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.within("hf-client", work)
    }

    /// Like [`Lab::as_client`], but in the given namespace.
    pub fn within<T: Send>(&self, namespace: &str, work: impl FnOnce() -> T + Send) -> T {
        let within = || {
            let namespace = Path::new("/run/netns").join(namespace);
            let namespace = File::open(namespace).expect("cannot open the network namespace");
            let net = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(namespace.as_fd(), net)
                .expect("cannot enter the network namespace; run the test as root");
            work()
        };
        std::thread::scope(|scope| {
            scope.spawn(within).join().expect("the thread in the namespace panicked")
        })
    }

    /// Returns the sum of the counter `name` over the workers of node a.
    pub fn counter(&self, name: &str) -> u64 {
        let status = self.status();
        let workers = status["a"]["details"]["workers"]
            .as_array()
            .expect("the status has no worker list")
            .clone();
        workers.iter().map(|worker| count(&worker["counters"][name])).sum()
    }

    /// Starts `holdfast-probe` with these arguments in the client's namespace.
    pub fn probe(&self, arguments: &[&str]) -> Client {
        self.probe_in("hf-client", arguments)
    }

    /// Like [`Lab::probe`], but in the given namespace.
    pub fn probe_in(&self, namespace: &str, arguments: &[&str]) -> Client {
        self.tool_in(namespace, "holdfast-probe", &[arguments, &["--json"]].concat())
    }

    /// Starts one of this project's tools in `namespace`. The tool is stopped when the lab is torn down.
    pub fn tool_in(&self, namespace: &str, name: &str, arguments: &[&str]) -> Client {
        let mut command = in_namespace(namespace, &tool_path(name));
        command.args(arguments);
        Client::start(format!("{name} {}", arguments.join(" ")), command)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in ["a", "b", "c", "d", "etcd"] {
                let log = Path::new("/var/tmp/holdfast-lab").join(format!("{node}.log"));
                let Ok(text) = std::fs::read_to_string(log) else { continue };
                let tail: Vec<_> = text.lines().rev().take(30).collect();
                eprintln!("--- log of node {node}, newest first ---\n{}", tail.join("\n"));
            }
        }
        let _ = Command::new(script("lab")).arg("down").status();
    }
}

/// A client process that runs while the test injects faults.
pub struct Client {
    description: String,
    child: Child,
    started: Instant,
}

impl Client {
    pub fn start(description: impl Into<String>, mut command: Command) -> Self {
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("cannot start the client");
        Self { description: description.into(), child, started: Instant::now() }
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("cannot poll the client process").is_none()
    }

    /// Waits for the client to exit and returns its standard output. Panics if the client fails or times out.
    pub fn must_succeed(mut self) -> String {
        let deadline = Duration::from_secs(CLIENT_DEADLINE_S);
        while self.is_running() {
            if self.started.elapsed() > deadline {
                let _ = self.child.kill();
                panic!("client '{}' did not exit within {deadline:?}", self.description);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        let output = self.child.wait_with_output().expect("cannot read the client's output");
        let (stdout, stderr) = output_strings(&output);
        assert!(
            output.status.success(),
            "client '{}' failed:\n{stdout}\n{stderr}",
            self.description
        );
        stdout
    }
}

/// Returns a status value as an integer. Panics if it has another type.
pub fn count(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("expected a count, found {value}"))
}

/// Polls until `condition` is true. After `seconds`, panics with a message that includes `description`.
pub fn wait_for(description: &str, seconds: u64, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out after {seconds} s waiting for {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sleeps to let traffic flow, typically before a fault is injected. This is not a timing assertion.
pub fn let_traffic_flow(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

pub fn in_namespace(namespace: &str, program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace, program]);
    command
}

/// Returns the path of the binary under test: the one in `HOLDFAST_BIN` if set, as in the scripts, or else Cargo's.
pub fn holdfast_path() -> String {
    let chosen = std::env::var("HOLDFAST_BIN").map(|directory| directory + "/holdfast");
    chosen.unwrap_or_else(|_| env!("CARGO_BIN_EXE_holdfast").into())
}

fn tool_path(name: &str) -> String {
    let path = Path::new(&holdfast_path()).with_file_name(name);
    assert!(path.exists(), "{} is not built: run scripts/setup", path.display());
    path.to_str().expect("the path is not valid UTF-8").into()
}

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts").join(name)
}

fn lab(arguments: &[&str]) -> String {
    lab_with(&[], arguments)
}

fn lab_with(settings: &[(&str, String)], arguments: &[&str]) -> String {
    let mut command = Command::new(script("lab"));
    command.args(arguments).envs(settings.iter().cloned());
    let output = command.output().expect("cannot run scripts/lab");
    let (stdout, stderr) = output_strings(&output);
    assert!(output.status.success(), "lab {arguments:?} failed:\n{stdout}\n{stderr}");
    stdout.trim_end().into()
}

fn output_strings(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}
