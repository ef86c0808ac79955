//! The client's side of the admin API, for programs that just want an answer.

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Method, Response};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::net::UnixStream;

use controlplane::identity::NodeName;
use controlplane::role_command::{Accepted, RoleCommand};

use super::capture::CaptureRequest;
use super::latency::LatencyReport;
use super::types::{
    ApiError, BackendCommand, ConnPage, EventRecord, KeyNames, ReloadReport, Status,
};

/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may take to read all of its files first.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// Time between two looks at whether a capture shall go on.
const CAPTURE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest answer that is read.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// Why there is no answer.
#[derive(Debug, Error)]
pub enum AdminError {
    #[error(
        "no admin socket at {0}: is the node running? Start it with `holdfast run`, or name its \
         socket"
    )]
    NoSocket(PathBuf),
    #[error(
        "nobody answers on {0}: the node has ended without removing its socket; start it again"
    )]
    NotListening(PathBuf),
    #[error("no permission to open {0}: only the user that runs the node may; try as root")]
    Permission(PathBuf),
    #[error(
        "the node did not answer on {0} within 10 s: it is frozen or overloaded; see its log and \
         its CPU"
    )]
    Timeout(PathBuf),
    /// The node understood the request and refuses it; `column` points into a filter expression.
    #[error("{message}")]
    Refused { status: u16, message: String, column: Option<usize> },
    #[error("{path} did not answer like a Holdfast node: {reason}")]
    Protocol { path: PathBuf, reason: String },
}

/// Asks one node. Each call blocks until the answer is complete, 10 s at most; a reload takes as long as the
/// node needs for its files.
#[derive(Debug, Clone)]
pub struct AdminClient {
    socket: PathBuf,
}

impl AdminClient {
    #[must_use]
    pub fn new(socket: &Path) -> AdminClient {
        AdminClient { socket: socket.to_owned() }
    }

    /// # Errors
    /// See [`AdminError`].
    pub fn status(&self) -> Result<Status, AdminError> {
        self.get("/v1/status")
    }

    /// # Errors
    /// See [`AdminError`]; a wrong filter is refused with the column.
    pub fn connections(&self, filter: &str, limit: usize) -> Result<ConnPage, AdminError> {
        self.get(&format!("/v1/conns?limit={limit}&filter={}", percent_encoded(filter)))
    }

    /// # Errors
    /// See [`AdminError`].
    pub fn events(&self, after: u64, limit: usize) -> Result<Vec<EventRecord>, AdminError> {
        self.get(&format!("/v1/events?after={after}&limit={limit}"))
    }

    /// # Errors
    /// See [`AdminError`].
    pub fn latency(&self) -> Result<LatencyReport, AdminError> {
        self.get("/v1/latency")
    }

