//! Runs an etcd process with its own directory and ports.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::certificates::Certificates;

/// The path where `scripts/setup` installs etcd if the system has none.
const FALLBACK_PATH: &str = "/usr/local/lib/holdfast/etcd";

pub struct Etcd {
    pub port: u16,
    peer_port: u16,
    directory: tempfile::TempDir,
    /// If set, etcd accepts only TLS clients that have a certificate from the same CA.
    certificates: Option<Certificates>,
    process: Option<Child>,
}

impl Etcd {
    pub fn start() -> Etcd {
        Etcd::start_with(None)
    }

    pub fn start_with(certificates: Option<Certificates>) -> Etcd {
        let (port, peer_port) = (Etcd::free_port(), Etcd::free_port());
        let directory = tempfile::tempdir().unwrap();
        let mut etcd = Etcd { port, peer_port, directory, certificates, process: None };
        etcd.restart();
        etcd
    }

    /// Returns an unused port.
    pub fn free_port() -> u16 {
        TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
    }

    pub fn restart(&mut self) {
        let listen = self.url();
        let peers = format!("http://127.0.0.1:{}", self.peer_port);
        let log = std::fs::File::create(self.directory.path().join("log")).unwrap();
        let mut command = Command::new(program());
        command.arg("--data-dir").arg(self.directory.path().join("data"));
        command.args(["--listen-client-urls", &listen, "--advertise-client-urls", &listen]);
        command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
        command.args(["--initial-cluster", &format!("default={peers}")]);
        if let Some(certificates) = &self.certificates {
            command.arg("--client-cert-auth").arg("--trusted-ca-file").arg(certificates.ca());
            command.arg("--cert-file").arg(certificates.cert_path("etcd"));
            command.arg("--key-file").arg(certificates.key_path("etcd"));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.process = Some(command.spawn().expect("cannot start etcd; run scripts/setup"));
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.try_request("/v3/kv/range", r#"{"key":"YQ=="}"#).is_none() {
            assert!(Instant::now() < deadline, "timed out waiting for etcd to start");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Kills etcd with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Enables authentication, with user "root" and password "secret".
    pub fn require_login(&self) {
        self.request("/v3/auth/user/add", r#"{"name":"root","password":"secret"}"#);
        self.request("/v3/auth/role/add", r#"{"name":"root"}"#);
        self.request("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#);
        self.request("/v3/auth/enable", "{}");
    }

    /// Sends a request directly to etcd and returns the response body.
    pub fn request(&self, path: &str, body: &str) -> String {
        self.try_request(path, body).expect("no response from etcd")
    }

    fn url(&self) -> String {
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.port)
    }

    /// Returns the response body regardless of the HTTP status, or `None` if there is no response.
    fn try_request(&self, path: &str, body: &str) -> Option<String> {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-m", "5", "-d", body, &format!("{}{path}", self.url())]);
        if let Some(certificates) = &self.certificates {
            curl.arg("--cacert").arg(certificates.ca());
            curl.arg("--cert").arg(certificates.cert_path("etcd"));
            curl.arg("--key").arg(certificates.key_path("etcd"));
        }
        let output = curl.output().expect("cannot run curl");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}

fn program() -> PathBuf {
    let from_env = std::env::var_os("ETCD").map(PathBuf::from);
    let from_path = || {
        let directories = std::env::var_os("PATH")?;
        std::env::split_paths(&directories)
            .map(|directory| directory.join("etcd"))
            .find(|path| path.exists())
    };
    from_env.or_else(from_path).unwrap_or_else(|| FALLBACK_PATH.into())
}
