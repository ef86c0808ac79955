//! Runs a proposer on a dedicated thread, with its connections and clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use controlplane::View;
use controlplane::register::QuorumChannels;
use controlplane::register::thread::{Handle, ThreadError, publish, runtime};
use thiserror::Error;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::client::{Client, ClientError, ConnectionConfig, Login};
use crate::endpoint::Endpoint;
use crate::owner::Owner;
use crate::proposer::{KeyError, Operation, Proposer, Reply};
use crate::tls::Tls;
use crate::watch::watch_key;

/// Interval between reads. Polling avoids depending on the watch and detects an etcd outage before etcd is needed.
const POLL: Duration = Duration::from_secs(1);
/// Interval between tests of whether etcd accepts writes. Each goes through its log, but creates no revision.
const TEST_WRITES: Duration = Duration::from_secs(2);
/// Interval between reads while a pending change is blocked by a problem with the key.
const POLL_PENDING: Duration = Duration::from_millis(200);
/// Delay before retrying after every endpoint has failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A placeholder for all connection errors, whose messages vary, so that an outage is logged only once.
const UNREACHABLE: &str = "silent";
/// Timeout for creating the key of a new cluster.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone)]
pub struct Setup {
    /// The members of the etcd cluster. Must not be empty.
    pub endpoints: Vec<Endpoint>,
    /// The key that holds the view.
    pub key: String,
    pub owner: Owner,
    pub login: Option<Login>,
    /// TLS settings, required for `https` endpoints.
    pub tls: Option<Tls>,
    /// Timeout for each request.
    pub timeout: Duration,
}

#[derive(Debug, Error)]
pub enum RegisterError {
    #[error(transparent)]
    Thread(#[from] ThreadError),
    #[error("cannot create {key} within {} s: {endpoint}: {reason}", CREATE_TIMEOUT.as_secs())]
    CreateFailed { key: String, endpoint: String, reason: String },
    #[error(
        "{key} already exists, so the cluster is not new; start without --init. To reinitialize the cluster, stop all \
         its nodes and delete the key first, which loses all connections"
    )]
    Exists { key: String },
    #[error("cannot create {key}: {problem}")]
    Unusable { key: String, problem: KeyError },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub key: String,
    /// The endpoint used for the last request.
    pub endpoint: String,
    /// The reason why the register cannot be changed, if any.
    pub problem: Option<String>,
    /// Time of the last response from etcd.
    pub last_response: Option<Instant>,
    pub watching: bool,
    /// The latest known view, which the key holds or should hold.
    pub view: View,
    pub requests: u64,
    /// Requests that failed or timed out.
    pub failures: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResult {
    pub endpoint: Endpoint,
    /// Whether the key exists, or the error that the request failed with.
    pub exists: Result<bool, String>,
}

pub type RegisterThread = Handle<Status, RegisterError>;

