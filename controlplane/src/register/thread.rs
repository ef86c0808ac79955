//! The thread on which a voter or an etcd client runs. The member never uses it.

use std::io;
use std::thread::{self, JoinHandle};

use thiserror::Error;
use tokio::runtime::{self, Runtime};
use tokio::sync::{oneshot, watch};

use super::View;

#[derive(Debug, Error)]
pub enum ThreadError {
    #[error("cannot start the register's thread: {0}")]
    Start(io::Error),
    #[error("the register's thread failed; its last words are above; please report this")]
    Panicked,
}

/// A thread that publishes a status `S` and may fail with `E`. It ends when this is dropped.
#[derive(Debug)]
pub struct Handle<S, E> {
    status: watch::Receiver<S>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<Result<(), E>>,
}

impl<S, E: From<ThreadError> + Send + 'static> Handle<S, E> {
    /// Starts `run`, which must return when its channel closes.
    ///
    /// # Errors
    /// The system refuses a thread.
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
    /// It had already failed.
    pub fn end(self) -> Result<(), E> {
        drop(self.stop);
        self.thread.join().map_err(|_| ThreadError::Panicked)?
    }
}

/// # Errors
/// The system refuses the resources for a single-threaded runtime.
pub fn runtime() -> Result<Runtime, ThreadError> {
    runtime::Builder::new_current_thread().enable_all().build().map_err(ThreadError::Start)
}

/// Passes `decided` to the member, if it is newer than the last view.
pub fn publish(views: &watch::Sender<View>, decided: &View) {
    if decided.epoch > views.borrow().epoch {
        views.send_replace(decided.clone());
    }
}
