//! The admin API's thread, and where its answers come from.

mod capture;
mod event_log;
mod groups;
mod health;
pub(super) mod latency;
mod rows;
mod sources;

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use admin::{AdminSocket, serve};
use anyhow::Context;
use crossbeam::channel::Receiver;
use tokio::sync::oneshot;
use tracing::error;

use super::member::PeerCommand;
pub use event_log::EventLog;
pub use sources::Sources;

/// The running thread.
#[derive(Debug)]
pub struct AdminThread {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// Answers on `socket` from a thread of its own.
///
/// # Errors
/// The thread cannot be spawned.
pub fn start(socket: AdminSocket, sources: Arc<Sources>) -> anyhow::Result<AdminThread> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the admin API")?;
    let (stop, stopped) = oneshot::channel();
    let run = move || {
        let ended = async {
            // A sender that is gone means the same as one that has spoken.
            let _gone = stopped.await;
        };
        if let Err(error) = runtime.block_on(serve(socket, sources, ended)) {
            error!(%error, "the admin API ended; the node goes on without it");
        }
        // An answer may still be in the making, for a client that does not read it.
        runtime.shutdown_background();
    };
    let thread = thread::Builder::new()
        .name("admin".into())
        .spawn(run)
        .context("cannot start the admin thread")?;
    Ok(AdminThread { stop, thread })
}

/// Starts the thread for the commands of other nodes. It ends with the members.
///
/// # Errors
/// The thread cannot be spawned.
pub fn execute_peer_commands(
    sources: Arc<Sources>,
    commands: Receiver<PeerCommand>,
) -> anyhow::Result<()> {
    let execute = move || sources.execute_peer_commands(&commands);
    let thread = thread::Builder::new().name("commands".into()).spawn(execute);
    thread.map(drop).context("cannot start the thread for the commands of other nodes")
}

impl AdminThread {
    /// Answers what was asked, closes the socket and removes its file.
    pub fn stop(self) {
        let _ended = self.stop.send(());
        let _panicked = self.thread.join();
    }
}