    /// The latencies until now; recording restarts.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn reset_latency(&self) -> Result<LatencyReport, AdminError> {
        self.request(Method::POST, "/v1/latency/reset")
    }

    /// Orders a change of roles, which has begun when this returns. As [`Self::status`].
    ///
    /// # Errors
    /// No node answers, or it refuses: [`AdminError::Refused`] with status 409.
    pub fn role_command(&self, command: &RoleCommand) -> Result<Accepted, AdminError> {
        let path = match command {
            RoleCommand::Switchover { to: Some(node) } => format!("/v1/switchover?to={node}"),
            RoleCommand::Switchover { to: None } => "/v1/switchover".to_owned(),
            RoleCommand::Drain => "/v1/drain".to_owned(),
            RoleCommand::Undrain => "/v1/undrain".to_owned(),
        };
        self.request(Method::POST, &path)
    }

    /// Orders the switchover of one group.
    ///
    /// # Errors
    /// As [`Self::order`]; status 400 if there is no such group.
    pub fn switch_group(&self, group: u8, to: Option<NodeName>) -> Result<Accepted, AdminError> {
        let to = to.map(|node| format!("&to={node}")).unwrap_or_default();
        self.request(Method::POST, &format!("/v1/switchover?group={group}{to}"))
    }

    /// Changes a server's share of new clients, or ends its connections, too.
    ///
    /// # Errors
    /// See [`AdminError`]; refused with status 409 by a node that does not serve, or has no such server.
    pub fn backend_command(&self, command: &BackendCommand) -> Result<BackendCommand, AdminError> {
        let BackendCommand { pool, backend, weight, reset, .. } = command;
        let (pool, backend) = (percent_encoded(pool), percent_encoded(backend));
        let weight = weight.map(|weight| format!("&weight={weight}")).unwrap_or_default();
        let path = format!("/v1/backends?pool={pool}&backend={backend}{weight}&reset={reset}");
        self.request(Method::POST, &path)
    }

    /// Has the node read its shared keys again.
    ///
    /// # Errors
    /// See [`AdminError`]; refused with status 409 when they can't be used.
    pub fn reload_keys(&self, force: bool) -> Result<KeyNames, AdminError> {
        self.request(Method::POST, &format!("/v1/keys/reload?force={force}"))
    }

    /// Has the node read its configuration and files again.
    ///
    /// # Errors
    /// See [`AdminError`]; refused with status 409 when they are wrong.
    pub fn reload(&self) -> Result<ReloadReport, AdminError> {
        self.request_with_timeout(RELOAD_TIMEOUT, Method::POST, "/v1/reload")
    }

    /// Captures packets. `on_chunk` gets the pcapng file piece by piece, and an empty piece now and then
    /// while there is none. The capture ends when it returns false.
    ///
    /// # Errors
    /// See [`AdminError`]; refused with status 409 while another capture runs.
    pub fn capture(
        &self,
        request: &CaptureRequest,
        mut on_chunk: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), AdminError> {
        let CaptureRequest { filter, seconds, max_bytes, max_packets, snaplen } = request;
        let filter = percent_encoded(filter);
        let packets = max_packets.map(|packets| format!("&max_packets={packets}"));
        let path = format!(
            "/v1/capture?filter={filter}&seconds={seconds}&max_bytes={max_bytes}&snaplen={snaplen}{}",
            packets.unwrap_or_default()
        );
        self.runtime()?.block_on(async {
            let response = tokio::time::timeout(TIMEOUT, self.send(Method::GET, &path)).await;
            let timed_out = |_| AdminError::Timeout(self.socket.clone());
            let mut body = response.map_err(timed_out)??.into_body();
            loop {
                let chunk = match tokio::time::timeout(CAPTURE_POLL_INTERVAL, body.frame()).await {
                    Ok(None) => return Ok(()),
                    Ok(Some(frame)) => {
                        frame.map_err(|error| self.protocol_error(error))?.into_data().ok()
                    }
                    Err(_) => None,
                };
                if !on_chunk(&chunk.unwrap_or_default()) {
                    return Ok(());
                }
            }
        })
    }

    /// Asks for `path_and_query`, which must be percent-encoded. Must not be called on a thread
    /// of an async runtime.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn get<T: DeserializeOwned>(&self, path_and_query: &str) -> Result<T, AdminError> {
        self.request(Method::GET, path_and_query)
    }

    fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path_and_query: &str,
    ) -> Result<T, AdminError> {
        self.request_with_timeout(TIMEOUT, method, path_and_query)
    }

    fn request_with_timeout<T: DeserializeOwned>(
        &self,
        timeout: Duration,
        method: Method,
        path_and_query: &str,
    ) -> Result<T, AdminError> {
        let response = self.runtime()?.block_on(async {
            tokio::time::timeout(timeout, self.fetch(method, path_and_query))
                .await
                .map_err(|_| AdminError::Timeout(self.socket.clone()))?
        });
        serde_json::from_slice(&response?).map_err(|error| {
            self.protocol_error(format!("{error}; run the same release as the node"))
        })
    }

    fn runtime(&self) -> Result<tokio::runtime::Runtime, AdminError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| self.protocol_error(error))
    }

    async fn fetch(&self, method: Method, path_and_query: &str) -> Result<Bytes, AdminError> {
        self.read_body(self.send(method, path_and_query).await?).await
    }

    /// The answer's beginning, if the node does what it was asked to.
    async fn send(
        &self,
        method: Method,
        path_and_query: &str,
    ) -> Result<Response<Incoming>, AdminError> {
        let stream =
            UnixStream::connect(&self.socket).await.map_err(|error| self.connect_error(&error))?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.protocol_error(error))?;
        tokio::spawn(connection);
        let request = hyper::Request::builder()
            .method(method)
            .uri(path_and_query)
            .header(hyper::header::HOST, "holdfast")
            .body(Empty::<Bytes>::new())
            .map_err(|error| self.protocol_error(error))?;
        let response =
            sender.send_request(request).await.map_err(|error| self.protocol_error(error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = self.read_body(response).await?;
        let error: ApiError = serde_json::from_slice(&body)
            .map_err(|_| self.protocol_error(format!("HTTP {status}")))?;
        let (message, column) = (error.error, error.column);
        Err(AdminError::Refused { status: status.as_u16(), message, column })
    }

    async fn read_body(&self, response: Response<Incoming>) -> Result<Bytes, AdminError> {
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        Ok(body.collect().await.map_err(|error| self.protocol_error(error))?.to_bytes())
    }

    fn connect_error(&self, error: &io::Error) -> AdminError {
        let path = self.socket.clone();
        match error.kind() {
            io::ErrorKind::NotFound => AdminError::NoSocket(path),
            io::ErrorKind::ConnectionRefused => AdminError::NotListening(path),
            io::ErrorKind::PermissionDenied => AdminError::Permission(path),
            _ => AdminError::Protocol { path, reason: error.to_string() },
        }
    }

    fn protocol_error(&self, reason: impl ToString) -> AdminError {
        AdminError::Protocol { path: self.socket.clone(), reason: reason.to_string() }
    }
}

/// Everything but unreserved characters (RFC 3986 2.3) as `%XX`.
fn percent_encoded(text: &str) -> String {
    text.bytes().fold(String::with_capacity(text.len()), |mut out, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
        out
    })
}
