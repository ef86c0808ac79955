//! The server's side of the admin API.

use std::future::{Future, IntoFuture};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::sleep;

use controlplane::identity::NodeName;
use controlplane::role_command::{Accepted, RoleCommand, RoleCommandError};

use super::capture::{CaptureRequest, CaptureStream};
use super::filter::Filter;
use super::latency::LatencyReport;
use super::socket::AdminSocket;
use super::types::{
    ApiError, BackendCommand, ConnPage, EventRecord, KeyNames, ReloadReport, Status,
};

/// Rows or events in one answer unless the request says otherwise, and at most.
const DEFAULT_LIMIT: usize = 1_000;
const MAX_LIMIT: usize = 1_000_000;

/// How long the last answers may take.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// The poll loops did not answer in time.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

/// Why a node did not do what it was asked to.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RequestError {
    /// The request makes no sense here.
    #[error("{0}")]
    BadRequest(String),
    /// It would do harm, or it can't be done now.
    #[error("{0}")]
    Conflict(String),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

impl RequestError {
    /// A request names a group beyond the cluster's `groups`.
    #[must_use]
    pub fn unknown_group(group: u8, groups: usize) -> RequestError {
        RequestError::BadRequest(format!(
            "there is no group {group}: the cluster has {groups}, counted from 0"
        ))
    }
}

/// Where the data come from. Methods may block: each call has a thread of its own.
pub trait AdminSource: Send + Sync + 'static {
    /// # Errors
    /// A poll loop did not answer.
    fn status(&self) -> Result<Status, Unavailable>;

    /// The first `limit` connections that `filter` selects, and how many it selects in all.
    ///
    /// # Errors
    /// A poll loop did not answer.
    fn connections(&self, filter: &Filter, limit: usize) -> Result<ConnPage, Unavailable>;

    /// Events that are still kept, oldest first, with a sequence number above `after`.
    fn events(&self, after: u64, limit: usize) -> Vec<EventRecord>;

    /// Orders a change of roles; it begins before this returns, if it is accepted.
    ///
    /// # Errors
    /// The order is refused, or the poll loop did not answer.
    fn role_command(&self, command: RoleCommand) -> Result<Accepted, CommandError>;

    /// Orders the switchover of one group. As provided, it suits a node with a single group.
    ///
    /// # Errors
    /// There is no such group, or as [`Self::order`].
    fn switch_group(&self, group: u8, to: Option<NodeName>) -> Result<Accepted, RequestError> {
        if group > 0 {
            return Err(RequestError::unknown_group(group, 1));
        }
        Ok(self.role_command(RoleCommand::Switchover { to })?)
    }

    /// How long things took since the recording began, which with `reset` is now.
    ///
    /// # Errors
    /// A poll loop did not answer.
    fn latency(&self, reset: bool) -> Result<LatencyReport, Unavailable>;

    /// Reads the shared keys again and uses them from now on; with `force` even if the peer could
    /// not be heard any more, or would not hear this node.
    ///
    /// # Errors
    /// The keys can't be used, or a poll loop did not answer.
    fn reload_keys(&self, force: bool) -> Result<KeyNames, RequestError>;

    /// Reads configuration and files again, and goes by them once all nodes in sync have read the same.
    ///
    /// # Errors
    /// They are wrong, or change what cannot change; or a poll loop did not answer.
    fn reload(&self) -> Result<ReloadReport, RequestError>;

    /// Has all shards follow an operator's order about a server. Returns it with the weight that holds.
    ///
    /// # Errors
    /// This node does not serve, there is no such server, or a poll loop did not answer.
    fn backend_command(&self, command: BackendCommand) -> Result<BackendCommand, RequestError>;

    /// Copies the packets that `filter` selects into a file, within the bounds of `request`.
    ///
    /// # Errors
    /// Another capture runs, a packet has no such property, or a poll loop did not answer.
    fn capture(
        &self,
        filter: &Filter,
        request: CaptureRequest,
    ) -> Result<CaptureStream, RequestError>;
}

/// Why an order was not accepted.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommandError {
    #[error(transparent)]
    Refused(#[from] RoleCommandError),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

impl From<CommandError> for RequestError {
    fn from(error: CommandError) -> RequestError {
        match error {
            CommandError::Refused(refused) => RequestError::Conflict(refused.to_string()),
            CommandError::Unavailable(unavailable) => RequestError::Unavailable(unavailable),
        }
    }
}

#[derive(Debug, Deserialize)]
struct SwitchoverQuery {
    group: Option<u8>,
    to: Option<NodeName>,
}

#[derive(Debug, Deserialize)]
struct ConnsQuery {
    #[serde(default)]
    filter: String,
    limit: Option<usize>,
}

#[derive(Debug, Deserialize)]
struct EventsQuery {
    #[serde(default)]
    after: u64,
    limit: Option<usize>,
}

#[derive(Debug, Deserialize)]
struct ReloadQuery {
    #[serde(default)]
    force: bool,
}

/// Serves until `stop` resolves; requests that were begun are answered first, as long as that takes
/// a second at most: a client may never read its answer. Runs in a tokio runtime with I/O and time
/// enabled, and removes the socket's file at the end.
///
/// # Errors
/// The socket cannot be used with the runtime.
pub async fn serve<S: AdminSource>(
    socket: AdminSocket,
    source: Arc<S>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let listener = tokio::net::UnixListener::from_std(socket.listener()?)?;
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

/// The requests that [`serve`] answers, for use on another kind of connection.
pub fn router<S: AdminSource>(source: Arc<S>) -> Router {
    Router::new()
        .route("/v1/status", get(status::<S>))
        .route("/v1/conns", get(connections::<S>))
        .route("/v1/events", get(events::<S>))
        .route("/v1/latency", get(latency::<S>))
        .route("/v1/capture", get(capture::<S>))
        .route("/v1/latency/reset", post(reset_latency::<S>))
        .route("/v1/switchover", post(switchover::<S>))
        .route("/v1/drain", post(drain::<S>))
        .route("/v1/undrain", post(undrain::<S>))
        .route("/v1/backends", post(backend_command::<S>))
        .route("/v1/keys/reload", post(reload_keys::<S>))
        .route("/v1/reload", post(reload::<S>))
        .fallback(not_found)
        .with_state(source)
}

async fn not_found() -> Response {
    let error =
        "no such path; there are /v1/status, /v1/conns, /v1/events, /v1/latency, /v1/switchover, \
         /v1/drain, /v1/undrain, /v1/backends, /v1/capture, /v1/keys/reload and /v1/reload"
            .to_owned();
    (StatusCode::NOT_FOUND, Json(ApiError { error, column: None })).into_response()
}

async fn status<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.status()).await
}

