//! `holdfast run`: assembles and runs a node.
//!
//! A node runs one worker thread on each core in `node.cores`; the first also runs the control plane. Other
//! threads handle TLS handshakes, NIC monitoring, logging, the admin API and, if it is shared with other voters or
//! stored in etcd, the register. The main thread waits for signals.

mod api;
pub mod check_commands;
mod claim;
mod command;
mod connection_log;
mod events;
mod fence;
mod handshakes;
mod history;
pub mod host_mode;
mod lines;
mod logging;
mod marks;
mod metrics;
mod names;
mod nics;
pub mod ports;
mod probes;
mod process;
pub mod register;
mod reload;
mod restart;
mod rollout;
mod state_directory;
pub mod supervisor;

use std::{
    fs::File,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use admin::{AdminClient, AdminSocket};
use anyhow::Context;
use config::NodeConfig;
use config::content_loader;
use controlplane::{AnyRegister, History};
use dpdk::Eal;
use engine::{content::Content, wire::ethernet::Mac};
use replication::Incarnation;
use runner::Control;
use tracing::{info, warn};
use worker::{Clock, DpdkNic, MonotonicClock, Shares};

use crate::{
    certificates::TlsServices, cli::RunArgs, commands::reload::describe, machine, output::warnings,
};
pub use logging::install as install_log;
use marks::{MarkStore, MarkThreads};
use names::ResolverThread;
use ports::{OpenPort, Ports};
pub use process::{Signals, incarnation, random_bytes};
use register::RegisterThread;
use reload::ConfigStore;
pub use reload::ReloadParts;
use restart::{Choice, Start};

/// How long the last node of a cluster tries to record its stop in the register.
const RECORD_STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a node until SIGTERM or SIGINT.
///
/// # Errors
/// Fails if the configuration is invalid, the content or certificates cannot be loaded, or a device cannot be opened.
pub fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    // Install the handlers before spawning any thread, so that only the main thread handles these signals.
    let mut signals = Signals::catch()?;
    let affinity = rustix::thread::sched_getaffinity(None)?;
    let resumed = args.resume.then(Start::receive).transpose()?;
    let (start, lock) = match serve(args, resumed.as_ref(), &mut signals) {
        Ok(End::Terminated) => return Ok(ExitCode::SUCCESS),
        Ok(End::CannotJoin(reason)) => anyhow::bail!("cannot join the cluster: {reason}"),
        Ok(End::Restart(start, lock)) => (*start, lock),
        Err(error) => {
            let path =
                |start: &Start| Some(start.parse(&args.config, &mut Vec::new()).ok()?.admin_socket);
            let start = resumed.and_then(|start| start.after_failure(&error)).ok_or(error)?;
            let lock = path(&start).and_then(|socket| admin::restart::begin(&socket).ok());
            (start, lock)
        }
    };
    // A termination signal may have arrived while the node was stopping.
    if !signals.poll_exit(Duration::ZERO, || {}) {
        supervisor::expect_restart();
        start.execute(&affinity, lock.as_ref()).context("cannot restart the node")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Why an incarnation has ended.
enum End {
    Terminated,
    /// The supervisor must see the start fail. It then starts the node again.
    CannotJoin(String),
    /// The file is the lock that makes commands wait.
    Restart(Box<Start>, Option<File>),
}

/// Runs one incarnation of the node.
fn serve(args: &RunArgs, resumed: Option<&Start>, signals: &mut Signals) -> anyhow::Result<End> {
    let mut ignored = Vec::new();
    let loaded = match resumed {
        Some(start) => {
            start.parse(&args.config, &mut ignored).map(|config| (start.clone(), config))
        }
        None => Start::from_file(&args.config, &mut ignored),
    };
    let (began, config) =
        loaded.inspect_err(|_| warnings::print(&ignored)).context("invalid configuration")?;
    let log = Arc::new(logging::install(&config.log, args.log_level.as_deref())?);
    process::abort_on_panic();
    warnings::log(&ignored);
    // Bind the socket first, so that a second instance of this node exits before it touches a device. Requests queue up
    // until the node is ready to respond.
    let socket = AdminSocket::bind(&config.admin_socket)?;
    if supervisor::is_present() {
        crate::commands::node_socket::remember(&args.config, &config.admin_socket)
.unwrap_or_else(|error| warn!(%error, "cannot record the admin socket; drain this node before you change admin.socket"));
    }
    let content =
        Arc::new(content_loader::load(&config.content_roots, |skipped| warn!("{skipped}"))?);
    info!(files = content.len(), bytes = content.size(), "content loaded");
    config.nonfatal.iter().for_each(|issue| warn!("{}:{issue}", args.config.display()));
    let tls = load_tls(&config, &began.config.retired)?;
    let marks = MarkStore::open(&config)?;

    let incarnation = incarnation()?;
    // Do this before EAL starts, because EAL pins this thread, and any thread spawned from it later, to one core.
    let init = args.init && resumed.is_none();
    let (registers, register_task) = register::open(&config, incarnation.0, init)?;

    // A missing program must not keep the node from protecting the connections. Its checks fail until it is installed.
    check_commands::verify(&config).unwrap_or_else(|error| warn!("{error:#}"));
    let (_check_thread, check_queue) = check_commands::start(&config.node)?;

    let _rules = machine::prepare(&config, &args.config)?;
    let attached = config.node.host.as_ref().map(|host| host_mode::attach(&config, host));
    let (attachment, host) = attached.transpose()?.unzip();
    let eal = Arc::new(ports::start_eal(&config)?);
    let open = || ports::open(&eal, &config);
    let ports = attachment.as_ref().map_or_else(open, |attachment| attachment.enter(open)?)?;
    let assumed_ended = args.assume_ended.clone();
    let configs = ConfigStore::new(
        args.config.clone(),
        config.clone(),
        Arc::clone(&content),
        tls,
        marks,
        check_queue,
        &log,
    );
    configs.lock().failure = began.failure.clone();
    let core = Core {
        began: began.clone(),
        incarnation,
        registers,
        register_task,
        assumed_ended,
        content,
        configs: Arc::clone(&configs),
        socket,
        attachment,
        host,
    };
    let node = start(&config, core, &eal, ports, signals)?;
    info!(
        node = config.node.name,
        cluster = config.cluster.name,
        socket = %config.admin_socket.display(),
        "node started"
    );
    let is_terminated = signals.wait(|| reload(&config));
    let obstacle = node.supervisor.as_ref().and_then(supervisor::Notifier::failure);
    if is_terminated || obstacle.is_some() {
        node.stop();
        return Ok(obstacle.filter(|_| !is_terminated).map_or(End::Terminated, End::CannotJoin));
    }
    // Commands merely fail during the restart if the lock cannot be created.
    let lock = admin::restart::begin(&config.admin_socket).ok();
    let (history, rollout) = node.stop();
    let Some((next, next_history)) = rollout.join().ok().flatten() else {
        return Ok(End::Terminated);
    };
    let running = &configs.current().config;
    rollout::log_restart(running, &next.config);
    let start =
        began.next(Choice::new(next, next_history), (running, history), &configs.lock().file);
    Ok(End::Restart(Box::new(start), lock))
}

/// Protects the process's memory if it may ever hold TLS keys, and then loads the certificates.
fn load_tls(config: &NodeConfig, retired: &[String]) -> anyhow::Result<TlsServices> {
    if config.has_forward_secrecy() {
        process::protect_memory()?;
    }
    let mut problems = Vec::new();
    let services = TlsServices::load_except(config, retired, &mut problems);
    warnings::log(&problems);
    services.map_err(anyhow::Error::msg)
}

/// Performs the equivalent of `holdfast reload` and logs the result.
fn reload(running: &NodeConfig) {
    match AdminClient::new(&running.admin_socket).reload(false) {
        Ok(report) if report.differs.is_empty() => info!("{}", describe(&report).trim_end()),
        Ok(report) => warn!("{}", describe(&report).trim_end()),
        // The node has logged the cause.
        Err(admin::AdminError::Refused { status: 409, .. }) => {}
        Err(error) => warn!("reload did not complete: {error}"),
    }
}

/// The components of a node other than its devices.
struct Core {
    began: Start,
    incarnation: Incarnation,
    /// One register per group.
    registers: Vec<AnyRegister>,
    register_task: Option<RegisterThread>,
    /// Incarnations that an operator has declared to be terminated.
    assumed_ended: Vec<Incarnation>,
    content: Arc<Content>,
    configs: Arc<ConfigStore>,
    socket: AdminSocket,
    attachment: Option<host::Attachment>,
    host: Option<host_mode::Sockets>,
}

type RolloutThread = JoinHandle<Option<(rollout::Next, History)>>;

struct Node {
    stop: Arc<AtomicBool>,
    workers: Vec<JoinHandle<runner::Worker>>,
    nics: nics::NicMonitor,
    admin: api::AdminThread,
    logs: [JoinHandle<()>; 2],
    names: ResolverThread,
    rollout: RolloutThread,
    marks: MarkThreads,
    probes: probes::Probes,
    metrics: Option<metrics::Metrics>,
    claims: Option<claim::Claims>,
    supervisor: Option<supervisor::Notifier>,
    register: Option<RegisterThread>,
    fast_path: Option<fastpath::FastPath>,
    attachment: Option<host::Attachment>,
}

fn start(
    config: &NodeConfig,
    core: Core,
    eal: &Arc<Eal>,
    mut ports: Ports,
    signals: &Signals,
) -> anyhow::Result<Node> {
    let Core {
        began,
        incarnation,
        registers,
        register_task,
        assumed_ended,
        content,
        configs,
        socket,
        attachment,
        host,
    } = core;
    let mut clock = MonotonicClock::since(Instant::now());
    let mut worker_config =
        config.worker(incarnation, Arc::clone(&content), configs.findings(config));
    worker_config.vmac = Mac(ports.service_mac);
    worker_config.acceptor = Arc::clone(&configs.certificates.acceptor);
    // This precedes the members, which would take the time for loading the program for a stall.
    let in_host_mode = config.node.host.as_ref().zip(attachment.as_ref());
    let (fast_path, fast_path_state) = in_host_mode
        .map(|(host, attachment)| {
            host_mode::start_fast_path(host, attachment, clock, &mut worker_config)
        })
        .unzip();
    let (identity, history) = (config.identity(incarnation, &content)?, began.config.history);
    let is_first_start = history.is_empty();
    let mut node =
        controlplane::Node::new(config.member(), identity, registers, history, clock.now_us())?;
    for group in 0..node.groups() {
        node.seed_key_exchange(group, &*process::random_bytes()?);
    }
    assumed_ended.iter().for_each(|ended| node.assume_ended(*ended));
    let (plane, tunnels) =
        host.map(|host_mode::Sockets { plane, tunnels }| (plane, tunnels)).unzip();
    let (control, channels) = Control::new(node, plane, configs.certificates.trust.clone());
    let workers = config.node.cores.len();
    let lan = shares(&mut ports.lan, workers)?;
    let links = ports.links.iter_mut().map(|link| shares(link, workers));
    let mut links: Vec<_> =
        links.map(|link| Ok(link?.into_iter())).collect::<anyhow::Result<_>>()?;
    if let Some(tunnels) = tunnels {
        links.push(ports::tunnel_shares(eal, config, tunnels)?.into_iter());
    }
    let with_links =
        |lan| Shares { lan, links: links.iter_mut().filter_map(Iterator::next).collect() };
    let shares = lan.into_iter().map(with_links).collect();
    let built = runner::build(&config.node.cores, worker_config, shares, control)?;
    let control = worker::WakingSender::new(channels.requests, built.workers[0].waker());
    attachment.iter().try_for_each(|attachment| host_mode::watch(attachment, control.clone()))?;
    let wakers = built.workers.iter().map(|worker| worker.waker().clone());
    handshakes::start(built.handshakes.into_iter().zip(wakers), &config.node.cores)
        .context("cannot start the TLS handshake threads")?;

    let history = Arc::new(api::EventLog::default());
    let claims = claim::start(config).context("cannot start the node.claim thread")?;
    let named = Arc::clone(&configs);
    let pools = move |number| named.activate(number);
    let serves = claims.as_ref().map(claim::Claims::sender);
    let groups = config.cluster.groups;
    let log =
        events::start(groups, channels.events, built.events, Arc::clone(&history), serves, pools)
            .context("cannot start the logging thread")?;
    let connections = connection_log::start(built.ends, Arc::clone(&configs))
        .context("cannot start the connection logging thread")?;
    let names = ResolverThread::start(&configs, &built.queries)
        .context("cannot start the DNS resolver thread")?;
    let register = register_task.as_ref().map(RegisterThread::handle);
    let nic_status = nics::NicStatus::default();
    let nics = nics::start(config, ports, control.clone(), nic_status.clone())
        .context("cannot start the NIC monitoring thread")?;
    let queries = (control, built.queries);
    let mut sources = api::Sources::new(
        config,
        Arc::clone(&configs),
        clock,
        queries,
        history,
        register,
        nic_status,
    );
    sources.fast_path = fast_path_state;
    let sources = Arc::new(sources);
    let marks = MarkThreads::start(&configs, Arc::clone(&sources))
        .context("cannot start the threads that store stale marks")?;
    let metrics = metrics::start(config.metrics, Arc::clone(&sources))?;
    let lone_start =
        Duration::from_micros(config.member().lone_start_us) + config.register.fencing_time();
    let startup =
        supervisor::Startup::new(Instant::now(), lone_start, began.was_ready, is_first_start);
    let supervisor = supervisor::watch(&sources, startup, signals.interrupter())?;
    api::execute_peer_commands(Arc::clone(&sources), channels.commands)?;
    // A node that was terminated during startup must not run at all, because a peer may be waiting to switch over to it.
    let is_terminated = signals.is_terminated();
    let stop = Arc::new(AtomicBool::new(is_terminated));
    let mut threads = Vec::with_capacity(workers);
    for (worker, core) in built.workers.into_iter().zip(&config.node.cores) {
        let thread = runner::spawn(worker, *core, clock, Arc::clone(&stop), Arc::clone(eal));
        threads.push(thread.context("cannot start a worker thread")?);
    }
    // Requests wait for this offer, because a status without it would imply that the node's file is in effect.
    if let Some(text) = began.file.filter(|_| !is_terminated) {
        configs.offer_own_file(&sources, &text);
    }
    let probes = probes::Probes::start(config, attachment.as_ref(), &sources, &configs)
        .context("cannot start a probe thread")?;
    let rollout =
        rollout::start(Arc::clone(&sources), configs, channels.actions, signals.interrupter())
            .context("cannot start the rollout thread")?;
    let admin = api::start(socket, sources)?;
    admin::restart::finish(&config.admin_socket);
    let logs = [log, connections];
    let (workers, register) = (threads, register_task);
    Ok(Node {
        stop,
        workers,
        nics,
        admin,
        logs,
        names,
        rollout,
        marks,
        probes,
        metrics,
        claims,
        supervisor,
        register,
        fast_path: fast_path.flatten(),
        attachment,
    })
}

/// Returns one handle to the port per worker. The available queues are assigned to the first workers.
fn shares(open: &mut OpenPort, workers: usize) -> anyhow::Result<Vec<DpdkNic>> {
    let mac = Mac(open.port.mac()?);
    let mut queues = open.port.take_queues().into_iter();
    let share = |_| DpdkNic::new(&open.port, mac, queues.next(), open.pool);
    Ok((0..workers).map(share).collect())
}

impl Node {
    /// Stops the workers and then the threads that consume their output. The admin socket is closed first, so that no
    /// request reaches a stopped worker. Returns the node's last history, and the thread that knows its next
    /// configuration.
    fn stop(self) -> (History, RolloutThread) {
        self.admin.stop();
        self.names.stop();
        self.probes.stop();
        self.metrics.into_iter().for_each(metrics::Metrics::stop);
        drop(self.supervisor);
        self.nics.stop();
        self.stop.store(true, Ordering::Relaxed);
        let mut control = None;
        for worker in self.workers {
            // A worker panic would already have aborted the process. Dropping the worker releases its frames and
            // queues, and closes its channels to the logging thread.
            control = control.or(worker
                .join()
                .ok()
                .and_then(runner::Worker::into_control_plane)
                .map(|control| control.node));
        }
        drop(self.fast_path);
        drop(self.attachment);
        let history = control.map_or_else(History::default, |mut node| {
            let deadline = Instant::now() + RECORD_STOP_TIMEOUT;
            while !node.record_stop() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(5));
            }
            node.history().clone()
        });
        self.marks.stop();
        // The logging threads exit on their own once the last worker has been dropped.
        for log in self.logs {
            let _panicked = log.join();
        }
        self.claims.into_iter().for_each(claim::Claims::stop);
        if let Some(Err(problem)) = self.register.map(RegisterThread::stop) {
            warn!(%problem, "the register thread had already failed before shutdown");
        }
        info!("node stopped");
        (history, self.rollout)
    }
}
