//! The admin API thread and its data sources.

mod capture;
mod event_log;
mod filters;
mod groups;
mod health;
pub(super) mod latency;
mod rows;
mod sources;
mod tls;

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use admin::{AdminSocket, serve};
use anyhow::Context;
use crossbeam::channel::Receiver;
use runner::PeerCommand;
use tokio::sync::oneshot;
use tracing::error;

pub use event_log::EventLog;
pub use sources::traffic::ClientCursor;
pub use sources::{Sources, format_endpoint};

#[derive(Debug)]
pub struct AdminThread {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// Serves the admin API on `socket` from a dedicated thread.
pub fn start(socket: AdminSocket, sources: Arc<Sources>) -> anyhow::Result<AdminThread> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot start the admin API")?;
    let (stop, stopped) = oneshot::channel();
    let run = move || {
        let ended = async {
            // A dropped sender also counts as a stop request.
            let _gone = stopped.await;
        };
        if let Err(error) = runtime.block_on(serve(socket, sources, ended)) {
            error!(%error, "the admin API failed; the node continues without it");
        }
        // Do not wait for responses that are still pending, since their clients may have stopped reading.
        runtime.shutdown_background();
    };
    let thread = thread::Builder::new().name("admin".into()).spawn(run);
    let thread = thread.context("cannot start the admin thread")?;
    Ok(AdminThread { stop, thread })
}

/// Starts the thread that executes commands from other nodes. It exits when the members are dropped.
pub fn execute_peer_commands(
    sources: Arc<Sources>,
    commands: Receiver<PeerCommand>,
) -> anyhow::Result<()> {
    let execute = move || sources.execute_peer_commands(&commands);
    let thread = thread::Builder::new().name("commands".into()).spawn(execute);
    thread.map(drop).context("cannot start the peer command thread")
}

impl AdminThread {
    /// Completes pending requests, then closes the socket and removes its file.
    pub fn stop(self) {
        let _ended = self.stop.send(());
        let _panicked = self.thread.join();
    }
}
