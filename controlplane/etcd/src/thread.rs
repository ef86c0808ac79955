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

use crate::client::{Access, Client, Login};
use crate::endpoint::Endpoint;
use crate::proposer::{Answer, Ask, Proposer};
use crate::tls::Tls;
use crate::watch::follow;

/// How often to read, so that nothing depends on the watch, and a loss of etcd is known before it
/// is needed.
const POLL: Duration = Duration::from_secs(1);
/// The same while a change waits for something to be put right.
const POLL_PENDING: Duration = Duration::from_millis(200);
/// A pause after every endpoint has failed.
const PAUSE: Duration = Duration::from_millis(200);
/// Stands for all connection errors, whose texts keep changing.
const SILENT: &str = "silent";
/// How long to try to make a new cluster's key.
const MAKING: Duration = Duration::from_secs(15);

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
    pub patience: Duration,
}

/// Why there is no register.
#[derive(Debug, Error)]
pub enum RegisterError {
    #[error(transparent)]
    Thread(#[from] ThreadError),
    #[error("{key} could not be made within {} s: {endpoint}: {why}", MAKING.as_secs())]
    NotMade { key: String, endpoint: String, why: String },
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
    pub answered: Option<Instant>,
    /// The watch works.
    pub watches: bool,
    /// The newest view known, as the key has or should have it.
    pub view: View,
    pub requests: u64,
    /// Of these, those that were not answered.
    pub failures: u64,
}

/// What an endpoint says of the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub endpoint: Endpoint,
    /// Whether the key is there, or why that is not known.
    pub is_there: Result<bool, String>,
}

pub type RegisterThread = Handle<Status, RegisterError>;

