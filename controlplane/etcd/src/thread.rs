//! Runs a proposer: a thread with its connections and its clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use controlplane::View;
use controlplane::register::QuorumChannels;
use controlplane::register::thread::{Handle, ThreadError, publish, runtime};
use thiserror::Error;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::client::{Client, ConnectionConfig, Login};
use crate::endpoint::Endpoint;
use crate::proposer::{Operation, Proposer, Reply};
use crate::tls::Tls;
use crate::watch::watch_key;

/// How often to read, so that nothing depends on the watch, and a loss of etcd is known before it
/// is needed.
const POLL: Duration = Duration::from_secs(1);
/// The same while a change waits for something to be put right.
const POLL_PENDING: Duration = Duration::from_millis(200);
/// A pause after every endpoint has failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Stands for all connection errors, whose texts keep changing.
const UNREACHABLE: &str = "silent";
/// How long to try to make a new cluster's key.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings of the etcd client.
#[derive(Debug, Clone)]
pub struct Setup {
    /// Members of one etcd cluster; at least one.
    pub endpoints: Vec<Endpoint>,
    /// The key that holds the view; of this cluster alone.
    pub key: String,
    pub login: Option<Login>,
    /// Needed where endpoints are `https`.
    pub tls: Option<Tls>,
    /// How long one answer may take.
    pub timeout: Duration,
}

/// Why there is no register.
#[derive(Debug, Error)]
pub enum RegisterError {
    #[error(transparent)]
    Thread(#[from] ThreadError),
    #[error("{key} could not be made within {} s: {endpoint}: {reason}", CREATE_TIMEOUT.as_secs())]
    CreateFailed { key: String, endpoint: String, reason: String },
    #[error(
        "{key} is there already: the cluster is not new; start without --init. If it is to begin \
         anew, stop all its nodes and delete the key first: all connections are lost"
    )]
    Exists { key: String },
}

/// The register's status, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub key: String,
    /// The endpoint of the last request.
    pub endpoint: String,
    /// Why nothing can change, if so.
    pub problem: Option<String>,
    /// When etcd answered last.
    pub last_response: Option<Instant>,
    /// The watch works.
    pub watching: bool,
    /// The newest view known, as the key has or should have it.
    pub view: View,
    pub requests: u64,
    /// Of these, those that were not answered.
    pub failures: u64,
}

/// What an endpoint says of the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResult {
    pub endpoint: Endpoint,
    /// Whether the key is there, or why that is not known.
    pub exists: Result<bool, String>,
}

pub type RegisterThread = Handle<Status, RegisterError>;

/// Makes the key of a new cluster. Blocks until it is made.
///
/// # Errors
/// It cannot be made, or is there already.
pub fn create_key(setup: &Setup) -> Result<(), RegisterError> {
    let runtime = runtime()?;
    let outcome = runtime.block_on(async {
        let mut client = Client::new(setup.connection_config());
        let started = Instant::now();
        loop {
            let problem = match client.execute(&setup.key, &Operation::Create).await {
                Ok(Reply::Written) => return Ok(()),
                Ok(Reply::Value(value)) if is_new(value.as_deref()) => return Ok(()),
                Ok(Reply::Value(_)) => {
                    return Err(RegisterError::Exists { key: setup.key.clone() });
                }
                Err(problem) => problem,
            };
            if started.elapsed() > CREATE_TIMEOUT {
                let (key, endpoint) = (setup.key.clone(), client.endpoint().to_string());
                return Err(RegisterError::CreateFailed {
                    key,
                    endpoint,
                    reason: problem.to_string(),
                });
            }
            sleep(RETRY_DELAY).await;
        }
    });
    runtime.shutdown_background();
    outcome
}

