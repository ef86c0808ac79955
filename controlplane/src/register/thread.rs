//! The thread that runs a voter or an etcd client. The member does not use this module.

use std::io;
use std::thread::{self, JoinHandle};

use thiserror::Error;
use tokio::runtime::{self, Runtime};
use tokio::sync::{oneshot, watch};

use super::View;

#[derive(Debug, Error)]
pub enum ThreadError {
    #[error("cannot start the register thread: {0}")]
    Start(io::Error),
    #[error("the register thread panicked; see the panic message above and report this as a bug")]
    Panicked,
}

/// A handle to a thread that publishes a status `S` and may fail with `E`. Dropping the handle stops the thread.
#[derive(Debug)]
pub struct Handle<S, E> {
    status: watch::Receiver<S>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<Result<(), E>>,
}

impl<S, E: From<ThreadError> + Send + 'static> Handle<S, E> {
    /// Spawns a thread that calls `run`, which must return when its channel is closed.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    pub fn spawn(
        status: watch::Receiver<S>,
        run: impl FnOnce(oneshot::Receiver<()>) -> Result<(), E> + Send + 'static,
    ) -> Result<Self, E> {
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name("register".into()).spawn(|| run(stopped));
        Ok(Handle { status, stop, thread: thread.map_err(ThreadError::Start)? })
    }

    #[must_use]
    pub fn status(&self) -> watch::Receiver<S> {
        self.status.clone()
    }

    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Stops and joins the thread.
    ///
    /// # Errors
    /// Returns the thread's error if it had already failed.
    pub fn end(self) -> Result<(), E> {
        drop(self.stop);
        self.thread.join().map_err(|_| ThreadError::Panicked)?
    }
}

/// # Errors
/// Fails if the single-threaded runtime cannot be created.
pub fn runtime() -> Result<Runtime, ThreadError> {
    runtime::Builder::new_current_thread().enable_all().build().map_err(ThreadError::Start)
}

/// Publishes `decided` to the member if it is newer than the last published view.
pub fn publish(views: &watch::Sender<View>, decided: &View) {
    if decided.epoch > views.borrow().epoch {
        views.send_replace(decided.clone());
    }
}
