//! A blocking client for the admin API.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Method, Response};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::net::UnixStream;
use tokio::time::timeout;

use controlplane::identity::NodeName;
use controlplane::role_command::{Accepted, RoleCommand};

use super::capture::CaptureRequest;
use super::conns::{ConnPage, DisconnectRequest, Disconnected};
use super::error::{ApiError, ErrorCode};
use super::latency::LatencyReport;
use super::restart;
use super::sticky::{StickyCleared, StickyFilter, StickyPage};
use super::types::{
    BackendCommand, Candidate, EventRecord, KeyNames, ReloadPreview, ReloadReport, Status,
};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a reload, during which the node reads all of its files.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for a scan of the connections or the sticky table, which can have millions of entries.
const SCAN_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which an idle capture checks whether it should stop.
const CAPTURE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_RESPONSE_BYTES: usize = 1 << 30;

#[derive(Debug, Error)]
pub enum AdminError {
    #[error(
        "no admin socket at {0}: is the node running? Start it with `holdfast run`, or specify the socket path"
    )]
    NoSocket(PathBuf),
    #[error(
        "cannot connect to {0}: the node is no longer running; see `systemctl status holdfast`"
    )]
    NotListening(PathBuf),
    #[error("cannot open {0}: permission denied; try as root or as the user that runs the node")]
    Permission(PathBuf),
    #[error(
        "no response on {0} in time: the node is stalled or overloaded; check its log and CPU usage"
    )]
    Timeout(PathBuf),
    /// The node rejected the request. `column` is the position of an error in the filter expression.
    #[error("{message}")]
    Refused {
        status: u16,
        message: String,
        column: Option<usize>,
        code: Option<ErrorCode>,
        peer: Option<String>,
    },
    #[error("invalid response from {path}: {reason}")]
    Protocol { path: PathBuf, reason: String },
}

/// A client for one node. Each call blocks until the response is complete, for at most 10 s. Reloads and scans of
/// large tables have longer timeouts. A call first waits for a node that is restarting itself.
#[derive(Debug, Clone)]
pub struct AdminClient {
    socket: PathBuf,
}

impl AdminClient {
    #[must_use]
    pub fn new(socket: &Path) -> AdminClient {
        AdminClient { socket: socket.to_owned() }
    }

    /// Returns the node's process ID in the caller's PID namespace, if the node is visible and runs as the same user.
    /// The kernel supplies it, so the caller can trust that process's executable.
    #[must_use]
    pub fn process_id(&self) -> Option<i32> {
        self.runtime().ok()?.block_on(async {
            let node = UnixStream::connect(&self.socket).await.ok()?.peer_cred().ok()?;
            let own = UnixStream::pair().ok()?.0.peer_cred().ok()?;
            node.pid().filter(|pid| *pid > 0 && node.uid() == own.uid())
        })
    }

    pub fn status(&self) -> Result<Status, AdminError> {
        self.get("/v1/status")
    }

    /// # Errors
    /// See [`AdminError`]. An invalid filter is rejected with the column of the error.
    pub fn connections(&self, filter: &str, limit: usize) -> Result<ConnPage, AdminError> {
        self.get(&format!("/v1/conns?limit={limit}&filter={}", percent_encoded(filter)))
    }

    /// # Errors
    /// See [`AdminError`]. Fails with status 409 if no primary has confirmed the command.
    pub fn disconnect(&self, request: &DisconnectRequest) -> Result<Disconnected, AdminError> {
        let DisconnectRequest { filter, all, dry_run, limit } = request;
        let filter = percent_encoded(filter);
        let limit = limit.map(|limit| format!("&limit={limit}")).unwrap_or_default();
        let path = format!("/v1/disconnect?filter={filter}&all={all}&dry_run={dry_run}{limit}");
        self.request_with_timeout(SCAN_TIMEOUT, Method::POST, &path)
    }

    pub fn events(&self, after: u64, limit: usize) -> Result<Vec<EventRecord>, AdminError> {
        self.get(&format!("/v1/events?after={after}&limit={limit}"))
    }

    pub fn settings(&self) -> Result<BTreeMap<String, String>, AdminError> {
        self.get("/v1/settings")
    }

    pub fn latency(&self) -> Result<LatencyReport, AdminError> {
        self.get("/v1/latency")
    }