/// Makes the key of a new cluster. Blocks until it is made.
///
/// # Errors
/// It cannot be made, or is there already.
pub fn make(setup: &Setup) -> Result<(), RegisterError> {
    let runtime = runtime()?;
    let outcome = runtime.block_on(async {
        let mut client = Client::new(setup.access());
        let began = Instant::now();
        loop {
            let problem = match client.ask(&setup.key, &Ask::Create).await {
                Ok(Answer::Made) => return Ok(()),
                Ok(Answer::Holds(value)) if is_new(value.as_deref()) => return Ok(()),
                Ok(Answer::Holds(_)) => {
                    return Err(RegisterError::Exists { key: setup.key.clone() });
                }
                Err(problem) => problem,
            };
            if began.elapsed() > MAKING {
                let (key, endpoint) = (setup.key.clone(), client.endpoint().to_string());
                return Err(RegisterError::NotMade { key, endpoint, why: problem.to_string() });
            }
            sleep(PAUSE).await;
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
pub fn make_groups(setup: &Setup, groups: u8) -> Result<(), RegisterError> {
    for group in (0..groups).rev() {
        match make(&setup.of_group(group)) {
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
pub fn survey(setup: &Setup) -> Result<Vec<Found>, RegisterError> {
    let runtime = runtime()?;
    let answers = runtime.block_on(async {
        let mut client = Client::new(setup.access());
        let mut answers = Vec::new();
        for endpoint in &setup.endpoints {
            let answer = client.ask(&setup.key, &Ask::Read).await;
            if answer.is_ok() {
                client.next_endpoint();
            }
            let is_there = answer.map(|answer| matches!(answer, Answer::Holds(Some(_))));
            let is_there = is_there.map_err(|problem| problem.to_string());
            answers.push(Found { endpoint: endpoint.clone(), is_there });
        }
        answers
    });
    runtime.shutdown_background();
    Ok(answers)
}

/// The key as it is made, by this node or by one that is as new.
fn is_new(value: Option<&[u8]>) -> bool {
    value.is_some_and(|value| value == View::default().to_json().as_bytes())
}

impl Setup {
    /// The cluster's settings with the key of one group.
    #[must_use]
    pub fn of_group(&self, group: u8) -> Setup {
        match group {
            0 => self.clone(),
            _ => Setup { key: format!("{}.{group}", self.key), ..self.clone() },
        }
    }

    fn access(&self) -> Arc<Access> {
        Arc::new(Access {
            endpoints: self.endpoints.clone(),
            login: self.login.clone(),
            tls: self.tls.clone(),
            patience: self.patience,
        })
    }

    /// Starts the thread. `channels` lead to the node's member.
    ///
    /// # Errors
    /// The system refuses a thread.
    pub fn start(self, channels: QuorumChannels) -> Result<RegisterThread, RegisterError> {
        let work = Work::new(self, channels);
        let status = work.status.subscribe();
        let run = move |stopped| {
            match runtime() {
                Ok(runtime) => {
                    runtime.block_on(work.run(stopped));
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

struct Work {
    proposer: Proposer,
    client: Client,
    key: String,
    channels: QuorumChannels,
    status: watch::Sender<Status>,
    /// Failures since the last answer.
    failures_in_a_row: usize,
    endpoints: usize,
    /// The problem that was logged last, if it lasts.
    reported: Option<String>,
}

impl Work {
    fn new(setup: Setup, channels: QuorumChannels) -> Work {
        let client = Client::new(setup.access());
        let status = Status {
            key: setup.key.clone(),
            endpoint: client.endpoint().to_string(),
            problem: None,
            answered: None,
            watches: false,
            view: View::default(),
            requests: 0,
            failures: 0,
        };
        Work {
            proposer: Proposer::default(),
            client,
            key: setup.key.clone(),
            channels,
            status: watch::Sender::new(status),
            failures_in_a_row: 0,
            endpoints: setup.endpoints.len(),
            // So that the first answer is logged.
            reported: Some(SILENT.into()),
        }
    }

    /// Runs until the node's member is gone, or the node ends.
    async fn run(mut self, stopped: oneshot::Receiver<()>) {
        let (hints, works) = (Notify::new(), watch::Sender::new(false));
        let watching = follow(self.client.another(), self.key.clone(), &hints, &works);
        tokio::select! {
            biased;
            _ = stopped => {}
            () = watching => {}
            () = self.serve(&hints, works.subscribe()) => {}
        }
    }

    async fn serve(&mut self, hints: &Notify, watches: watch::Receiver<bool>) {
        loop {
            while let Ok(change) = self.channels.changes.try_recv() {
                self.proposer.want(change);
            }
            if let Some(ask) = self.proposer.next() {
                // Holding the borrow across an await would block the watch.
                let watched = *watches.borrow();
                self.ask(&ask, watched).await;
                continue;
            }
            let look = if self.proposer.is_pending() { POLL_PENDING } else { POLL };
            tokio::select! {
                change = self.channels.changes.recv() => match change {
                    Some(change) => self.proposer.want(change),
                    None => return,
                },
                () = hints.notified() => self.proposer.look(),
                () = sleep(look) => self.proposer.look(),
            }
        }
    }

    async fn ask(&mut self, ask: &Ask, watches: bool) {
        let endpoint = self.client.endpoint().to_string();
        let outcome = self.client.ask(&self.key, ask).await;
        let mut status = self.status.borrow().clone();
        (status.endpoint, status.watches) = (endpoint, watches);
        status.requests += 1;
        match outcome {
            Ok(answer) => {
                self.failures_in_a_row = 0;
                self.proposer.learn(ask, answer);
                publish(&self.channels.views, self.proposer.view());
                status.answered = Some(Instant::now());
                status.view.clone_from(self.proposer.view());
                status.problem = self.proposer.trouble().map(ToString::to_string);
            }
            Err(problem) => {
                self.failures_in_a_row += 1;
                status.failures += 1;
                if self.has_failed_everywhere() {
                    status.problem = Some(problem.to_string());
                }
            }
        }
        self.report(&status);
        self.status.send_replace(status);
        if self.has_failed_everywhere() {
            sleep(PAUSE).await;
        }
    }

    /// A connection may break once because an endpoint was started anew.
    fn has_failed_everywhere(&self) -> bool {
        self.failures_in_a_row > self.endpoints
    }

    /// Logs once that nothing can change, and why, and once that it can again.
    fn report(&mut self, status: &Status) {
        let silent = self.has_failed_everywhere();
        let problem = status.problem.as_deref().map(|why| if silent { SILENT } else { why });
        if problem == self.reported.as_deref() {
            return;
        }
        let Status { key, endpoint, .. } = status;
        match &status.problem {
            Some(why) if silent => warn!(
                event = "register_silent",
                "etcd does not answer, so no role can change: {endpoint}: {why}"
            ),
            Some(why) => warn!(event = "register_unfit", "no role can change: {key}: {why}"),
            None => info!(event = "register_answers", "etcd answers: {key} at {endpoint}"),
        }
        self.reported = problem.map(Into::into);
    }
}