/// Creates the key of a new cluster. Blocks until the key exists.
///
/// # Errors
/// Fails if the key cannot be created or is already in use.
pub fn create_key(setup: &Setup) -> Result<(), RegisterError> {
    let runtime = runtime()?;
    let outcome = runtime.block_on(async {
        let mut client = Client::new(setup.connection_config());
        let create = Operation::Create(setup.owner.value_of(&View::default()));
        let started = Instant::now();
        loop {
            let problem = match client.execute(&setup.key, &create).await {
                Ok(Reply::Written) => return Ok(()),
                Ok(Reply::Value(value)) => return check_new(setup, &value.unwrap_or_default()),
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

/// Creates the keys of a new cluster, or of newly added groups. Works from the last group to the first and stops at the
/// first key in use, because a missing key of an earlier group was lost and must not be recreated.
///
/// # Errors
/// Fails if a key cannot be created or if no group is new.
pub fn create_group_keys(setup: &Setup, groups: u8) -> Result<(), RegisterError> {
    for group in (0..groups).rev() {
        match create_key(&setup.for_group(group)) {
            Err(RegisterError::Exists { .. }) if group + 1 < groups => break,
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Checks once on each endpoint whether the key exists and could be written. Blocks until every request has completed or failed.
///
/// # Errors
/// Fails if the async runtime cannot be created.
pub fn probe(setup: &Setup) -> Result<Vec<ProbeResult>, RegisterError> {
    let runtime = runtime()?;
    let responses = runtime.block_on(async {
        let mut client = Client::new(setup.connection_config());
        let mut responses = Vec::new();
        for endpoint in &setup.endpoints {
            let response = client.execute(&setup.key, &Operation::TestWrite).await;
            if response.is_ok() {
                client.next_endpoint();
            }
            let exists = match response {
                Ok(Reply::Value(Some(value))) => match setup.owner.other_in(&value) {
                    Some(other) => Err(KeyError::OtherCluster(other).to_string()),
                    None => Ok(true),
                },
                Ok(_) => Ok(false),
                Err(problem) => Err(problem.to_string()),
            };
            responses.push(ProbeResult { endpoint: endpoint.clone(), exists });
        }
        responses
    });
    runtime.shutdown_background();
    Ok(responses)
}

/// Checks that an existing key still has its initial value, whichever of the cluster's nodes created it.
fn check_new(setup: &Setup, value: &[u8]) -> Result<(), RegisterError> {
    let key = setup.key.clone();
    if let Some(other) = setup.owner.other_in(value) {
        return Err(RegisterError::Unusable { key, problem: KeyError::OtherCluster(other) });
    }
    let is_new = View::from_json(value).is_ok_and(|view| view == View::default());
    if is_new { Ok(()) } else { Err(RegisterError::Exists { key }) }
}

impl Setup {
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

    /// Starts the thread. `channels` connects it to the node's member.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(self, channels: QuorumChannels) -> Result<RegisterThread, RegisterError> {
        let driver = Driver::new(self, channels);
        let status = driver.status.subscribe();
        let run = move |stopped| {
            match runtime() {
                Ok(runtime) => {
                    runtime.block_on(driver.run(stopped));
                    // A DNS lookup for an endpoint may still be running, so do not wait for it.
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
    consecutive_failures: usize,
    endpoints: usize,
    next_write_test: Instant,
    /// Why etcd has refused the last test of a write.
    write_refusal: Option<String>,
    /// The most recently logged problem, while it persists.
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
            proposer: Proposer::new(setup.owner.clone()),
            client,
            key: setup.key.clone(),
            channels,
            status: watch::Sender::new(status),
            consecutive_failures: 0,
            endpoints: setup.endpoints.len(),
            next_write_test: Instant::now(),
            write_refusal: None,
            // This ensures that the first response is logged.
            reported: Some(UNREACHABLE.into()),
        }
    }

    /// Runs until the node's member is dropped or the node shuts down.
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
                self.test_writes(operation).await;
                let error = self.proposer.error().map(ToString::to_string);
                status.problem = error.or_else(|| self.write_refusal.clone());
            }
            Err(problem) => {
                self.consecutive_failures += 1;
                status.failures += 1;
                if self.all_endpoints_failed() {
                    status.problem = Some(problem.to_string());
                }
            }
        }
        let is_reachable = status.problem.is_none() && status.last_response.is_some();
        self.channels.set_health(controlplane::register::Health::of_external(is_reachable));
        self.report(&status);
        self.status.send_replace(status);
        if self.all_endpoints_failed() {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Finds out whether etcd would accept a change. It still serves reads if it is full, or if the user may only read.
    async fn test_writes(&mut self, answered: &Operation) {
        if *answered != Operation::Read {
            self.write_refusal = None;
            return;
        }
        if self.proposer.is_pending() || Instant::now() < self.next_write_test {
            return;
        }

        self.next_write_test = Instant::now() + TEST_WRITES;
        match self.client.execute(&self.key, &Operation::TestWrite).await {
            Ok(_) => self.write_refusal = None,
            Err(refusal @ ClientError::Refused { .. }) => {
                self.write_refusal = Some(format!("etcd refuses writes: {refusal}"));
            }
            // The reads show whether etcd is reachable.
            Err(_) => {}
        }
    }

    /// Returns whether etcd is unreachable. Allows one extra failure, because an endpoint restart breaks its
    /// connection.
    fn all_endpoints_failed(&self) -> bool {
        self.consecutive_failures > self.endpoints
    }

    /// Logs once when changes become blocked, with the reason, and once on recovery.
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
                "etcd became unreachable, so roles cannot change: {endpoint}: {reason}"
            ),
            Some(reason) => warn!(
                event = "register_unfit",
                "etcd key became unusable, so roles cannot change: {key}: {reason}"
            ),
            None => info!(
                event = "register_answers",
                "etcd register became available: {key} at {endpoint}"
            ),
        }
        self.reported = problem.map(Into::into);
    }
}
