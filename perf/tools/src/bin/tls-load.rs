//! `tls-load`: measures the rate of TLS handshakes, HTTPS requests or downloads. It offers only TLS 1.3 with X25519 and
//! AES-256-GCM, and verifies neither the certificate nor its signature, so that it is faster than the server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use rustls::client::Resumption;
use rustls::crypto::ring::{cipher_suite, default_provider, kx_group};
use rustls::{ClientConfig, Error, SignatureScheme};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use worker::checks::NoVerification;

const WARM_UP: Duration = Duration::from_millis(300);

static RESPONSES: AtomicU64 = AtomicU64::new(0);
static BODY_BYTES: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Make a full handshake for each request
    Handshakes,
    /// Keep the connections open, and count the responses
    Requests,
    /// Keep the connections open, and count the bytes
    Download,
}

/// Measures an HTTPS server, and prints the result as JSON
#[derive(Clone, Debug, Parser)]
struct Args {
    mode: Mode,
    /// Address and port of the server
    target: SocketAddr,
    /// Path to request. The response must have a Content-Length
    path: String,
    /// Number of concurrent connections
    #[arg(long, default_value_t = 1)]
    connections: usize,
    /// Duration of the measurement
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

fn connector() -> Result<TlsConnector, Error> {
    let mut provider = default_provider();
    provider.cipher_suites = vec![cipher_suite::TLS13_AES_256_GCM_SHA384];
    provider.kx_groups = vec![kx_group::X25519];

    let schemes = vec![SignatureScheme::ECDSA_NISTP256_SHA256, SignatureScheme::RSA_PSS_SHA256];
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NoVerification { schemes }))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config).into())
}

async fn read_response(
    session: &mut TlsStream<TcpStream>,
    line: &mut String,
) -> anyhow::Result<()> {
    const LENGTH: &str = "Content-Length:";
    line.clear();
    session.read_line(line).await?;
    ensure!(line.starts_with("HTTP/1.1 200"), "unexpected status line {line:?}");
    let mut length = None;
    while line.len() > "\r\n".len() {
        line.clear();
        session.read_line(line).await?;
        if line.get(..LENGTH.len()).is_some_and(|name| name.eq_ignore_ascii_case(LENGTH)) {
            length = line[LENGTH.len()..].trim().parse().ok();
        }
    }
    let mut left: usize = length.context("the response has no Content-Length")?;
    while left > 0 {
        let len = session.fill_buf().await?.len().min(left);
        ensure!(len > 0, "the response is truncated");
        session.consume(len);
        BODY_BYTES.fetch_add(len as u64, Relaxed);
        left -= len;
    }
    RESPONSES.fetch_add(1, Relaxed);
    Ok(())
}

/// Sends requests until an error occurs.
async fn client(args: Args, connector: TlsConnector) -> anyhow::Result<()> {
    let request = format!("GET {} HTTP/1.1\r\nHost: localhost\r\n\r\n", args.path);
    let mut line = String::new();
    loop {
        let socket = TcpStream::connect(args.target).await?;
        socket.set_nodelay(true)?;
        // Closing with a RST avoids TIME-WAIT, which would exhaust the ports.
        rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
        let mut session = connector.connect("localhost".try_into()?, socket).await?;
        loop {
            session.write_all(request.as_bytes()).await?;
            session.flush().await?;
            read_response(&mut session, &mut line).await?;
            if args.mode == Mode::Handshakes {
                break;
            }
        }
    }
}

async fn measure(args: &Args) -> anyhow::Result<()> {
    let (counter, scale, unit) = match args.mode {
        Mode::Handshakes => (&RESPONSES, 1.0, "handshakes/s"),
        Mode::Requests => (&RESPONSES, 1.0, "requests/s"),
        Mode::Download => (&BODY_BYTES, 8e-9, "Gbit/s"),
    };
    sleep(WARM_UP).await;
    let (start, before) = (Instant::now(), counter.load(Relaxed));
    sleep(Duration::try_from_secs_f64(args.seconds)?).await;
    let value = (counter.load(Relaxed) - before) as f64 * scale / start.elapsed().as_secs_f64();
    println!("{}", serde_json::json!({ "value": value, "unit": unit }));
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let (args, connector) = (Args::parse(), connector()?);
    let mut clients: JoinSet<_> =
        (0..args.connections).map(|_| client(args.clone(), connector.clone())).collect();
    tokio::select! {
        result = measure(&args) => result,
        Some(failure) = clients.join_next() => failure?.context("a connection failed"),
    }
}
