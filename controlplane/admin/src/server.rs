//! The admin API server.

use std::collections::BTreeMap;
use std::future::{Future, IntoFuture};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, FromRequestParts, Query, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::sleep;

use controlplane::identity::NodeName;
use controlplane::role_command::{Accepted, RoleCommand, RoleCommandError};

use super::capture::{CaptureRequest, CaptureStream};
use super::conns::{ConnPage, DisconnectRequest, Disconnected};
use super::error::ApiError;
use super::filter::Filter;
use super::latency::{LatencyPeriod, LatencyReport};
use super::socket::{AdminSocket, Listener};
use super::sticky::{StickyCleared, StickyFilter, StickyPage};
use super::types::{
    BackendCommand, Candidate, EventRecord, KeyNames, ReloadPreview, ReloadReport, Status,
};

/// Default number of rows or events in a response.
const DEFAULT_LIMIT: usize = 1_000;
const MAX_LIMIT: usize = 1_000_000;

/// A file of the maximum size can grow when it is converted to UTF-8.
const MAX_CANDIDATE_BYTES: usize = 8 << 20;

/// Time allowed for in-flight responses during shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// The poll loops did not respond in time.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

/// The reason why a node did not execute a request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RequestError {
    /// The request is invalid for this node.
    #[error("{0}")]
    BadRequest(String),
    /// The request is unsafe, or cannot be executed in the current state.
    #[error("{0}")]
    Conflict(String),
    #[error(transparent)]
    Rejected(#[from] RoleCommandError),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

impl RequestError {
    /// Returns the error for a group number that is out of range.
    #[must_use]
    pub fn unknown_group(group: u8, groups: usize) -> RequestError {
        RequestError::BadRequest(format!(
            "unknown group {group}: expected a number less than {groups}"
        ))
    }
}

/// The data source of the admin API. Methods may block because each call runs on its own thread.
pub trait AdminSource: Send + Sync + 'static {
    fn status(&self) -> Result<Status, Unavailable>;

    /// Returns the first `limit` connections that match `filter`, and the total number of matches.
    ///
    /// # Errors
    /// Fails if the filter names an unknown backend, or a poll loop is unresponsive.
    fn connections(&self, filter: &Filter, limit: usize) -> Result<ConnPage, RequestError>;

    /// Resets the open connections that match `filter`, which is that of `request`, and returns the first `limit`.
    ///
    /// # Errors
    /// Fails if the filter has an unknown name, or if a takeover could still revive some of the connections.
    fn disconnect(
        &self,
        filter: &Filter,
        request: &DisconnectRequest,
        limit: usize,
    ) -> Result<Disconnected, RequestError>;

    /// Returns the retained events with a sequence number greater than `after`, oldest first.
    fn events(&self, after: u64, limit: usize) -> Vec<EventRecord>;

    /// Executes a role change command. If it is accepted, the change starts before this returns.
    fn role_command(&self, command: RoleCommand) -> Result<Accepted, RequestError>;

    /// Starts a switchover of one group. The default implementation supports only a single group.
    ///
    /// # Errors
    /// Fails if the group does not exist, or for the same reasons as [`Self::role_command`].
    fn switch_group(
        &self,
        group: u8,
        to: Option<NodeName>,
        force: bool,
    ) -> Result<Accepted, RequestError> {
        if group > 0 {
            return Err(RequestError::unknown_group(group, 1));
        }
        self.role_command(RoleCommand::Switchover { to, force })
    }

    fn latency(&self, period: LatencyPeriod) -> Result<LatencyReport, Unavailable>;

    /// Returns the settings in effect by name, without credentials.
    fn settings(&self) -> Result<BTreeMap<String, String>, Unavailable>;

    /// Reloads the shared keys and starts using them. With `force`, does so even if this node and its peer could no
    /// longer communicate.
    ///
    /// # Errors
    /// Fails if the keys cannot be used or a poll loop is unresponsive.
    fn reload_keys(&self, force: bool) -> Result<KeyNames, RequestError>;

    /// Reloads the configuration and files. They take effect once all nodes in service have loaded the same content.
    /// With `force`, an outdated file counts as a new edit. With `digest`, nothing happens unless it is the file's.
    ///
    /// # Errors
    /// Fails if the files are invalid, a setting cannot be changed at run time, or a poll loop is unresponsive.
    fn reload(&self, force: bool, digest: Option<&str>) -> Result<ReloadReport, RequestError>;

    /// Reads the configuration, or else takes `candidate`, and reports what [`Self::reload`] would do.
    ///
    /// # Errors
    /// Fails if the files are invalid or a poll loop is unresponsive.
    fn preview_reload(&self, candidate: Option<Candidate>) -> Result<ReloadPreview, RequestError>;

    /// Applies an operator's backend command to all shards. Returns the command with the effective weight.
    ///
    /// # Errors
    /// Fails if the backend is unknown or a poll loop is unresponsive.
    fn backend_command(&self, command: BackendCommand) -> Result<BackendCommand, RequestError>;

    /// Returns the first `limit` sticky clients that match `filter`, and the total number of matches.
    ///
    /// # Errors
    /// Fails if the filter is invalid, the node does not hold the table, or a poll loop is unresponsive.
    fn sticky(&self, filter: &StickyFilter, limit: usize) -> Result<StickyPage, RequestError>;

    /// Makes the cluster forget the backends of the sticky clients that match `filter`.
    ///
    /// # Errors
    /// Fails if the filter is invalid, the primary is unreachable, or a poll loop is unresponsive.
    fn clear_sticky(&self, filter: &StickyFilter) -> Result<StickyCleared, RequestError>;

    /// Starts capturing the packets that match `filter`, within the limits in `request`.
    ///
    /// # Errors
    /// Fails if another capture is running, the filter does not apply to packets, or a poll loop is unresponsive.
    fn capture(
        &self,
        filter: &Filter,
        request: CaptureRequest,
    ) -> Result<CaptureStream, RequestError>;
}

