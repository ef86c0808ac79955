//! Runs nodes and witnesses the way systemd does with the packaged unit files.

use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use harness::{Lab, holdfast_path};

const WITNESS: &str = "w";

/// Emulates `systemctl restart` for a node or the witness, and asserts that a node was drained. `settings` are those of
/// `scripts/lab`, whose `LAB_HOLDFAST` selects the installed binary. Returns the log of the stopped process.
pub fn restart_like_systemd(lab: &Lab, node: &str, settings: &[(&str, &str)]) -> String {
    if node != WITNESS {
        let installed = settings.iter().rfind(|(name, _)| *name == "LAB_HOLDFAST");
        let mut drain = Command::new(installed.map_or(holdfast_path(), |(_, path)| (*path).into()));
        drain.args(["drain", "--wait=60", "-c"]).arg(lab.file(&format!("{node}.toml")));
        let output = drain.output().unwrap();
        let messages = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(messages, "drained: the node can be stopped\n", "node {node}");
    }
    lab.terminate(node);
    let log = lab.log(node);
    let unit = Unit::new(lab, node);
    unit.start(settings);
    // The node would log a warning if the socket were closed. The thread ends when a read times out.
    let socket = unit.socket;
    std::thread::spawn(move || while socket.recv(&mut [0; 1024]).is_ok() {});
    log
}

/// A process that sends its notifications to the test.
pub struct Unit<'a> {
    lab: &'a Lab,
    node: &'a str,
    socket: UnixDatagram,
    path: String,
}

impl<'a> Unit<'a> {
    pub fn new(lab: &'a Lab, node: &'a str) -> Self {
        let path = lab.scratch(&format!("{node}.notify"));
        let _absent = std::fs::remove_file(&path);
        let socket = UnixDatagram::bind(&path).expect("cannot bind the notification socket");
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .expect("cannot set the read timeout");
        Self {
            lab,
            node,
            socket,
            path: path.to_str().expect("the path is not valid UTF-8").to_owned(),
        }
    }

    pub fn launch(&self, settings: &[(&str, &str)]) {
        let notify = [("NOTIFY_SOCKET", self.path.as_str()), ("WATCHDOG_USEC", "400000")];
        self.lab.start_node(self.node, &[settings, &notify].concat());
    }

    /// Returns the notifications that have arrived so far.
    pub fn received(self) -> Vec<String> {
        self.socket.set_nonblocking(true).unwrap();
        let mut text = [0; 1024];
        let next = || {
            self.socket
                .recv(&mut text)
                .ok()
                .map(|len| String::from_utf8_lossy(&text[..len]).trim_end().to_owned())
        };
        std::iter::from_fn(next).collect()
    }

    /// Starts the node with `settings`. Returns its notifications up to and including `READY=1`.
    pub fn start(&self, settings: &[(&str, &str)]) -> Vec<String> {
        self.launch(settings);
        let mut messages = Vec::new();
        while messages.last().is_none_or(|last| last != "READY=1") {
            messages.push(self.next());
        }
        messages
    }

    pub fn next(&self) -> String {
        let mut text = [0; 1024];
        let len = self.socket.recv(&mut text).expect("no notification received from the node");
        String::from_utf8_lossy(&text[..len]).trim_end().to_owned()
    }
}