    /// Returns the latencies recorded so far and restarts the recording.
    pub fn reset_latency(&self) -> Result<LatencyReport, AdminError> {
        self.request(Method::POST, "/v1/latency/reset")
    }

    /// Sends a role change command. The change has started by the time this returns.
    ///
    /// # Errors
    /// Fails if the node is unreachable, or with [`AdminError::Refused`] (status 409) if it rejects the command.
    pub fn role_command(&self, command: &RoleCommand) -> Result<Accepted, AdminError> {
        let path = match command {
            RoleCommand::Switchover { to, force } => switchover_path(*to, *force),
            RoleCommand::Promote => "/v1/promote?force=true".to_owned(),
            RoleCommand::Drain => "/v1/drain".to_owned(),
            RoleCommand::Undrain => "/v1/undrain".to_owned(),
        };
        self.request(Method::POST, &path)
    }

    /// Requests a switchover of one group.
    ///
    /// # Errors
    /// Fails like [`Self::role_command`], or with status 400 if the group does not exist.
    pub fn switch_group(
        &self,
        group: u8,
        to: Option<NodeName>,
        force: bool,
    ) -> Result<Accepted, AdminError> {
        self.request(Method::POST, &format!("{}&group={group}", switchover_path(to, force)))
    }

    /// Changes the weight of a backend and optionally resets its connections.
    ///
    /// # Errors
    /// See [`AdminError`]. Fails with status 409 if the node is not the primary or the backend is unknown.
    pub fn backend_command(&self, command: &BackendCommand) -> Result<BackendCommand, AdminError> {
        let BackendCommand { pool, backend, weight, reset, clear_stale, .. } = command;
        let clear = if *clear_stale { "&clear_stale=true" } else { "" };
        let (pool, backend) = (percent_encoded(pool), percent_encoded(backend));
        let weight = weight.map(|weight| format!("&weight={weight}")).unwrap_or_default();
        let path =
            format!("/v1/backends?pool={pool}&backend={backend}{weight}&reset={reset}{clear}");
        self.request(Method::POST, &path)
    }

    /// # Errors
    /// See [`AdminError`]. Fails with status 409 if the pool is not sticky, or the node does not hold the table.
    pub fn sticky(&self, filter: &StickyFilter, limit: usize) -> Result<StickyPage, AdminError> {
        let path = format!("/v1/sticky?limit={limit}{}", sticky_parameters(filter));
        self.request_with_timeout(SCAN_TIMEOUT, Method::GET, &path)
    }

    /// Clears the sticky clients that match `filter`. An empty filter requires `all`.
    ///
    /// # Errors
    /// See [`AdminError`]. Fails with status 409 if the pool is not sticky, or the primary is unreachable.
    pub fn clear_sticky(
        &self,
        filter: &StickyFilter,
        all: bool,
    ) -> Result<StickyCleared, AdminError> {
        let path = format!("/v1/sticky/clear?all={all}{}", sticky_parameters(filter));
        self.request_with_timeout(SCAN_TIMEOUT, Method::POST, &path)
    }

    /// Makes the node reload its shared keys.
    ///
    /// # Errors
    /// See [`AdminError`]. Fails with status 409 if the keys cannot be used.
    pub fn reload_keys(&self, force: bool) -> Result<KeyNames, AdminError> {
        self.request(Method::POST, &format!("/v1/keys/reload?force={force}"))
    }

    /// Makes the node reload its configuration and files. With `force`, an outdated file counts as a new edit.
    /// With `digest`, nothing happens unless that is the BLAKE3 hash of the file's text.
    ///
    /// # Errors
    /// See [`AdminError`]. Fails with status 409 if the configuration or the files are invalid.
    pub fn reload(&self, force: bool, digest: Option<&str>) -> Result<ReloadReport, AdminError> {
        let digest = digest.map(|digest| format!("&digest={}", percent_encoded(digest)));
        let path = format!("/v1/reload?force={force}{}", digest.unwrap_or_default());
        self.request_with_timeout(RELOAD_TIMEOUT, Method::POST, &path)
    }

