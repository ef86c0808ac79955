//! Read-only monitoring over HTTP: Prometheus metrics and a status page. No commands are accepted here.

mod help;
#[cfg(test)]
mod monitoring;
mod prometheus;
#[cfg(test)]
mod reference;
mod served;

use std::{
    io::ErrorKind,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use admin::{AdminSource, LatencyPeriod, LatencyReport, Status, Unavailable};
use anyhow::Context;
use axum::{
    Json, Router,
    extract::State,
    http::{StatusCode, header},
    response::{Html, IntoResponse, Response},
    routing::get,
};
use serde::Serialize;
use tokio::{net::TcpListener, sync::oneshot, task::spawn_blocking, time::sleep};
use tracing::{error, info};

use crate::output::history::History;
use served::ServedTotals;

/// The self-contained status page, which loads no external scripts or styles.
const PAGE: &str = include_str!("page.html");
/// Interval between history samples. The history covers ten minutes.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between attempts to bind the listen address.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of events shown on the status page.
const EVENTS: usize = 1000;

/// A handle to the HTTP server thread.
pub struct Metrics {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

struct Node<S> {
    source: Arc<S>,
    history: History,
    served: Mutex<ServedTotals>,
}

/// Starts serving on `listen`, if it is set, as soon as the address can be bound. A failure to bind does not prevent
/// the node from serving clients.
pub fn start<S: AdminSource>(
    listen: Option<SocketAddr>,
    source: Arc<S>,
) -> anyhow::Result<Option<Metrics>> {
    let Some(listen) = listen else { return Ok(None) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot start the metrics server")?;
    let (stop, stopped) = oneshot::channel::<()>();
    let run = move || {
        let serving = async {
            let node = Node { source, history: History::default(), served: Mutex::default() };
            let node = Arc::new(node);
            tokio::spawn(watch(Arc::clone(&node)));
            axum::serve(bind(listen, RETRY_INTERVAL).await, router(node)).await
        };
        runtime.block_on(async {
            tokio::select! {
                _never = serving => {}
                _ = stopped => {}
            }
        });
        runtime.shutdown_background();
    };
    let thread = thread::Builder::new().name("metrics".into()).spawn(run);
    let thread = thread.context("cannot start the metrics thread")?;
    Ok(Some(Metrics { stop, thread }))
}

/// Retries until binding succeeds, because DHCP or a late VLAN may add the address after the node starts.
async fn bind(listen: SocketAddr, retry_interval: Duration) -> TcpListener {
    let mut last_error = None;
    loop {
        let error = match TcpListener::bind(listen).await {
            Ok(listener) => {
                info!(event = "metrics", %listen, "serving metrics and the status page at http://{listen}/");
                return listener;
            }
            Err(error) => error,
        };
        if last_error.replace(error.kind()) != Some(error.kind()) {
            let hint = match error.kind() {
                ErrorKind::AddrInUse => {
                    "another program is using this port: stop it or choose another port"
                }
                ErrorKind::AddrNotAvailable => "the address is not assigned to any interface yet",
                _ => "choose another address or port",
            };
            error!(
                event = "metrics_failed",
                %listen,
                "cannot bind metrics.listen address {listen}: {error}; {hint}. The node serves clients without \
                 metrics and retries every {} s",
                retry_interval.as_secs()
            );
        }
        sleep(retry_interval).await;
    }
}

impl Metrics {
    /// Stops the thread, even if clients are still reading.
    pub fn stop(self) {
        drop(self.stop);
        let _panicked = self.thread.join();
    }
}

impl<S: AdminSource> Node<S> {
    /// Queries the node and updates the totals for the time in which it was primary.
    fn poll(&self) -> Result<(Status, LatencyReport), Unavailable> {
        let mut status = self.source.status()?;
        let latency = self.source.latency(LatencyPeriod::SinceStart)?;
        self.served.lock().unwrap_or_else(PoisonError::into_inner).count(&mut status);
        Ok((status, latency))
    }
}

/// Samples the node periodically, so that the history and totals advance even when there are no requests.
async fn watch<S: AdminSource>(node: Arc<Node<S>>) {
    loop {
        let polled = Arc::clone(&node);
        if let Ok((status, latency)) = run_query(move || polled.poll()).await {
            node.history.add(&status, &latency);
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

fn router<S: AdminSource>(node: Arc<Node<S>>) -> Router {
    Router::new()
        .route("/", get(|| async { Html(PAGE) }))
        .route("/metrics", get(metrics::<S>))
        .route("/status.json", get(status::<S>))
        .route("/events.json", get(events::<S>))
        .route("/history.json", get(history::<S>))
        .with_state(node)
}

async fn metrics<S: AdminSource>(State(node): State<Arc<Node<S>>>) -> Response {
    let text = move || node.poll().map(|(status, latency)| prometheus::text(&status, &latency));
    match run_query(text).await {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::CONTENT_TYPE)], text).into_response(),
        Err(unavailable) => unavailable,
    }
}

async fn status<S: AdminSource>(State(node): State<Arc<Node<S>>>) -> Response {
    json(move || node.source.status()).await
}

async fn events<S: AdminSource>(State(node): State<Arc<Node<S>>>) -> Response {
    json(move || Ok(node.source.events(0, EVENTS))).await
}

async fn history<S: AdminSource>(State(node): State<Arc<Node<S>>>) -> Response {
    Json(node.history.samples()).into_response()
}

async fn json<T: Serialize + Send + 'static>(
    query: impl FnOnce() -> Result<T, Unavailable> + Send + 'static,
) -> Response {
    run_query(query).await.map(Json).into_response()
}

/// Runs a blocking query on a helper thread, so that the server stays responsive.
async fn run_query<T: Send + 'static>(
    query: impl FnOnce() -> Result<T, Unavailable> + Send + 'static,
) -> Result<T, Response> {
    let failed = |text: String| (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    match spawn_blocking(query).await {
        Ok(found) => found.map_err(|error| failed(error.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, net::TcpListener as Port};

    use super::*;

    #[test]
    fn bind_is_retried_and_each_change_is_logged_once() {
        const RETRY_INTERVAL: Duration = Duration::from_millis(1);
        let taken = Port::bind("127.0.0.1:0").unwrap();
        let listen = taken.local_addr().unwrap();
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let bound = runtime.block_on(async {
            let bound = tokio::spawn(bind(listen, RETRY_INTERVAL));
            // Let several attempts fail.
            sleep(20 * RETRY_INTERVAL).await;
            assert!(!bound.is_finished());
            drop(taken);
            tokio::time::timeout(Duration::from_secs(10), bound)
                .await
                .expect("binding should be retried")
        });
        assert_eq!(bound.unwrap().local_addr().unwrap(), listen);
        let log = fs::read_to_string(log).unwrap();
        let lines: Vec<_> = log.lines().collect();
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines[0].contains("metrics_failed") && lines[0].contains("another program"));
        assert!(lines[1].contains("http://127.0.0.1"), "{lines:?}");
    }
}