#[derive(Debug, Deserialize)]
struct SwitchoverQuery {
    group: Option<u8>,
    to: Option<NodeName>,
    #[serde(default)]
    force: bool,
}

#[derive(Debug, Deserialize)]
struct ConnsQuery {
    #[serde(default)]
    filter: String,
    limit: Option<usize>,
}

#[derive(Debug, Deserialize)]
struct StickyQuery {
    pool: Option<String>,
    client: Option<String>,
    limit: Option<usize>,
}

/// Ignoring a misspelled condition would clear too many clients.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClearStickyQuery {
    pool: Option<String>,
    client: Option<String>,
    #[serde(default)]
    all: bool,
}

#[derive(Debug, Deserialize)]
struct EventsQuery {
    #[serde(default)]
    after: u64,
    limit: Option<usize>,
}

#[derive(Debug, Deserialize)]
struct ForceQuery {
    #[serde(default)]
    force: bool,
}

#[derive(Debug, Deserialize)]
struct ReloadQuery {
    #[serde(default)]
    force: bool,
    digest: Option<String>,
}

#[derive(Debug, Deserialize)]
struct CandidateQuery {
    name: Option<String>,
}

/// Like [`Query`], but rejects invalid parameters with an [`ApiError`].
struct ApiQuery<T>(T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for ApiQuery<T> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        match Query::try_from_uri(&parts.uri) {
            Ok(Query(query)) => Ok(ApiQuery(query)),
            Err(rejection) => Err(bad_request(rejection.body_text(), None)),
        }
    }
}

/// Serves requests until `stop` resolves, then removes the socket file. In-flight requests get at most one second to
/// finish, because a client may never read its response. Requires a tokio runtime with I/O and time enabled.
pub async fn serve<S: AdminSource>(
    socket: AdminSocket,
    source: Arc<S>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let listener = Listener::new(socket)?;
    let (stopping, stopped) = oneshot::channel();
    let stop = async {
        stop.await;
        let _ignored = stopping.send(());
    };
    let serving = axum::serve(listener, router(source)).with_graceful_shutdown(stop);
    tokio::select! {
        outcome = serving.into_future() => outcome,
        () = async { drop(stopped.await); sleep(SHUTDOWN_GRACE).await } => Ok(()),
    }
}