/// Makes the keys of a new cluster, or of the groups that were added to one. It goes from the last group to the first,
/// and stops at a key that is in use: one that is missing before that was lost, and is not new.
///
/// # Errors
/// A key cannot be made, or no group is new.
pub fn create_group_keys(setup: &Setup, groups: u8) -> Result<(), RegisterError> {
    for group in (0..groups).rev() {
        match create_key(&setup.for_group(group)) {
            Err(RegisterError::Exists { .. }) if group + 1 < groups => break,
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Asks each endpoint once whether the key is there. Blocks until all have answered, or failed to.
///
/// # Errors
/// Nobody can be asked.
pub fn probe(setup: &Setup) -> Result<Vec<ProbeResult>, RegisterError> {
    let runtime = runtime()?;
    let responses = runtime.block_on(async {
        let mut client = Client::new(setup.connection_config());
        let mut responses = Vec::new();
        for endpoint in &setup.endpoints {
            let response = client.execute(&setup.key, &Operation::Read).await;
            if response.is_ok() {
                client.next_endpoint();
            }
            let exists = response.map(|response| matches!(response, Reply::Value(Some(_))));
            let exists = exists.map_err(|problem| problem.to_string());
            responses.push(ProbeResult { endpoint: endpoint.clone(), exists });
        }
        responses
    });
    runtime.shutdown_background();
    Ok(responses)
}

/// The key as it is made, by this node or by one that is as new.
fn is_new(value: Option<&[u8]>) -> bool {
    value.is_some_and(|value| value == View::default().to_json().as_bytes())
}

impl Setup {
    /// The cluster's settings with the key of one group.
    #[must_use]
    pub fn for_group(&self, group: u8) -> Setup {
        match group {
            0 => self.clone(),
            _ => Setup { key: format!("{}.{group}", self.key), ..self.clone() },
        }
    }

    fn connection_config(&self) -> Arc<ConnectionConfig> {
        Arc::new(ConnectionConfig {
            endpoints: self.endpoints.clone(),
            login: self.login.clone(),
            tls: self.tls.clone(),
            timeout: self.timeout,
        })
    }

    /// Starts the thread. `channels` lead to the node's member.
    ///
    /// # Errors
    /// The system refuses a thread.
    pub fn start(self, channels: QuorumChannels) -> Result<RegisterThread, RegisterError> {
        let driver = Driver::new(self, channels);
        let status = driver.status.subscribe();
        let run = move |stopped| {
            match runtime() {
                Ok(runtime) => {
                    runtime.block_on(driver.run(stopped));
                    // The name of an endpoint may be looked up still, for as long as that takes.
                    runtime.shutdown_background();
                }
                Err(problem) => warn!(event = "register_keeper_ended", "{problem}"),
            }
            Ok(())
        };
        Handle::spawn(status, run)
    }
}

struct Driver {
    proposer: Proposer,
    client: Client,
    key: String,
    channels: QuorumChannels,
    status: watch::Sender<Status>,
    /// Failures since the last answer.
    consecutive_failures: usize,
    endpoints: usize,
    /// The problem that was logged last, if it lasts.
    reported: Option<String>,
}

impl Driver {
    fn new(setup: Setup, channels: QuorumChannels) -> Driver {
        let client = Client::new(setup.connection_config());
        let status = Status {
            key: setup.key.clone(),
            endpoint: client.endpoint().to_string(),
            problem: None,
            last_response: None,
            watching: false,
            view: View::default(),
            requests: 0,
            failures: 0,
        };
        Driver {
            proposer: Proposer::default(),
            client,
            key: setup.key.clone(),
            channels,
            status: watch::Sender::new(status),
            consecutive_failures: 0,
            endpoints: setup.endpoints.len(),
            // So that the first answer is logged.
            reported: Some(UNREACHABLE.into()),
        }
    }

    /// Runs until the node's member is gone, or the node ends.
    async fn run(mut self, stopped: oneshot::Receiver<()>) {
        let (hints, active) = (Notify::new(), watch::Sender::new(false));
        let watch_task = watch_key(self.client.sibling(), self.key.clone(), &hints, &active);
        tokio::select! {
            biased;
            _ = stopped => {}
            () = watch_task => {}
            () = self.serve(&hints, active.subscribe()) => {}
        }
    }

    async fn serve(&mut self, hints: &Notify, watch_active: watch::Receiver<bool>) {
        loop {
            while let Ok(change) = self.channels.changes.try_recv() {
                self.proposer.propose(change);
            }
            if let Some(operation) = self.proposer.next() {
                // Holding the borrow across an await would block the watch.
                let watched = *watch_active.borrow();
                self.execute(&operation, watched).await;
                continue;
            }
            let interval = if self.proposer.is_pending() { POLL_PENDING } else { POLL };
            tokio::select! {
                change = self.channels.changes.recv() => match change {
                    Some(change) => self.proposer.propose(change),
                    None => return,
                },
                () = hints.notified() => self.proposer.schedule_read(),
                () = sleep(interval) => self.proposer.schedule_read(),
            }
        }
    }

    async fn execute(&mut self, operation: &Operation, watching: bool) {
        let endpoint = self.client.endpoint().to_string();
        let outcome = self.client.execute(&self.key, operation).await;
        let mut status = self.status.borrow().clone();
        (status.endpoint, status.watching) = (endpoint, watching);
        status.requests += 1;
        match outcome {
            Ok(response) => {
                self.consecutive_failures = 0;
                self.proposer.handle_reply(operation, response);
                publish(&self.channels.views, self.proposer.view());
                status.last_response = Some(Instant::now());
                status.view.clone_from(self.proposer.view());
                status.problem = self.proposer.error().map(ToString::to_string);
            }
            Err(problem) => {
                self.consecutive_failures += 1;
                status.failures += 1;
                if self.all_endpoints_failed() {
                    status.problem = Some(problem.to_string());
                }
            }
        }
        self.report(&status);
        self.status.send_replace(status);
        if self.all_endpoints_failed() {
            sleep(RETRY_DELAY).await;
        }
    }

    /// A connection may break once because an endpoint was started anew.
    fn all_endpoints_failed(&self) -> bool {
        self.consecutive_failures > self.endpoints
    }

    /// Logs once that nothing can change, and why, and once that it can again.
    fn report(&mut self, status: &Status) {
        let unreachable = self.all_endpoints_failed();
        let problem =
            status.problem.as_deref().map(|reason| if unreachable { UNREACHABLE } else { reason });
        if problem == self.reported.as_deref() {
            return;
        }
        let Status { key, endpoint, .. } = status;
        match &status.problem {
            Some(reason) if unreachable => warn!(
                event = "register_silent",
                "etcd does not answer, so no role can change: {endpoint}: {reason}"
            ),
            Some(reason) => warn!(event = "register_unfit", "no role can change: {key}: {reason}"),
            None => info!(event = "register_answers", "etcd answers: {key} at {endpoint}"),
        }
        self.reported = problem.map(Into::into);
    }
}
