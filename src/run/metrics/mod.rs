//! Monitoring over HTTP: Prometheus' text, and a page for people. It only answers, and
//! nothing can be ordered here.

#[cfg(test)]
mod monitoring;
mod prometheus;
mod served;

use std::{
    io::ErrorKind,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use admin::{AdminSource, LatencyReport, Status, Unavailable};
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

use crate::history::History;
use served::ServedTotals;

/// Stands alone: no script or style comes from elsewhere.
const PAGE: &str = include_str!("page.html");
/// Time between two samples of the history, which has ten minutes of them.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two tries to have the address.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Events on the page.
const EVENTS: usize = 1000;

/// The thread that answers.
pub struct Metrics {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// What answers are made of.
struct Node<S> {
    source: Arc<S>,
    history: History,
    served: Mutex<ServedTotals>,
}

/// Answers on `listen`, if there is such an address, as soon as it can be had. That is no reason not to serve
/// clients meanwhile.
///
/// # Errors
/// The thread cannot be spawned.
pub fn start<S: AdminSource>(
    listen: Option<SocketAddr>,
    source: Arc<S>,
) -> anyhow::Result<Option<Metrics>> {
    let Some(listen) = listen else { return Ok(None) };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the metrics")?;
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

/// Tries until it works: the address may come after the node, by DHCP or with a late VLAN.
async fn bind(listen: SocketAddr, retry_interval: Duration) -> TcpListener {
    let mut last_error = None;
    loop {
        let error = match TcpListener::bind(listen).await {
            Ok(listener) => {
                info!(event = "metrics", %listen, "metrics and a status page are at http://{listen}/");
                return listener;
            }
            Err(error) => error,
        };
        if last_error.replace(error.kind()) != Some(error.kind()) {
            let hint = match error.kind() {
                ErrorKind::AddrInUse => "another program has this port: end it, or choose another",
                ErrorKind::AddrNotAvailable => "no interface of this machine has this address yet",
                _ => "choose another address or port",
            };
            error!(
                event = "metrics_failed",
                %listen,
                "no metrics at metrics.listen, {listen}: {error}; {hint}. The node serves clients without \
                 them, and tries again every {} s",
                retry_interval.as_secs()
            );
        }
        sleep(retry_interval).await;
    }
}

impl Metrics {
    /// Ends the thread, even if clients still read.
    pub fn stop(self) {
        drop(self.stop);
        let _panicked = self.thread.join();
    }
}

impl<S: AdminSource> Node<S> {
    /// Looks at the node, and counts what happened while it served.
    fn poll(&self) -> Result<(Status, LatencyReport), Unavailable> {
        let (mut status, latency) = (self.source.status()?, self.source.latency(false)?);
        self.served.lock().unwrap_or_else(PoisonError::into_inner).count(&mut status);
        Ok((status, latency))
    }
}

/// Has the history and the totals go on for as long as the thread runs, whether or not anybody asks.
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
    run_query(query)
        .await
        .map_or_else(|unavailable| unavailable, |found| Json(found).into_response())
}

/// Asks the node, which may take a moment, and leaves the thread free meanwhile.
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
    use std::{io, net::TcpListener as Port, sync::mpsc};

    use tracing_subscriber::fmt::MakeWriter;

    use super::*;

    /// Takes log lines, one with each write.
    #[derive(Clone)]
    struct Log(mpsc::Sender<String>);

    impl io::Write for Log {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            let _reader_has_ended = self.0.send(String::from_utf8_lossy(line).into_owned());
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl MakeWriter<'_> for Log {
        type Writer = Log;

        fn make_writer(&self) -> Log {
            self.clone()
        }
    }

    #[test]
    fn bind_is_retried_and_each_change_is_logged_once() {
        const RETRY_INTERVAL: Duration = Duration::from_millis(1);
        let taken = Port::bind("127.0.0.1:0").unwrap();
        let listen = taken.local_addr().unwrap();
        let (log, lines) = mpsc::channel();
        let subscriber = tracing_subscriber::fmt().with_writer(Log(log)).finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let bound = runtime.block_on(async {
            let bound = tokio::spawn(bind(listen, RETRY_INTERVAL));
            // Some tries fail.
            sleep(20 * RETRY_INTERVAL).await;
            assert!(!bound.is_finished());
            drop(taken);
            tokio::time::timeout(Duration::from_secs(10), bound).await.expect("it is tried again")
        });
        assert_eq!(bound.unwrap().local_addr().unwrap(), listen);
        let lines: Vec<String> = lines.try_iter().collect();
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines[0].contains("metrics_failed") && lines[0].contains("another program"));
        assert!(lines[1].contains("http://127.0.0.1"), "{lines:?}");
    }
}
