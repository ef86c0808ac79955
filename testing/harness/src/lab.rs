//! The test lab, which is set up on construction and torn down on drop.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::isolation::Isolation;
use crate::{Client, Scenario};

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
const REPO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// A lab belongs to the thread that has created it, which can have only one at a time.
pub struct Lab {
    isolation: Isolation,
    /// Environment variables for all commands.
    settings: Vec<(&'static str, String)>,
    probes: Mutex<Vec<Client>>,
}

impl Lab {
    /// Creates the namespaces, the LAN and the link, but does not start any node.
    pub fn up() -> Self {
        Self::up_with(&[])
    }

    /// Like [`Lab::up`], with extra arguments for `lab up`.
    pub fn up_with(arguments: &[&str]) -> Self {
        let isolation = Isolation::enter();
        let lab = Self { isolation, settings: Vec::new(), probes: Mutex::default() };
        lab.run(&[&["up"], arguments].concat());
        // Backends do not all run as root.
        lab.sh("chmod 755 .");
        lab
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

    /// Sets an environment variable for all later commands.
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
        stdout_of(self.script().arg("start").envs(settings.iter().copied()));
    }

    /// Starts one node with the given `scripts/lab` settings, and waits only until it responds.
    pub fn start_node(&self, node: &str, settings: &[(&str, &str)]) {
        stdout_of(
            self.script()
                .args(["start", node])
                .envs(settings.iter().copied())
                .env("LAB_NO_WAIT", "1"),
        );
    }

    /// Runs a `scripts/lab` command. Panics with the command's output if it fails.
    pub fn run(&self, arguments: &[&str]) -> String {
        self.run_with(&[], arguments)
    }

    /// Like [`Lab::run`], with additional settings.
    pub fn run_with(&self, settings: &[(&'static str, &str)], arguments: &[&str]) -> String {
        stdout_of(
            self.script()
                .args(arguments)
                .envs(self.settings.clone())
                .envs(settings.iter().copied()),
        )
    }

    fn script(&self) -> Command {
        let mut command = script();
        command.env("LAB_DIR", self.isolation.lab_directory());
        command
    }

    /// Writes a file to the document root. The HTTP service serves it if it is written before the nodes start.
    pub fn add_file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.www().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }

    pub fn www(&self) -> PathBuf {
        self.file("www")
    }

    /// Returns a path in the directory that holds the nodes' configurations, sockets and logs.
    pub fn file(&self, name: &str) -> PathBuf {
        self.isolation.lab_directory().join(name)
    }

    /// Writes a file to the scratch directory, and replaces `$WORK` in it with that directory.
    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.scratch(name), self.expand(text)).unwrap();
    }

    fn expand(&self, text: &str) -> String {
        text.replace("$WORK", self.isolation.work.to_str().unwrap())
            .replace("$LAB_DIR", self.isolation.lab_directory().to_str().unwrap())
    }