/// Returns the router that [`serve`] uses, so that it can be served over another transport.
pub fn router<S: AdminSource>(source: Arc<S>) -> Router {
    Router::new()
        .route("/v1/status", get(status::<S>))
        .route("/v1/conns", get(connections::<S>))
        .route("/v1/events", get(events::<S>))
        .route("/v1/latency", get(latency::<S>))
        .route("/v1/settings", get(settings::<S>))
        .route("/v1/capture", get(capture::<S>))
        .route("/v1/latency/reset", post(reset_latency::<S>))
        .route("/v1/switchover", post(switchover::<S>))
        .route("/v1/drain", post(drain::<S>))
        .route("/v1/undrain", post(undrain::<S>))
        .route("/v1/promote", post(promote::<S>))
        .route("/v1/backends", post(backend_command::<S>))
        .route("/v1/disconnect", post(disconnect::<S>))
        .route("/v1/sticky", get(sticky::<S>))
        .route("/v1/sticky/clear", post(clear_sticky::<S>))
        .route("/v1/keys/reload", post(reload_keys::<S>))
        .route("/v1/reload", post(reload::<S>))
        .route("/v1/reload/preview", get(preview_reload::<S>))
        .route("/v1/reload/preview", post(preview_candidate::<S>))
        .layer(DefaultBodyLimit::max(MAX_CANDIDATE_BYTES))
        .fallback(not_found)
        .with_state(source)
}

async fn not_found() -> Response {
    let error =
        "unknown path: expected /v1/status, /v1/conns, /v1/events, /v1/latency, /v1/latency/reset, /v1/switchover, \
         /v1/drain, /v1/undrain, /v1/promote, /v1/backends, /v1/sticky, /v1/sticky/clear, /v1/capture, \
         /v1/disconnect, /v1/settings, /v1/keys/reload, /v1/reload or /v1/reload/preview"
            .to_owned();
    (StatusCode::NOT_FOUND, Json(ApiError::new(error))).into_response()
}

/// Returns the node's status, which `holdfast status --json` prints as `details`. Its counts cover only the groups
/// in which the node is the primary or a backup.
async fn status<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.status()).await
}

/// Returns the matching connections in `rows`, the counts `matched` and `total`, and any `warnings`. Parameters:
/// `filter` (an expression as for `holdfast conns`), `limit` (default 1000, at most 1000000).
async fn connections<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(query): ApiQuery<ConnsQuery>,
) -> Response {
    let filter = match Filter::parse(&query.filter) {
        Ok(filter) => filter,
        Err(error) => return bad_request(error.message, Some(error.column)),
    };
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT).min(MAX_LIMIT);
    respond(move || source.connections(&filter, limit)).await
}

/// Resets the open connections that match, and responds once the backups have confirmed that. Returns them in `rows`,
/// their number in `matched`, and whether both are `partial` because this node lacks a group's state. Parameters:
/// `filter`, or else `all` (`true`), `dry_run` (`true` only lists them), `limit` (of the rows; default 1000).
async fn disconnect<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(request): ApiQuery<DisconnectRequest>,
) -> Response {
    let filter = match Filter::parse(&request.filter) {
        Ok(filter) => filter,
        Err(error) => return bad_request(error.message, Some(error.column)),
    };
    if request.all == filter.expression().is_some() {
        return bad_request("invalid selection: expected either a filter or all=true".into(), None);
    }
    let limit = request.limit.unwrap_or(DEFAULT_LIMIT).min(MAX_LIMIT);
    respond(move || source.disconnect(&filter, &request, limit)).await
}

