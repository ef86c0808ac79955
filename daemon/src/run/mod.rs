//! `holdfast run`: assembles and runs a node.
//!
//! A node runs one worker thread on each core in `node.cores`; the first also runs the control plane. Other
//! threads handle TLS handshakes, NIC monitoring, logging, the admin API and, if it is shared with other voters or
//! stored in etcd, the register. The main thread waits for signals.

mod api;
mod backend_stats;
pub mod check_commands;
mod claim;
mod client_trust;
mod command;
mod connection_log;
mod decisions;
pub mod detours;
mod events;
mod fence;
mod handshakes;
mod history;
pub mod host_mode;
mod limits;
mod lines;
mod logging;
mod metrics;
mod names;
mod nics;
pub mod ports;
mod probes;
mod process;
pub mod register;
mod reload;
mod resets;
mod restart;
mod rollout;
mod shutdown;
pub mod state_directory;
pub mod supervisor;
mod worker_settings;

use std::{
    fs::File,
    mem,
    path::Path,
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
use contract::Incarnation;
use controlplane::{Action, AnyRegister, History, Outcome};
use crossbeam::channel::Receiver;
use dpdk::{Eal, Mbuf};
use engine::{content::Content, shard::ConnectionRecord, wire::ethernet::Mac};
use hw_profiles::Attach;
use runner::{Control, PeerCommand, Request};
use tracing::{info, warn};
use worker::{Clock, DpdkNic, MonotonicClock, Shares, WakingSender, nic::tunnels::Tunnels};

use crate::{
    certificates::{TlsServices, now_unix_us},
    cli::RunArgs,
    commands::reload::describe,
    machine,
    output::warnings,
};
use decisions::DecisionsFile;
use detours::sweeper::SweeperThread;
pub use logging::{Logging, install as install_log};
use names::ResolverThread;
use ports::{OpenPort, Ports};
pub use process::{Signals, incarnation, random_bytes};
use register::RegisterThread;
use reload::ConfigStore;
pub use reload::{ReloadParts, text_digest};
use restart::{Choice, Start};

/// How long the last node of a cluster tries to record its stop in the register.
const RECORD_STOP_TIMEOUT: Duration = Duration::from_secs(2);
const DRIVER_TIMER_INTERVAL: Duration = Duration::from_millis(50);

/// Runs a node until SIGTERM or SIGINT.
///
/// # Errors
/// Fails if the configuration is invalid, the content or certificates cannot be loaded, or a device cannot be opened.
pub fn run(args: &RunArgs) -> anyhow::Result<ExitCode> {
    dpdk::map_large_allocations();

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
    let mut remarks = Vec::new();
    let (began, config) = load_config(&args.config, resumed, &mut remarks)?;
    let log = Arc::new(logging::install(&config.log, args.log_level.as_deref())?);
    process::abort_on_panic();
    warnings::log(&remarks);

    // Bind the socket first, so that a second instance of this node exits before it touches a device. Requests queue up
    // until the node is ready to respond.
    let socket = AdminSocket::bind(&config.admin_socket)?;
    remember_socket(&args.config, &config);

    let content =
        Arc::new(content_loader::load(&config.content_roots, |skipped| warn!("{skipped}"))?);
    info!(files = content.len(), bytes = content.size(), "content loaded");
    for issue in &config.nonfatal {
        warn!("{}:{issue}", args.config.display());
    }
    let tls = load_tls(&config, &began.config.retired)?;
    let decisions = decisions::open(&config)?;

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
    let ports = match &attachment {
        Some(attachment) => attachment.enter(open)??,
        None => open()?,
    };

    let configs = ConfigStore::new(
        args.config.clone(),
        config.clone(),
        Arc::clone(&content),
        tls,
        check_queue,
        &log,
    );
    // The backends' network may still come up.
    detours::needs::verify(&config).unwrap_or_else(|error| warn!("{error:#}"));
    configs.add_detours()?;
    configs.lock().failure = began.failure.clone();
    let core = Core {
        host,
        attachment,
        socket,
        configs: Arc::clone(&configs),
        content,
        assumed_ended: args.assume_ended.clone(),
        register_task,
        registers,
        incarnation,
        decisions,
        began: began.clone(),
    };
    let node = start(&config, &eal, ports, core, signals)?;
    Ok(run_until_end(node, &eal, &config, &began, &configs, signals))
}

/// Parses the configuration that the previous incarnation has chosen, or else the file.
fn load_config(
    file: &Path,
    resumed: Option<&Start>,
    remarks: &mut Vec<String>,
) -> anyhow::Result<(Start, NodeConfig)> {
    let loaded = match resumed {
        Some(start) => start.parse(file, remarks).map(|config| (start.clone(), config)),
        None => Start::from_file(file, remarks),
    };
    loaded.context("invalid configuration")
}

/// Records the admin socket of a supervised node, so that it is found even after `file` changes.
fn remember_socket(file: &Path, config: &NodeConfig) {
    if supervisor::is_present()
        && let Err(error) = crate::commands::node_socket::remember(file, &config.admin_socket)
    {
        warn!(
            %error,
            "cannot record the admin socket; drain this node before you change admin.socket"
        );
    }
}

/// Waits until the node is terminated, cannot join or has to restart, and then stops it.
fn run_until_end(
    node: Node,
    eal: &Eal,
    config: &NodeConfig,
    began: &Start,
    configs: &ConfigStore,
    signals: &mut Signals,
) -> End {
    info!(
        node = config.node.name,
        cluster = config.cluster.name,
        socket = %config.admin_socket.display(),
        "node started"
    );
    // Only the drivers of PCI devices have timers.
    let has_timers = config.profiles.iter().any(|profile| profile.device.attach == Attach::Pci);
    let is_terminated = if has_timers {
        signals.wait_ticking(DRIVER_TIMER_INTERVAL, || eal.run_timers(), || reload(config))
    } else {
        signals.wait(|| reload(config))
    };

    let obstacle = node.supervisor.as_ref().and_then(supervisor::Notifier::failure);
    if is_terminated {
        if !node.stop.load(Ordering::Relaxed) {
            shutdown::drain(&node.sources, signals);
        }
        node.stop();
        return End::Terminated;
    }
    if let Some(obstacle) = obstacle {
        node.stop();
        return End::CannotJoin(obstacle);
    }

    // Any other interruption asks for a restart. A rollout has already drained the node.
    let was_reset = node.resets.needs_restart();
    if was_reset {
        shutdown::drain_briefly(&node.sources, signals);
    }

    // Commands merely fail during the restart if the lock cannot be created.
    let lock = admin::restart::begin(&config.admin_socket).ok();
    let (history, rollout) = node.stop();
    let running = &configs.current().config;
    let next = match rollout.join().ok().flatten() {
        Some((next, next_history)) => {
            rollout::log_restart(running, &next.config);
            Choice::new(next, next_history)
        }
        None if was_reset => began.unchanged(running, history.clone()),
        None => return End::Terminated,
    };

    let start = began.next(next, (running, history), &configs.lock().file);
    End::Restart(Box::new(start), lock)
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
    match AdminClient::new(&running.admin_socket).reload(false, None) {
        Ok(report)
            if !matches!(report.outcome, Outcome::Blocked(_)) && report.differs.is_empty() =>
        {
            info!("{}", describe(&report).trim_end())
        }
        Ok(report) => warn!("{}", describe(&report).trim_end()),
        // The node has logged the cause.
        Err(admin::AdminError::Refused { status: 409, .. }) => {}
        Err(error) => warn!("reload did not complete: {error}"),
    }
}

/// The components of a node other than its devices. A failed start drops the remaining fields in
/// this order, so that `socket` keeps a second instance out while `attachment` cleans up the host.
struct Core {
    host: Option<host_mode::Sockets>,
    attachment: Option<host::Attachment>,
    socket: AdminSocket,
    configs: Arc<ConfigStore>,
    content: Arc<Content>,
    /// Incarnations that an operator has declared to be terminated.
    assumed_ended: Vec<Incarnation>,
    register_task: Option<RegisterThread>,
    /// One register per group.
    registers: Vec<AnyRegister>,
    incarnation: Incarnation,
    decisions: DecisionsFile,
    began: Start,
}

/// The workers before they run, and the channels to their control plane.
struct Dataplane {
    control: WakingSender<Request>,
    built: worker::Workers<DpdkNic, Control>,
    member_events: Receiver<runner::Stamped>,
    peer_commands: Receiver<PeerCommand>,
    actions: Receiver<Action>,
    writes: Receiver<controlplane::decisions::Write>,
    client_trust: Receiver<Vec<u8>>,
    fast_path_state: Option<host_mode::FastPathState>,
    fast_path: Option<fastpath::FastPath>,
}

/// The threads that consume the events of the poll loops.
struct Logs {
    threads: [JoinHandle<()>; 2],
    claims: Option<claim::Claims>,
    history: Arc<api::EventLog>,
}

type RolloutThread = JoinHandle<Option<(rollout::Next, History)>>;

struct Node {
    sources: Arc<api::Sources>,
    stop: Arc<AtomicBool>,
    workers: Vec<JoinHandle<runner::Worker>>,
    nics: nics::NicMonitor,
    resets: resets::Resets,
    admin: api::AdminThread,
    logs: [JoinHandle<()>; 2],
    names: ResolverThread,
    rollout: RolloutThread,
    decisions: JoinHandle<()>,
    probes: probes::Probes,
    sweeper: Option<SweeperThread>,
    metrics: Option<metrics::Metrics>,
    claims: Option<claim::Claims>,
    supervisor: Option<supervisor::Notifier>,
    register: Option<RegisterThread>,
    fast_path: Option<fastpath::FastPath>,
    attachment: Option<host::Attachment>,
}

/// Builds the workers, and starts the node's threads.
fn start(
    config: &NodeConfig,
    eal: &Arc<Eal>,
    mut ports: Ports,
    mut core: Core,
    signals: &Signals,
) -> anyhow::Result<Node> {
    let clock = MonotonicClock::since(Instant::now());
    let is_first_start = core.began.config.history.is_empty();
    let dataplane = build_dataplane(config, eal, &mut ports, &mut core, clock)?;
    let built = dataplane.built;
    let configs = &core.configs;

    let claims = claim::start(config, dataplane.control.clone())
        .context("cannot start the node.claim thread")?;
    let logs =
        start_logs(config, configs, claims, dataplane.member_events, built.events, built.ends)?;
    let names = ResolverThread::start(configs, &built.queries)
        .context("cannot start the DNS resolver thread")?;
    let register = core.register_task.as_ref().map(RegisterThread::handle);
    let nic_status = nics::NicStatus::default();
    let nics =
        nics::start(config, ports, dataplane.control.clone(), nic_status.clone(), built.frame_loss)
            .context("cannot start the NIC monitoring thread")?;

    // The following threads reach the poll loops through `sources`.
    let queries = (dataplane.control, built.queries);
    let store = Arc::clone(configs);
    let mut sources =
        api::Sources::new(config, store, clock, queries, logs.history, register, nic_status);
    sources.fast_path = dataplane.fast_path_state;
    let sources = Arc::new(sources);
    let decisions = decisions::start(core.decisions, dataplane.writes, Arc::clone(&sources))
        .context("cannot start the thread that stores decisions")?;
    client_trust::start(Arc::clone(configs), dataplane.client_trust, Arc::clone(&sources))
        .context("cannot start the thread that shares client CAs")?;
    let metrics = metrics::start(config.metrics, Arc::clone(&sources))?;
    let startup = begin_startup(config, nics.startup_delay, core.began.was_ready, is_first_start);
    let supervisor = supervisor::watch(&sources, startup, signals.interrupter())?;
    api::execute_peer_commands(Arc::clone(&sources), dataplane.peer_commands)?;

    // After a termination signal, the workers start with `stop` set, so that no peer switches over
    // to a node that is exiting.
    let is_terminated = signals.is_terminated();
    let stop = Arc::new(AtomicBool::new(is_terminated));
    let workers = spawn_workers(built.workers, &config.node.cores, clock, &stop, eal)?;

    // Offer the file as a pending change before the admin API starts. Otherwise, the status would
    // imply that the file is already in effect.
    if let Some(text) = core.began.file.filter(|_| !is_terminated) {
        configs.offer_own_file(&sources, &text);
    }
    let probes = probes::Probes::start(config, core.attachment.as_ref(), &sources, configs)
        .context("cannot start a probe thread")?;
    let sweeper = config.node.host.as_ref().map(|_| SweeperThread::start(&sources, configs));
    let sweeper = sweeper.transpose().context("cannot start the detour thread")?;
    let (resets, interrupter) = (nics.resets.clone(), signals.interrupter());
    let resets = resets::Resets::start(config, Arc::clone(&sources), resets, interrupter)
        .context("cannot start the thread that handles device resets")?;
    let interrupter = signals.interrupter();
    let rollout =
        rollout::start(Arc::clone(&sources), core.configs, dataplane.actions, interrupter)
            .context("cannot start the rollout thread")?;
    let admin = api::start(core.socket, Arc::clone(&sources))?;
    admin::restart::finish(&config.admin_socket);

    Ok(Node {
        sources,
        stop,
        workers,
        nics,
        resets,
        admin,
        logs: logs.threads,
        names,
        rollout,
        decisions,
        probes,
        sweeper,
        metrics,
        claims: logs.claims,
        supervisor,
        register: core.register_task,
        fast_path: dataplane.fast_path,
        attachment: core.attachment,
    })
}

/// Builds the workers and their control plane, and starts the fast path and the handshake threads.
/// Takes the registers, the history and the host's sockets out of `core`.
fn build_dataplane(
    config: &NodeConfig,
    eal: &Eal,
    ports: &mut Ports,
    core: &mut Core,
    clock: MonotonicClock,
) -> anyhow::Result<Dataplane> {
    let findings = core.configs.findings(config);
    let mut worker_config =
        worker_settings::build(config, core.incarnation, Arc::clone(&core.content), findings);
    worker_config.vmac = Mac(ports.service_mac);
    worker_config.acceptor = Arc::clone(&core.configs.certificates.acceptor);

    // The program is loaded before the members exist, or they would mistake the delay for a stall.
    let in_host_mode = config.node.host.as_ref().zip(core.attachment.as_ref());
    let (fast_path, fast_path_state) = in_host_mode
        .map(|(host, attachment)| {
            host_mode::start_fast_path(host, attachment, clock, &mut worker_config)
        })
        .unzip();

    let members = build_members(config, core, clock)?;
    let (plane, tunnels) = core.host.take().map(|host| (host.plane, host.tunnels)).unzip();
    let (control, channels) =
        Control::new(members, plane, Arc::clone(&core.configs.certificates.acceptor));
    let shares = worker_shares(config, eal, ports, tunnels)?;
    let mut built = runner::build(&config.node.cores, worker_config, shares, control)?;

    // An idle worker may block, so each thread that gives it work needs its waker.
    let control = WakingSender::new(channels.requests, built.workers[0].waker());
    if let Some(attachment) = &core.attachment {
        host_mode::watch(attachment, control.clone())?;
    }
    let wakers = built.workers.iter().map(|worker| worker.waker().clone());
    handshakes::start(mem::take(&mut built.handshakes).into_iter().zip(wakers), &config.node.cores)
        .context("cannot start the TLS handshake threads")?;

    Ok(Dataplane {
        control,
        built,
        member_events: channels.events,
        peer_commands: channels.commands,
        actions: channels.actions,
        writes: channels.writes,
        client_trust: channels.client_trust,
        fast_path_state,
        fast_path: fast_path.flatten(),
    })
}

fn build_members(
    config: &NodeConfig,
    core: &mut Core,
    mut clock: MonotonicClock,
) -> anyhow::Result<controlplane::Node<AnyRegister>> {
    let identity = config.identity(core.incarnation, &core.content)?;
    let registers = mem::take(&mut core.registers);
    let history = mem::take(&mut core.began.config.history);
    let mut node =
        controlplane::Node::new(config.member(), identity, registers, history, clock.now_us())?;
    node.restore_decisions(clock.now_us(), now_unix_us(), &core.decisions.groups);

    for group in 0..node.groups() {
        node.seed_key_exchange(group, &*process::random_bytes()?);
    }
    for ended in &core.assumed_ended {
        node.assume_ended(*ended);
    }
    Ok(node)
}

/// Returns each worker's handles to the LAN port and the links. `tunnels` is the link in host mode.
fn worker_shares(
    config: &NodeConfig,
    eal: &Eal,
    ports: &mut Ports,
    tunnels: Option<Vec<Tunnels<Mbuf>>>,
) -> anyhow::Result<Vec<Shares<DpdkNic>>> {
    let workers = config.node.cores.len();
    let lan = shares(&mut ports.lan, workers)?;
    let mut links = Vec::new();
    for link in &mut ports.links {
        links.push(shares(link, workers)?.into_iter());
    }
    if let Some(tunnels) = tunnels {
        links.push(ports::tunnel_shares(eal, config, tunnels)?.into_iter());
    }

    let mut further = Vec::new();
    for port in &mut ports.further {
        further.push(shares(port, workers)?.into_iter());
    }

    // The handles are grouped by port so far, and each worker takes the next one of every port.
    let of_worker = |mut lan: DpdkNic| {
        let further = Vec::from_iter(further.iter_mut().filter_map(Iterator::next));
        for nic in &further {
            lan.restrict_offloads(nic);
        }
        Shares { lan, further, links: links.iter_mut().filter_map(Iterator::next).collect() }
    };
    Ok(lan.into_iter().map(of_worker).collect())
}

/// Returns one handle to the port per worker. The available queues are assigned to the first workers.
fn shares(open: &mut OpenPort, workers: usize) -> anyhow::Result<Vec<DpdkNic>> {
    let mac = Mac(open.port.mac()?);
    let mut queues = open.port.take_queues().into_iter();
    let share = |_| DpdkNic::new(&open.port, mac, queues.next(), open.pool);
    Ok((0..workers).map(share).collect())
}

fn start_logs(
    config: &NodeConfig,
    configs: &Arc<ConfigStore>,
    claims: Option<claim::Claims>,
    member_events: Receiver<runner::Stamped>,
    worker_events: Receiver<worker::events::Stamped>,
    ends: Receiver<ConnectionRecord>,
) -> anyhow::Result<Logs> {
    // The logging thread sees the changes of VIP ownership, so it also triggers `node.claim`.
    let ownership = claims.as_ref().map(claim::Claims::sender);

    let history = Arc::new(api::EventLog::default());
    let store = Arc::clone(configs);
    let names = move |number| store.activate(number);
    let groups = config.cluster.groups;
    let events =
        events::start(groups, member_events, worker_events, Arc::clone(&history), ownership, names)
            .context("cannot start the logging thread")?;

    let connections = connection_log::start(ends, Arc::clone(configs))
        .context("cannot start the connection logging thread")?;
    Ok(Logs { threads: [events, connections], claims, history })
}

fn begin_startup(
    config: &NodeConfig,
    port_delay: Duration,
    was_ready: bool,
    is_first_start: bool,
) -> supervisor::Startup {
    let lone_start =
        Duration::from_micros(config.member().lone_start_us) + config.register.fencing_time();
    supervisor::Startup::new(Instant::now(), port_delay + lone_start, was_ready, is_first_start)
}

fn spawn_workers(
    workers: Vec<runner::Worker>,
    cores: &[u16],
    clock: MonotonicClock,
    stop: &Arc<AtomicBool>,
    eal: &Arc<Eal>,
) -> anyhow::Result<Vec<JoinHandle<runner::Worker>>> {
    let mut threads = Vec::with_capacity(cores.len());
    for (worker, core) in workers.into_iter().zip(cores) {
        let thread = runner::spawn(worker, *core, clock, Arc::clone(stop), Arc::clone(eal));
        threads.push(thread.context("cannot start a worker thread")?);
    }
    Ok(threads)
}

impl Node {
    /// Stops the workers and then the threads that consume their output. The admin socket is closed first, so that no
    /// request reaches a stopped worker. Returns the node's last history, and the thread that knows its next
    /// configuration.
    fn stop(self) -> (History, RolloutThread) {
        self.admin.stop();
        drop(self.sources);
        self.names.stop();
        self.probes.stop();
        self.sweeper.into_iter().for_each(SweeperThread::stop);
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
        let _panicked = self.decisions.join();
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