    /// Reads a file in the scratch directory. A missing file is empty.
    pub fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.scratch(name)).unwrap_or_default()
    }

    /// Starts all nodes with additional services, in which `$WORK` and `$LAB_DIR` are replaced.
    pub fn serving(self, services: impl std::fmt::Display) -> Self {
        let services = self.expand(&services.to_string());
        let lab = self.set("LAB_EXTRA", services);
        lab.run(&["start"]);
        lab
    }

    /// Returns a shell command that runs on a host of the lab, in the scratch directory. It finds this project's
    /// programs on its `PATH`, and has the variables `WORK`, `LAB_DIR`, `REPO`, `CLIENTS` and `VIP`.
    pub fn shell(&self, host: &str, line: &str) -> Command {
        let mut command = in_namespace(&format!("hf-{host}"), "bash");
        let path =
            format!("{}:{}", binaries().display(), std::env::var("PATH").unwrap_or_default());
        command.args(["-eo", "pipefail", "-c", line]).current_dir(&self.isolation.work);
        command.envs([("PATH", &*path), ("REPO", REPO), ("VIP", VIP), ("no_proxy", "*")]);
        command
            .env("CLIENTS", format!("{REPO}/testing/harness/clients"))
            .envs(self.settings.clone());
        command.env("WORK", &self.isolation.work).env("LAB_DIR", self.isolation.lab_directory());
        command
    }

    /// Runs a [shell command](Self::shell) on the client's host, and returns its output. Panics if it fails.
    pub fn sh(&self, line: &str) -> String {
        self.sh_on("client", line)
    }

    pub fn sh_on(&self, host: &str, line: &str) -> String {
        stdout_of(&mut self.shell(host, line))
    }

    pub fn succeeds(&self, line: &str) -> bool {
        self.shell("client", line).status().is_ok_and(|status| status.success())
    }

    /// Starts a [shell command](Self::shell) on the client's host. The file `$STOP` appears when it should end.
    pub fn spawn(&self, name: &str, line: &str) -> Client {
        self.spawn_on("client", name, line)
    }

    pub fn spawn_on(&self, host: &str, name: &str, line: &str) -> Client {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let stop = self.scratch(&format!("stop-{}", NUMBER.fetch_add(1, Ordering::Relaxed)));
        let mut command = self.shell(host, line);
        command.env("STOP", &stop);
        Client::start(name, command).stopped_by(stop)
    }

    /// Starts `holdfast-probe`, which verifies every byte. Without `--bytes`, it runs until it is stopped.
    pub fn load(&self, name: &str, target: &str, arguments: &str) -> Client {
        let end = match arguments {
            _ if arguments.contains("--bytes") => "",
            "halfclose" => "--duration 36000 --hold-until-file \"$STOP\"",
            _ => "--duration 36000 --until-file \"$STOP\"",
        };
        let line = format!("exec holdfast-probe {arguments} --target '{target}' --json {end}");
        self.watch(self.spawn(name, &line), &arguments.split(' ').collect::<Vec<_>>())
    }

    /// Downloads a file below `LAB_DIR` from the `http` service with curl, and verifies it.
    pub fn download(&self, name: &str, host: &str, file: &str, rate: &str) -> Client {
        let path = file.rsplit('/').next().unwrap();
        let curl = format!("curl -fsS --max-time 60 --limit-rate {rate} 'http://{host}/{path}'");
        self.spawn(name, &format!("{curl} | cmp - \"$LAB_DIR/{file}\"")).holding(1)
    }

    fn watch(&self, probe: Client, arguments: &[&str]) -> Client {
        let number = arguments.iter().skip_while(|word| **word != "-n").nth(1);
        let connections = number.map_or(1, |number| number.parse().unwrap());
        let is_idle = matches!(arguments[0], "idle" | "halfclose");
        let probe = if is_idle { probe.holding(connections) } else { probe.using(connections) };
        let mut probes = self.probes.lock().unwrap();
        probes.retain(Client::is_running);
        probes.push(probe.clone());
        probe
    }

    /// Waits until all running probes on the client's host are connected, and all but the idle ones move data.
    #[track_caller]
    pub fn await_traffic(&self) {
        let probes = self.probes.lock().unwrap().clone();
        Scenario::new(self, &probes).await_progress();
    }

    /// Returns a path in this test's temporary directory.
    pub fn scratch(&self, name: &str) -> PathBuf {
        self.isolation.work.join(name)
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

    /// Starts `holdfast-probe` with these arguments in the client's namespace.
    pub fn probe(&self, arguments: &[&str]) -> Client {
        self.watch(self.probe_in("hf-client", arguments), arguments)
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

    pub fn print_logs(&self) {
        self.succeeds("tail -vn 25 *.err \"$LAB_DIR\"/*.log >&2 2>/dev/null");
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}

pub fn in_namespace(namespace: &str, program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace, program]);
    command
}

/// Returns the directory of the programs under test: `HOLDFAST_BIN` as in the scripts, or else Cargo's.
fn binaries() -> PathBuf {
    let own = std::env::current_exe().unwrap();
    let of_cargo = own.ancestors().skip(1).find(|directory| !directory.ends_with("deps")).unwrap();
    std::env::var_os("HOLDFAST_BIN").map_or(of_cargo.into(), |it| std::path::absolute(it).unwrap())
}

pub fn holdfast_path() -> String {
    tool_path("holdfast")
}

pub fn tool_path(name: &str) -> String {
    let path = binaries().join(name);
    assert!(path.exists(), "cannot find {}; run 'scripts/setup --all' first", path.display());
    path.to_str().expect("the path is not valid UTF-8").into()
}

/// Calls a function of `scripts/lib.sh`, such as `need_programs`.
pub fn require(call: &str) {
    let line = format!(". \"$1/scripts/lib.sh\"; {call}");
    let status = Command::new("bash").args(["-c", &line, "drill", REPO]).status();
    assert!(status.is_ok_and(|status| status.success()), "a requirement is not met");
}

pub(crate) fn script() -> Command {
    let mut command = Command::new(format!("{REPO}/scripts/lab"));
    command.env("HOLDFAST_BIN", binaries());
    command
}

/// Runs a command. Panics with its output if it fails.
pub fn stdout_of(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().expect("cannot start a command");
    let [stdout, stderr] = [&stdout, &stderr].map(|bytes| String::from_utf8_lossy(bytes));
    let arguments: Vec<_> = command.get_args().collect();
    assert!(status.success(), "{arguments:?} failed:\n{stdout}\n{stderr}");
    stdout.trim_end().into()
}
