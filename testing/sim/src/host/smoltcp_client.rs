//! Clients that use smoltcp as their TCP stack.

use smoltcp::iface::{Interface, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{Socket, State};
use smoltcp::wire::IpAddress;

use super::Settings;
use super::corrections::Corrections;
use super::ecn::Ecn;
use super::stack::{Queues, instant, interface, set_clock};
use super::work::Job;
use crate::plan::SocketOptions;
use crate::time::US;

/// Maximum number of iterations per poll. Several are needed because a write can make more data readable.
const MAX_ITERATIONS: usize = 64;

/// A client host that runs smoltcp.
pub struct SmoltcpHost {
    settings: Settings,
    options: SocketOptions,
    device: Queues,
    /// ECN emulation, since smoltcp does not support ECN.
    ecn: Option<Ecn>,
    corrections: Corrections,
    interface: Interface,
    sockets: SocketSet<'static>,
    jobs: Vec<(Job, Option<SocketHandle>)>,
}

impl SmoltcpHost {
    /// Creates a host on the service LAN.
    #[must_use]
    pub fn new(settings: Settings, options: SocketOptions) -> SmoltcpHost {
        let mut device = Queues::new(settings.mtu);
        let interface = interface(&settings, &mut device);
        let (sockets, jobs) = (SocketSet::new(Vec::new()), Vec::new());
        let ecn = settings.ecn.then(Ecn::default);
        let corrections = Corrections::default();
        SmoltcpHost { settings, options, device, ecn, corrections, interface, sockets, jobs }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Opens a connection and starts its job.
    pub fn start(&mut self, job: Job) {
        let mut socket = self.options.socket();
        let local = self.settings.port(self.jobs.len());
        let remote = (IpAddress::from(self.settings.vip), job.plan().work.port());
        let connected = socket.connect(self.interface.context(), remote, local);
        connected.expect("a new socket should be able to connect");
        let handle = self.sockets.add(socket);
        self.jobs.push((job, Some(handle)));
    }

    /// Queues a received frame.
    pub fn deliver(&mut self, mut frame: Vec<u8>) {
        self.ecn.iter_mut().for_each(|ecn| ecn.received(&mut frame));
        self.corrections.receive(&mut frame);
        self.device.received.push_back(frame);
    }

    /// Processes received frames and timers, and returns the frames to send.
    pub fn poll(&mut self, now_ns: u64) -> Vec<Vec<u8>> {
        let now = set_clock(now_ns);
        for _ in 0..MAX_ITERATIONS {
            self.interface.poll(now, &mut self.device, &mut self.sockets);
            let mut progressed = false;
            for (job, handle) in &mut self.jobs {
                let Some(at) = *handle else { continue };
                progressed |= job.run(now_ns, self.sockets.get_mut::<Socket<'static>>(at));
                if job.is_abandoned() {
                    self.sockets.remove(at);
                    *handle = None;
                }
            }
            if !progressed {
                break;
            }
        }
        self.interface.poll(now, &mut self.device, &mut self.sockets);
        let mut sent = std::mem::take(&mut self.device.sent);
        sent.iter_mut().for_each(|frame| self.corrections.send(frame));
        if let Some(ecn) = &mut self.ecn {
            sent.iter_mut().for_each(|frame| ecn.sent(frame));
        }
        sent
    }

    /// Returns the deadline for the next poll.
    pub fn next_ns(&mut self, now_ns: u64) -> Option<u64> {
        let at = self.interface.poll_at(instant(now_ns), &self.sockets);
        let stack = at.and_then(|at| u64::try_from(at.total_micros()).ok()).map(|us| us * US);
        let jobs = self.jobs.iter().filter_map(|(job, _)| job.next_ns(now_ns));
        stack.into_iter().chain(jobs).min()
    }

    /// Returns the job of each connection.
    pub fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.iter().map(|(job, _)| job)
    }

    pub fn job_mut(&mut self, job: usize) -> &mut Job {
        &mut self.jobs[job].0
    }

    /// Returns the local port and state of each connection.
    pub fn states(&self) -> impl Iterator<Item = (u16, engine::tcp::State)> {
        let open =
            self.jobs.iter().enumerate().filter_map(|(job, (_, handle))| Some((job, (*handle)?)));
        open.map(|(job, handle)| {
            let state = self.sockets.get::<Socket<'static>>(handle).state();
            (self.settings.port(job), engine_state(state))
        })
    }

    /// Describes the state of a connection.
    #[must_use]
    pub fn describe(&self, job: usize) -> String {
        match self.jobs.get(job) {
            Some((_, Some(handle))) => {
                self.sockets.get::<Socket<'static>>(*handle).state().to_string()
            }
            _ => "no socket".to_owned(),
        }
    }
}

/// Converts a smoltcp state to the engine's equivalent. A client never listens.
fn engine_state(state: State) -> engine::tcp::State {
    use engine::tcp::State as Ours;
    match state {
        State::Closed | State::Listen => Ours::Closed,
        State::SynSent => Ours::SynSent,
        State::SynReceived => Ours::SynReceived,
        State::Established => Ours::Established,
        State::FinWait1 => Ours::FinWait1,
        State::FinWait2 => Ours::FinWait2,
        State::CloseWait => Ours::CloseWait,
        State::Closing => Ours::Closing,
        State::LastAck => Ours::LastAck,
        State::TimeWait => Ours::TimeWait,
    }
}

impl std::fmt::Debug for SmoltcpHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SmoltcpHost").finish_non_exhaustive()
    }
}
