//! Runs tests in child processes by re-executing the test binary with a role.

use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use tempfile::NamedTempFile;

const ROLE: &str = "DPDK_TEST_ROLE";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns this process's role in the test, or `None` in the parent.
pub fn role() -> Option<String> {
    std::env::var(ROLE).ok()
}

/// A child process that runs a test in one role. It is killed when dropped.
pub struct TestProcess {
    name: String,
    child: Child,
    log: NamedTempFile,
}

impl TestProcess {
    /// Runs the current test in a new instance of this executable. `prefix` is either empty or a wrapper command such as
    /// `ip netns exec NAME`.
    pub fn start(role: &str, prefix: &[&str]) -> Self {
        // The test harness names each thread after its test. Any other name would select no test, and pass.
        let thread = std::thread::current();
        let test = thread.name().filter(|name| name.contains("::")).expect("a test's own thread");
        let exe = std::env::current_exe().unwrap();
        let arguments = [test, "--exact", "--include-ignored", "--nocapture", "--test-threads=1"];
        let mut command = match prefix.split_first() {
            Some((program, rest)) => {
                let mut command = Command::new(program);
                command.args(rest).arg(exe);
                command
            }
            None => Command::new(exe),
        };

        let log = NamedTempFile::new().unwrap();
        let output = || log.as_file().try_clone().unwrap();
        command.stdout(output()).stderr(output());
        let child = command.args(arguments).env(ROLE, role).spawn().unwrap();
        Self { name: format!("{test} as {role}"), child, log }
    }

    /// Waits for the process to exit, and asserts that it succeeded.
    pub fn expect_success(mut self) {
        let deadline = Instant::now() + TIMEOUT;
        let status: ExitStatus = loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                break status;
            }
            assert!(Instant::now() < deadline, "{} did not exit within {TIMEOUT:?}", self.name);
            std::thread::sleep(Duration::from_millis(5));
        };
        assert!(status.success(), "{}: {status}", self.name);
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();

        // The test harness shows this only if the test fails.
        let output = std::fs::read(self.log.path()).unwrap_or_default();
        println!("{}", String::from_utf8_lossy(&output));

        // EAL would remove its runtime files only on the next start with this prefix, which is never reused.
        let _ = std::fs::remove_dir_all(format!("/var/run/dpdk/hf-t-{}", self.child.id()));
    }
}

/// Runs `body` in a child process in the current network namespace.
pub fn in_child_process(body: impl FnOnce()) {
    match role() {
        None => TestProcess::start("alone", &[]).expect_success(),
        Some(_) => body(),
    }
}

pub fn assert_root() {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let root = status.lines().any(|line| line.starts_with("Uid:\t0\t"));
    assert!(root, "this test creates network devices; run it as root");
}

/// Polls `done` until it returns `Some`, and panics after 60 s.
pub fn wait_for<T>(what: &str, mut done: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(value) = done() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::yield_now();
    }
}
