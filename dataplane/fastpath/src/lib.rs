//! The kernel's fast path for host mode. The node makes every decision, and `forward.bpf.c` carries it out.
//!
//! ```text
//!              from_lan                                from_node
//!  uplink --+-- offloaded connection --> uplink        node --+-- not a SYN or RST --> uplink
//!           +-- admitted connection ---> node                 '-- anything else -----> routing, firewall
//!           '-- anything else ---------> routing, firewall
//! ```
//!
//! [`Program`] loads the program and maps its [table](worker::flow_cache), which the workers then write directly.
//! [`FastPath`] keeps the program attached for as long as the host's settings allow that.

mod program;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Context;
use host::{Interface, Plan, PolicyEvents, Topology, filters};
use tracing::{info, warn};

pub use program::{Hook, Program};

/// The interval for following changes of the host, and for restoring filters that another program has deleted.
const PERIOD: Duration = Duration::from_secs(1);
/// Limits the work while another program is adding many policies.
const MIN_INTERVAL: Duration = Duration::from_millis(10);

/// Why the fast path is off, or `None` while it is on.
#[derive(Clone, Debug, Default)]
pub struct OffReason(Arc<Mutex<Option<String>>>);

impl OffReason {
    /// Creates a reason that needs no warning, because it is the operator's choice.
    #[must_use]
    pub fn chosen(reason: &str) -> OffReason {
        OffReason(Arc::new(Mutex::new(Some(reason.into()))))
    }

    #[must_use]
    pub fn get(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Stores a reason, and logs it if it has changed.
    pub fn set(&self, result: anyhow::Result<()>) {
        let new = result.err().map(|error| format!("{error:#}"));
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &new {
            _ if new == *current => {}
            Some(reason) => warn!(
                "the kernel fast path is off, so the node forwards all packets itself: {reason}"
            ),
            None => info!("the kernel fast path is on again"),
        }
        *current = new;
    }
}

/// The thread that keeps the program attached. Drop it before the node's [`host::Attachment`], whose agent removes the
/// filters.
#[derive(Debug)]
pub struct FastPath {
    stop: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl FastPath {
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(mut program: Program, plan: Plan, reason: OffReason) -> io::Result<FastPath> {
        let ((stop, mut stopped), events) = (UnixStream::pair()?, PolicyEvents::subscribe());
        stopped.set_nonblocking(true)?;
        reason.set(attach(&mut program, &plan));
        let work = move || {
            loop {
                events.wait(stopped.as_fd(), PERIOD);
                if stopped.read(&mut [0]).is_ok() {
                    return;
                }
                reason.set(attach(&mut program, &plan));
                thread::sleep(MIN_INTERVAL);
            }
        };
        Ok(FastPath {
            stop,
            thread: Some(thread::Builder::new().name("fast-path".into()).spawn(work)?),
        })
    }
}

impl Drop for FastPath {
    fn drop(&mut self) {
        let _ended = (self.stop.shutdown(Shutdown::Both), self.thread.take().map(JoinHandle::join));
    }
}

/// Returns the interfaces on which the fast path works.
pub fn uplinks<'a>(topology: &'a Topology, plan: &Plan) -> impl Iterator<Item = &'a Interface> {
    topology.uplinks(plan).filter(|uplink| uplink.mac().is_some())
}

/// Attaches the program to the node's device and the uplinks, or detaches it if that fails or would be unsafe.
fn attach(program: &mut Program, plan: &Plan) -> anyhow::Result<()> {
    let device = program.device();
    let mut try_attach = || {
        host::ensure_plain_routing()?;
        let topology = Topology::read().context("cannot list the host's interfaces")?;
        let with_mtu =
            |uplink: &Interface| (uplink.index, topology.default_mtu(uplink).unwrap_or(u32::MAX));
        let uplinks = BTreeMap::from_iter(uplinks(&topology, plan).map(with_mtu));
        anyhow::ensure!(
            !uplinks.is_empty(),
            "no Ethernet interface faces a VIP or has a default route"
        );
        program.set_uplinks(&uplinks)?;
        let (from_lan, from_node) =
            (program.descriptor(Hook::FromLan)?, program.descriptor(Hook::FromNode)?);
        // The device comes first, so that nothing is added after the agent has removed it and cleaned up.
        let hooks = [(device, from_node)]
            .into_iter()
            .chain(uplinks.keys().map(|uplink| (*uplink, from_lan)));
        filters::set(plan, device, &Vec::from_iter(hooks))
    };
    try_attach().inspect_err(|_| {
        drop((program.set_uplinks(&BTreeMap::new()), filters::set(plan, device, &[])))
    })
}

/// Tests whether a node on this host could use the fast path, without changing the host.
///
/// # Errors
/// Returns the reason why it could not.
pub fn diagnose(plan: &Plan) -> anyhow::Result<()> {
    Program::load(plan, 0, 1, Default::default(), || 0)?;
    host::ensure_plain_routing()
}
