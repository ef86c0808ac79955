//! NIC monitoring. A separate thread reads link state and counters, because DPDK control calls may sleep and must not
//! run concurrently on the same port.
//!
//! The member is notified when the NIC of a network loses or regains its carrier. A NIC that has had no carrier since
//! startup may be slow to negotiate or unable to report it, so that case only delays a lone start.

mod kernel;
mod nic;

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use admin::PortStatus;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use runner::Request;
use worker::{FrameLoss, WakingSender};

use super::ports::Ports;
use config::{NodeConfig, PortRole};
use nic::Nic;

/// Interval between full polls of all ports, including their counters.
const FULL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the LAN's drops are read. They must be known before a health check times out.
/// [`dpdk::Port::watch_members`] expects the same interval.
const LOSS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time that a lone start waits for the LAN's first carrier.
const NEGOTIATION_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to the monitoring thread, which owns the ports.
#[derive(Debug)]
pub struct NicMonitor {
    stop: Sender<()>,
    thread: JoinHandle<()>,
    /// How long the LAN's port may delay a lone start.
    pub startup_delay: Duration,
    /// Receives a message when a device has been reset.
    pub resets: Receiver<()>,
}

#[derive(Debug, Clone, Default)]
pub struct NicStatus(Arc<Mutex<Vec<PortStatus>>>);

impl NicStatus {
    /// Returns the status of each port, in the order of [`NodeConfig::ports`].
    pub fn ports(&self) -> Vec<PortStatus> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Starts the monitoring thread.
pub fn start(
    config: &NodeConfig,
    ports: Ports,
    control: WakingSender<Request>,
    latest: NicStatus,
    frame_loss: FrameLoss,
) -> io::Result<NicMonitor> {
    let ports = [ports.lan].into_iter().chain(ports.links).chain(ports.further);
    let nics = config.ports().into_iter().zip(ports);
    let mut nics: Vec<Nic> = nics.map(|(settings, open)| Nic::new(&settings, open.port)).collect();

    // Poll at least twice within the period for which the carrier must be down to count as lost.
    let interval = Duration::from_micros(config.member().detection_timeout_us / 5);
    let interval = interval.clamp(Duration::from_millis(10), Duration::from_millis(100));
    // In host mode, the agent watches the carrier.
    let (interval, control) = if config.node.host.is_some() {
        (LOSS_POLL_INTERVAL, None)
    } else {
        (interval, Some(control))
    };

    // A memif has no carrier until a client attaches, which waits for the service.
    let lan = &mut nics[0];
    lan.read_link();
    let is_negotiating =
        control.is_some() && !lan.status.carrier && lan.status.driver != "net_memif";
    let startup_delay = if is_negotiating { NEGOTIATION_TIMEOUT } else { Duration::ZERO };

    let (stop, stopped) = bounded(0);
    let (reset, resets) = bounded(1);
    let negotiates_until = Instant::now() + startup_delay;
    let watcher = Watcher { nics, control, latest, frame_loss, reset, negotiates_until };
    let watch = move || watcher.run(interval, &stopped);
    let thread = thread::Builder::new().name("nics".into()).spawn(watch)?;
    Ok(NicMonitor { stop, thread, startup_delay, resets })
}

impl NicMonitor {
    /// Stops the thread. The ports are closed once all of their queues have been dropped.
    pub fn stop(self) {
        drop(self.stop);
        let _panicked = self.thread.join();
    }
}

struct Watcher {
    /// The LAN's port comes first.
    nics: Vec<Nic>,
    control: Option<WakingSender<Request>>,
    latest: NicStatus,
    frame_loss: FrameLoss,
    reset: Sender<()>,
    negotiates_until: Instant,
}

impl Watcher {
    fn run(mut self, interval: Duration, stopped: &Receiver<()>) {
        let mut reported = Carriers { lan: true, further: true, is_negotiating: false };
        let mut next_full_poll = Instant::now();
        let mut next_loss_poll = Instant::now();
        loop {
            for nic in &mut self.nics {
                if nic.detect_reset() {
                    let _already_reported = self.reset.try_send(());
                }
            }

            let is_full_poll = Instant::now() >= next_full_poll;
            if is_full_poll {
                next_full_poll = Instant::now() + FULL_POLL_INTERVAL;
                self.nics.iter_mut().for_each(Nic::read);
            } else if self.control.is_some() {
                self.nics.iter_mut().filter(|nic| nic.serves()).for_each(Nic::read_link);
            }
            if Instant::now() >= next_loss_poll {
                // Keep the average rate, even if `interval` does not divide this one.
                next_loss_poll = Instant::now().max(next_loss_poll + LOSS_POLL_INTERVAL);
                self.poll_losses();
            }

            let carriers = self.carriers();
            let changed = carriers != reported;
            // If the queue is full, the change is sent again on the next poll.
            if changed && self.notify(reported, carriers) {
                reported = carriers;
            }
            if is_full_poll || changed {
                let now = self.nics.iter().map(|nic| nic.status.clone()).collect();
                *self.latest.0.lock().unwrap_or_else(PoisonError::into_inner) = now;
            }

            if stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    fn poll_losses(&mut self) {
        self.nics.iter_mut().for_each(Nic::watch_members);

        let serving = self.nics.iter().filter(|nic| nic.serves());
        if let Some(dropped) = serving.map(Nic::dropped_frames).sum() {
            self.frame_loss.observe(dropped);
        }
    }

    fn carriers(&mut self) -> Carriers {
        if self.nics[0].status.carrier {
            self.negotiates_until = Instant::now();
        }
        let is_negotiating = Instant::now() < self.negotiates_until;

        let mut carriers = Carriers { lan: true, further: true, is_negotiating };
        for nic in &mut self.nics {
            let is_lost = nic.has_lost_carrier();
            match nic.role {
                PortRole::Lan => carriers.lan = !is_lost,
                PortRole::Further(_) => carriers.further &= !is_lost,
                PortRole::Link(_) => {}
            }
        }
        carriers
    }

    /// Passes a change to the member, and returns whether that has succeeded.
    fn notify(&self, before: Carriers, carriers: Carriers) -> bool {
        let Some(control) = &self.control else { return true };
        let request: Request = Box::new(move |control, now_us| {
            control.node.note_carrier(now_us, carriers.lan);
            control.node.note_network_carrier(carriers.further);
            if carriers.is_negotiating != before.is_negotiating {
                control.node.note_negotiation(now_us, carriers.is_negotiating);
            }
        });
        control.try_send(request).is_ok()
    }
}

/// The carrier states that are reported to the member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Carriers {
    lan: bool,
    /// Whether all further ports have a carrier.
    further: bool,
    /// Whether the LAN's port is waiting for its first carrier.
    is_negotiating: bool,
}
