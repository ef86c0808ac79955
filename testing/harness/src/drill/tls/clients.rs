//! Unmodified TLS clients, each of which must receive the lines 0, 1, 2… through a single session.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use harness::{Client, Lab, Progress, Sockets, VIP, Workload, elapse};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

pub const ECHO_PORT: u16 = 8007;
pub const PAGES_PORT: u16 = 8443;
pub const INTERVAL_MS: u64 = 50;

/// Web clients download the lines from a backend. The others send them to an echo service.
pub fn service_port(name: &str) -> u16 {
    if matches!(name, "curl" | "chromium") { PAGES_PORT } else { ECHO_PORT }
}

pub struct Session(Client);

impl Session {
    pub fn start(lab: &Lab, name: &str, host: &str, port: u16) -> Session {
        let (address, ca) = (format!("{host}:{port}"), "\"$LAB_DIR/tls/ca.pem\"");
        let openssl =
            format!("openssl s_client -brief -verify_return_error -CAfile {ca} -connect {address}");
        let gnutls = format!("gnutls-cli --x509cafile {ca} --port {port} {host}");
        let line = match name {
            "curl" => format!("curl -sSN --cacert {ca} https://{address}/lines"),
            "openssl" => openssl,
            "openssl, TLS 1.2" => openssl + " -tls1_2",
            "gnutls" => gnutls,
            "gnutls, TLS 1.2" => {
                gnutls + " --priority NORMAL:-VERS-TLS1.3:-CIPHER-ALL:+CHACHA20-POLY1305"
            }
            "python" => format!("python3 \"$CLIENTS/tls.py\" {host} {port} {ca}"),
            "go" => format!("SSL_CERT_FILE={ca} ./tls {address}"),
            "java" => format!("java -XX:TieredStopAtLevel=1 -cp . Client {host} {port} {ca}"),
            // With a debugging port, the browser keeps running after the page has loaded.
            _ => format!(
                r#"pin=$(openssl pkey -in "$LAB_DIR/tls/privkey.pem" -pubout -outform DER | openssl sha256 -binary | base64)
                chromium --headless --no-sandbox --disable-gpu --disable-background-networking --no-proxy-server \
                --enable-logging=stderr --remote-debugging-port=0 --user-data-dir="$(mktemp -dp "$WORK")" \
                --ignore-certificate-errors-spki-list="$pin" https://{address}/"#
            ),
        };
        let command = lab.shell("client", &format!("{line} 2>&1"));
        if service_port(name) == PAGES_PORT {
            return Session(Client::start(name, command));
        }
        let (updates_keys, mut next, mut awaited) = (name == "openssl", 0, String::new());
        let source = move |output: &[u8]| {
            let end = String::from_utf8_lossy(&output[output.len().saturating_sub(30)..]);
            if !end.contains(&awaited) {
                Vec::new()
            } else if updates_keys && next % 10 == 9 && awaited != "KEYUPDATE" {
                // This command makes openssl update its key, and request the same from the server.
                awaited = "KEYUPDATE".into();
                "K\n".into()
            } else {
                (awaited, next) = (format!("line={next}\n"), next + 1);
                awaited.clone().into()
            }
        };
        Session(Client::fed(name, command, INTERVAL_MS, source))
    }

    /// Returns the number of lines so far. Fails if the client has exited or has printed a wrong one.
    pub fn lines(&self) -> Result<u64, String> {
        let output = self.0.output();
        let complete = output.rsplit_once('\n').unwrap_or_default().0;
        let numbers =
            || complete.split("line=").skip(1).map(|it| it.split(['"', '\n']).next()?.parse().ok());
        let count = numbers().count() as u64;
        if self.0.is_running() && numbers().eq((0..count).map(Some)) {
            return Ok(count);
        }
        Err(format!(
            "stopped at line {count}: {:?}",
            output.lines().rev().take(5).collect::<Vec<_>>()
        ))
    }
}

impl Workload for Session {
    fn name(&self) -> &str {
        self.0.name()
    }

    /// A few advances span the ten lines after which openssl updates its key.
    fn progress(&self, _: &Sockets) -> Progress {
        self.lines().map_or(Progress::Idle, |lines| Progress::At(lines / 3))
    }

    fn stop(&self) {}

    fn verify(&self) -> Result<(), String> {
        self.lines().map(drop)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.0.kill();
    }
}

/// A session of the drill itself with the lab's echo service.
pub struct Echo(pub StreamOwned<ClientConnection, TcpStream>);

impl Echo {
    /// Returns a configuration that trusts the lab's CA. Sessions that share it also share their tickets.
    pub fn config(lab: &Lab) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(lab.file("tls/ca.pem")).unwrap()).unwrap();
        let builder =
            ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        builder.with_root_certificates(roots).with_no_client_auth().into()
    }

    /// Opens a session and waits for an echo, which follows any tickets.
    pub fn connect(lab: &Lab, config: Arc<ClientConfig>) -> Echo {
        let stream = lab.as_client(|| TcpStream::connect((VIP, 7007))).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let session = ClientConnection::new(config, VIP.try_into().unwrap()).unwrap();
        let mut echo = Echo(StreamOwned::new(session, stream));
        echo.round_trip_ms();
        echo
    }

    fn round_trip_ms(&mut self) -> f64 {
        let (sent, mut byte) = (Instant::now(), [0]);
        self.0
            .write_all(b"x")
            .and_then(|()| self.0.read_exact(&mut byte))
            .expect("the session failed");
        assert_eq!(&byte, b"x");
        sent.elapsed().as_secs_f64() * 1e3
    }

    /// Sends a byte every few milliseconds while `continues` accepts the elapsed seconds. Returns the median and the
    /// maximum round-trip time in milliseconds.
    pub fn measure(&mut self, continues: impl Fn(u64) -> bool) -> [f64; 2] {
        let (began, mut times) = (Instant::now(), vec![self.round_trip_ms()]);
        while continues(began.elapsed().as_secs()) {
            elapse(5);
            times.push(self.round_trip_ms());
        }
        crate::report::spread(times).unwrap()
    }
}