    /// Returns what a reload would do, without changing anything.
    ///
    /// # Errors
    /// See [`AdminError`]. Fails with status 409 if the configuration or the files are invalid.
    pub fn preview_reload(&self) -> Result<ReloadPreview, AdminError> {
        self.request_with_timeout(RELOAD_TIMEOUT, Method::GET, "/v1/reload/preview")
    }

    /// Like [`Self::preview_reload`], as if `candidate` had replaced the node's file.
    pub fn preview_candidate(&self, candidate: &Candidate) -> Result<ReloadPreview, AdminError> {
        let path = format!("/v1/reload/preview?name={}", percent_encoded(&candidate.name));
        self.request_with_body(RELOAD_TIMEOUT, Method::POST, &path, &candidate.text)
    }

    /// Captures packets and passes the pcapng file to `on_chunk` in chunks. While the capture is idle, the callback
    /// periodically receives an empty chunk. The capture stops when the callback returns false.
    ///
    /// # Errors
    /// See [`AdminError`]. Fails with status 409 if another capture is running.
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
        restart::around(&self.socket, || self.runtime())?.block_on(async {
            let response = timeout(TIMEOUT, self.send(Method::GET, &path, "")).await;
            let timed_out = |_| AdminError::Timeout(self.socket.clone());
            let mut body = response.map_err(timed_out)??.into_body();
            loop {
                let chunk = match timeout(CAPTURE_POLL_INTERVAL, body.frame()).await {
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

    /// Sends a GET request for `path_and_query`, which must be percent-encoded. Must not be called from an async
    /// runtime thread.
    pub fn get<T: DeserializeOwned>(&self, path_and_query: &str) -> Result<T, AdminError> {
        self.request(Method::GET, path_and_query)
    }

    fn request<T: DeserializeOwned>(&self, method: Method, path: &str) -> Result<T, AdminError> {
        self.request_with_timeout(TIMEOUT, method, path)
    }

    fn request_with_timeout<T: DeserializeOwned>(
        &self,
        limit: Duration,
        method: Method,
        path: &str,
    ) -> Result<T, AdminError> {
        self.request_with_body(limit, method, path, "")
    }

    fn request_with_body<T: DeserializeOwned>(
        &self,
        limit: Duration,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<T, AdminError> {
        let body = restart::around(&self.socket, || {
            let fetch =
                async { self.read_body(self.send(method.clone(), path, body).await?).await };
            let response = self.runtime()?.block_on(async { timeout(limit, fetch).await });
            response.map_err(|_| AdminError::Timeout(self.socket.clone()))?
        })?;
        serde_json::from_slice(&body).map_err(|error| {
            self.protocol_error(format!("{error}; use the same release as the node"))
        })
    }

    fn runtime(&self) -> Result<tokio::runtime::Runtime, AdminError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| self.protocol_error(error))
    }

    /// Sends a request and returns the response, with its body unread, if the status indicates success.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<Response<Incoming>, AdminError> {
        let stream =
            UnixStream::connect(&self.socket).await.map_err(|error| self.connect_error(&error))?;
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(|error| self.protocol_error(error))?;
        tokio::spawn(connection);
        let request = hyper::Request::builder()
            .method(method)
            .uri(path)
            .header(hyper::header::HOST, "holdfast")
            .body(Full::<Bytes>::from(body.to_owned()))
            .map_err(|error| self.protocol_error(error))?;
        let response =
            sender.send_request(request).await.map_err(|error| self.protocol_error(error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = self.read_body(response).await?;
        let ApiError { error: message, column, code, peer } = serde_json::from_slice(&body)
            .map_err(|_| {
                self.protocol_error(format!("HTTP {status}; use the same release as the node"))
            })?;
        Err(AdminError::Refused { status: status.as_u16(), message, column, code, peer })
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

/// Percent-encodes all bytes except unreserved characters (RFC 3986 2.3).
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

fn sticky_parameters(StickyFilter { pool, client }: &StickyFilter) -> String {
    [("pool", pool), ("client", client)]
        .into_iter()
        .filter_map(|(name, value)| Some(format!("&{name}={}", percent_encoded(value.as_ref()?))))
        .collect()
}

fn switchover_path(to: Option<NodeName>, force: bool) -> String {
    let to = to.map(|node| format!("&to={node}")).unwrap_or_default();
    format!("/v1/switchover?force={force}{to}")
}