/// Returns a list of recent [events](events.md), oldest first, with `seq`, `unix_ms`, `severity`, `name`, `text` and,
/// if there are several groups, `group`. Parameters: `after` (a `seq`, default 0), `limit` (default 1000).
async fn events<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(query): ApiQuery<EventsQuery>,
) -> Response {
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT).min(MAX_LIMIT);
    respond(move || Ok::<_, Unavailable>(source.events(query.after, limit))).await
}

/// Returns the [latency histograms](monitoring.md#latency-histograms), combined in `all` and separately in `workers`.
async fn latency<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.latency(LatencyPeriod::SinceReset)).await
}

/// Returns the settings in effect, including defaults and the hardware profile, but no credentials. Their names can
/// change in any release.
async fn settings<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.settings()).await
}

/// Streams a packet capture as pcapng. Out-of-range parameters are clamped. Parameters: `filter` (without `state`),
/// `seconds` (default 60, at most 86400), `max_bytes` (default 100 MiB, 4 KiB to 1 TiB), `max_packets`, `snaplen` (74
/// to 65535, the default).
async fn capture<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(request): ApiQuery<CaptureRequest>,
) -> Response {
    let request = request.clamped();
    let filter = match Filter::parse(&request.filter) {
        Ok(filter) => filter,
        Err(error) => return bad_request(error.message, Some(error.column)),
    };
    match run_blocking(move || source.capture(&filter, request)).await {
        Ok(file) => {
            ([(CONTENT_TYPE, "application/x-pcapng")], axum::body::Body::new(file)).into_response()
        }
        Err(error_response) => error_response,
    }
}

/// Returns the latency histograms and clears them. The metrics keep their counts.
async fn reset_latency<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.latency(LatencyPeriod::UntilReset)).await
}

/// Starts a switchover on the primary. Returns `accepted`: `began` (with an `attempt` number), `done` or
/// `nothing_to_do`. Parameters: `to` (a node; optional), `group` (default: all groups this node serves), `force` (`true`
/// accepts an unfit node).
async fn switchover<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(SwitchoverQuery { group, to, force }): ApiQuery<SwitchoverQuery>,
) -> Response {
    match group {
        Some(group) => respond(move || source.switch_group(group, to, force)).await,
        None => role_command(source, RoleCommand::Switchover { to, force }).await,
    }
}

/// Rereads the key file. Returns the key IDs in `keys`, starting with the encryption key. Parameters: `force` (`true`
/// skips the check that the peers can still communicate with this node).
async fn reload_keys<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(query): ApiQuery<ForceQuery>,
) -> Response {
    respond(move || source.reload_keys(query.force)).await
}

/// Rereads the configuration. Returns its [`outcome`](reloading.md#the-three-outcomes) so far,
/// `holds` (whether it is in effect), `changes` (a diff), `waits_for` (nodes that
/// have not reloaded), `differs` (nodes that loaded something else), `configuration` (its identifier in the
/// status), and any `keys`, `applied`, `outdated` and `warnings`. Parameters: `force` (as for `holdfast reload`),
/// `digest` (the BLAKE3 hash that the text of the file must have; optional).
async fn reload<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(query): ApiQuery<ReloadQuery>,
) -> Response {
    respond(move || source.reload(query.force, query.digest.as_deref())).await
}

/// Reports what a reload would do. Returns `keys` (each with its `key`, `effect`, `description`, [`edit`, `old` and
/// `new`](reloading.md#what-the-preview-shows)), `has_new_files`, `renewed`, `has_new_keys`,
/// `outcome`, `refusal` (why the file would be refused, or null) and `warnings`.
async fn preview_reload<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.preview_reload(None)).await
}

/// Does the same for the configuration in the request's body, as if it had replaced the node's file. Parameters: `name`
/// (of the file, for messages; optional).
async fn preview_candidate<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(query): ApiQuery<CandidateQuery>,
    text: String,
) -> Response {
    let name = query.name.unwrap_or_else(|| "candidate".into());
    respond(move || source.preview_reload(Some(Candidate { name, text }))).await
}