async fn connections<S: AdminSource>(
    State(source): State<Arc<S>>,
    query: Result<Query<ConnsQuery>, axum::extract::rejection::QueryRejection>,
) -> Response {
    let query = match query {
        Ok(Query(query)) => query,
        Err(rejection) => return bad_request(rejection.body_text(), None),
    };
    let filter = match Filter::parse(&query.filter) {
        Ok(filter) => filter,
        Err(error) => return bad_request(error.message, Some(error.column)),
    };
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT).min(MAX_LIMIT);
    respond(move || source.connections(&filter, limit)).await
}

async fn events<S: AdminSource>(
    State(source): State<Arc<S>>,
    query: Result<Query<EventsQuery>, axum::extract::rejection::QueryRejection>,
) -> Response {
    let query = match query {
        Ok(Query(query)) => query,
        Err(rejection) => return bad_request(rejection.body_text(), None),
    };
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT).min(MAX_LIMIT);
    respond(move || Ok::<_, Unavailable>(source.events(query.after, limit))).await
}

async fn latency<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.latency(false)).await
}

async fn capture<S: AdminSource>(
    State(source): State<Arc<S>>,
    query: Result<Query<CaptureRequest>, axum::extract::rejection::QueryRejection>,
) -> Response {
    let request = match query {
        Ok(Query(request)) => request.clamped(),
        Err(rejection) => return bad_request(rejection.body_text(), None),
    };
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

async fn reset_latency<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.latency(true)).await
}

async fn switchover<S: AdminSource>(
    State(source): State<Arc<S>>,
    query: Result<Query<SwitchoverQuery>, axum::extract::rejection::QueryRejection>,
) -> Response {
    match query {
        Ok(Query(SwitchoverQuery { to, group: Some(group) })) => {
            respond(move || source.switch_group(group, to)).await
        }
        Ok(Query(SwitchoverQuery { to, group: None })) => {
            role_command(source, RoleCommand::Switchover { to }).await
        }
        Err(rejection) => bad_request(rejection.body_text(), None),
    }
}

async fn reload_keys<S: AdminSource>(
    State(source): State<Arc<S>>,
    query: Result<Query<ReloadQuery>, axum::extract::rejection::QueryRejection>,
) -> Response {
    match query {
        Ok(Query(query)) => respond(move || source.reload_keys(query.force)).await,
        Err(rejection) => bad_request(rejection.body_text(), None),
    }
}

async fn reload<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    respond(move || source.reload()).await
}

async fn backend_command<S: AdminSource>(
    State(source): State<Arc<S>>,
    query: Result<Query<BackendCommand>, axum::extract::rejection::QueryRejection>,
) -> Response {
    match query {
        Ok(Query(command)) => respond(move || source.backend_command(command)).await,
        Err(rejection) => bad_request(rejection.body_text(), None),
    }
}

async fn drain<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    role_command(source, RoleCommand::Drain).await
}

async fn undrain<S: AdminSource>(State(source): State<Arc<S>>) -> Response {
    role_command(source, RoleCommand::Undrain).await
}

async fn role_command<S: AdminSource>(source: Arc<S>, command: RoleCommand) -> Response {
    respond(move || source.role_command(command)).await
}

fn bad_request(error: String, column: Option<usize>) -> Response {
    (StatusCode::BAD_REQUEST, Json(ApiError { error, column })).into_response()
}

async fn respond<T: Serialize + Send + 'static, E: Into<RequestError> + Send + 'static>(
    query: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Response {
    run_blocking(query)
        .await
        .map_or_else(|error_response| error_response, |value| Json(value).into_response())
}

/// Asks the source on a thread where it may wait. An error becomes a response.
async fn run_blocking<T: Send + 'static, E: Into<RequestError> + Send + 'static>(
    query: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Response> {
    let (status, error) = match tokio::task::spawn_blocking(query).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => match error.into() {
            RequestError::BadRequest(error) => (StatusCode::BAD_REQUEST, error),
            RequestError::Conflict(error) => (StatusCode::CONFLICT, error),
            RequestError::Unavailable(Unavailable(error)) => {
                (StatusCode::SERVICE_UNAVAILABLE, error)
            }
        },
        Err(_) => {
            let error = "the node failed to answer; its log says more".to_owned();
            (StatusCode::SERVICE_UNAVAILABLE, error)
        }
    };
    Err((status, Json(ApiError { error, column: None })).into_response())
}
