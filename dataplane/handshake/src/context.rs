//! The state of the running step. It is thread-local, because rustls passes no argument to its callbacks that would
//! identify the connection, and a configuration for each step would be too slow.

use std::cell::RefCell;
use std::sync::Arc;

use engine::tls::Secret;
use rustls::Error;

use crate::provider::EphemeralKeys;
use crate::recording::{Kind, Recording};
use crate::{Acceptor, RefusedCertificate};

thread_local! {
    static CURRENT: RefCell<Option<Context>> = const { RefCell::new(None) };
}

pub(crate) struct Context {
    pub acceptor: Arc<Acceptor>,
    /// The name of the service.
    pub service: String,
    pub ephemeral_keys: EphemeralKeys,
    pub recording: Recording,
    /// Whether rustls is processing the records of earlier steps.
    pub is_repeating: bool,
    /// Whether an input of an earlier step is unavailable on this worker.
    pub is_interrupted: bool,
    /// Whether no certificate has a key type that the client supports.
    pub lacks_certificate: bool,
    pub refused: Option<RefusedCertificate>,
    /// The latest expiry of a new ticket, in Unix seconds.
    pub ticket_deadline: u64,
    /// The first application traffic secrets of TLS 1.3.
    pub client_secret: Secret,
    pub server_secret: Secret,
}

impl Context {
    pub fn new(acceptor: Arc<Acceptor>, service: &str, recorded: &[u8]) -> Context {
        Context {
            acceptor,
            service: service.to_owned(),
            ephemeral_keys: EphemeralKeys::default(),
            recording: Recording::new(recorded),
            is_repeating: true,
            is_interrupted: false,
            lacks_certificate: false,
            refused: None,
            ticket_deadline: u64::MAX,
            client_secret: Secret::default(),
            server_secret: Secret::default(),
        }
    }

    /// Makes this the thread's context while `work` runs.
    pub fn enter<R>(self, work: impl FnOnce() -> R) -> (Context, R) {
        CURRENT.set(Some(self));
        let result = work();
        (CURRENT.take().expect("steps are not nested"), result)
    }

    /// Marks the handshake as interrupted, and returns an error that stops rustls.
    pub fn interrupt(&mut self) -> Error {
        self.is_interrupted = true;
        invalid_input()
    }
}

/// Calls `access` with the context of the running step.
pub(crate) fn with<R>(access: impl FnOnce(&mut Context) -> R) -> Option<R> {
    CURRENT.with_borrow_mut(|context| context.as_mut().map(access))
}

/// Returns the next recorded input during a repetition. Otherwise calls `produce` and records its result.
///
/// Errors are not recorded, so the caller must let them end the handshake.
pub(crate) fn input(
    kind: Kind,
    produce: impl FnOnce(&mut Context) -> Result<Vec<u8>, Error>,
) -> Result<Secret, Error> {
    let value = with(|context| {
        if context.is_repeating {
            return context.recording.read(kind).ok_or_else(|| context.interrupt());
        }
        let value = Secret::new(produce(context)?);
        context.recording.append(kind, &value).ok_or_else(|| context.interrupt())?;
        Ok(value)
    });
    value.unwrap_or_else(|| Err(invalid_input()))
}

pub(crate) fn invalid_input() -> Error {
    Error::General("invalid recorded input".to_owned())
}