/// Sets a backend's weight. Returns the command with the effective weight, and lists any groups that were not reached
/// in `elsewhere`. Parameters: `pool` and `backend` (required), `weight` (0 to 256; default: as configured), `reset`
/// (`true` resets its connections), `clear_stale` (`true` declares a stale backend up to date), `removed` (set by
/// the node, if the backend is no longer configured).
async fn backend_command<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(command): ApiQuery<BackendCommand>,
) -> Response {
    respond(move || source.backend_command(command)).await
}

/// Returns the number of `matched` [sticky clients](persistence.md#sticky-clients), and `rows`
/// with `pool`, `client`, `backend` (or null), `connections` and `expires_in_us` (null while connected). Parameters:
/// `pool`, `client` (an address or a network), `limit` (default 1000, at most 1000000).
async fn sticky<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(StickyQuery { pool, client, limit }): ApiQuery<StickyQuery>,
) -> Response {
    let limit = limit.unwrap_or(DEFAULT_LIMIT).min(MAX_LIMIT);
    respond(move || source.sticky(&StickyFilter { pool, client }, limit)).await
}

/// Forgets the backends of sticky clients. Returns their number in `cleared`, which is null on a node without the
/// state. Parameters: `pool`, `client` or both; otherwise `all` (`true`).
async fn clear_sticky<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(ClearStickyQuery { pool, client, all }): ApiQuery<ClearStickyQuery>,
) -> Response {
    if all == (pool.is_some() || client.is_some()) {
        let message = "invalid selection: expected pool, client or both, or else all=true";
        return bad_request(message.into(), None);
    }
    respond(move || source.clear_sticky(&StickyFilter { pool, client })).await
}

/// Takes the node out of the cluster, after a switchover if it is primary. Returns `accepted`.
async fn drain<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    role_command(source, RoleCommand::Drain).await
}

/// Lets a drained node rejoin. Returns `accepted`.
async fn undrain<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    role_command(source, RoleCommand::Undrain).await
}

/// Makes the last machine serve without the register. Returns `accepted`. Parameters: `force` (must be `true`, which
/// declares that the other machines are down).
async fn promote<S: AdminSource>(
    State(source): State<Arc<S>>,
    ApiQuery(query): ApiQuery<ForceQuery>,
) -> Response {
    if !query.force {
        let message = "cannot promote this node without force=true; first make sure that the other machines are down";
        return (StatusCode::BAD_REQUEST, Json(ApiError::new(message.into()))).into_response();
    }
    role_command(source, RoleCommand::Promote).await
}

async fn role_command<S: AdminSource>(source: Arc<S>, command: RoleCommand) -> Response {
    respond(move || source.role_command(command)).await
}

fn bad_request(error: String, column: Option<usize>) -> Response {
    (StatusCode::BAD_REQUEST, Json(ApiError { column, ..ApiError::new(error) })).into_response()
}

async fn respond<T: Serialize + Send + 'static, E: Into<RequestError> + Send + 'static>(
    query: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Response {
    run_blocking(query).await.map(Json).into_response()
}

/// Runs the query on a thread that may block. Converts an error into a response.
async fn run_blocking<T: Send + 'static, E: Into<RequestError> + Send + 'static>(
    query: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Response> {
    let (status, error) = match tokio::task::spawn_blocking(query).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => match error.into() {
            RequestError::BadRequest(error) => (StatusCode::BAD_REQUEST, error),
            RequestError::Rejected(error) => {
                return Err((StatusCode::CONFLICT, Json(ApiError::from(error))).into_response());
            }
            RequestError::Conflict(error) => (StatusCode::CONFLICT, error),
            RequestError::Unavailable(Unavailable(error)) => {
                (StatusCode::SERVICE_UNAVAILABLE, error)
            }
        },
        Err(_) => {
            let error = "the node failed to handle the request; see its log for details".to_owned();
            (StatusCode::SERVICE_UNAVAILABLE, error)
        }
    };
    Err((status, Json(ApiError::new(error))).into_response())
}
