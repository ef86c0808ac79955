//! NIC monitoring. A separate thread reads link state and counters, because DPDK control calls may sleep and must not
//! run concurrently on the same port.
//!
//! The member is notified when the NIC of a network loses or regains its carrier. A NIC that has had no carrier since
//! startup may be slow to negotiate or unable to report it, so that case only appears in the status.

mod kernel;

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use admin::{BondMemberStatus, PortStatus};
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dpdk::{Port, PortError, Stats};
use runner::Request;
use tracing::{info, warn};
use worker::{FrameLoss, WakingSender};

use super::ports::Ports;
use config::{NodeConfig, PortRole, PortSettings};
use kernel::{Interface, InterfaceState};

/// Drivers that attach to kernel interfaces.
const KERNEL_INTERFACE_DRIVERS: [&str; 2] = [hw_profiles::PACKET_SOCKET, "net_af_packet"];
/// Interval between full polls of all ports, including their counters.
const FULL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the LAN's drops are read. They must be known before a health check times out.
const LOSS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to the monitoring thread, which owns the ports.
#[derive(Debug)]
pub struct NicMonitor {
    stop: Sender<()>,
    thread: JoinHandle<()>,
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
    let (stop, stopped) = bounded(0);
    let watch = move || watch(&mut nics, interval, &stopped, control.as_ref(), &latest, frame_loss);
    let thread = thread::Builder::new().name("nics".into()).spawn(watch)?;
    Ok(NicMonitor { stop, thread })
}

impl NicMonitor {
    /// Stops the thread. The ports are closed once all of their queues have been dropped.
    pub fn stop(self) {
        drop(self.stop);
        let _panicked = self.thread.join();
    }
}

fn watch(
    nics: &mut [Nic],
    interval: Duration,
    stopped: &Receiver<()>,
    control: Option<&WakingSender<Request>>,
    latest: &NicStatus,
    mut frame_loss: FrameLoss,
) {
    let mut reported = Carriers { lan: true, further: true };
    let mut next_full_poll = Instant::now();
    let mut next_loss_poll = Instant::now();
    loop {
        let is_full_poll = Instant::now() >= next_full_poll;
        if is_full_poll {
            next_full_poll = Instant::now() + FULL_POLL_INTERVAL;
            nics.iter_mut().for_each(Nic::read);
        } else if control.is_some() {
            nics.iter_mut().filter(|nic| nic.serves()).for_each(Nic::read_link);
        }
        if Instant::now() >= next_loss_poll {
            next_loss_poll = Instant::now() + LOSS_POLL_INTERVAL;
            let serving = nics.iter().filter(|nic| nic.serves());
            if let Some(dropped) = serving.map(Nic::dropped_frames).sum() {
                frame_loss.observe(dropped);
            }
        }

        let carriers = Carriers::of(nics);
        let changed = carriers != reported;
        // If the queue is full, the change is sent again on the next poll.
        let notify = |control: &WakingSender<Request>| {
            control
                .try_send(Box::new(move |control, now_us| {
                    control.node.note_carrier(now_us, carriers.lan);
                    control.node.note_network_carrier(carriers.further);
                }))
                .is_ok()
        };
        if changed && control.is_none_or(notify) {
            reported = carriers;
        }
        if is_full_poll || changed {
            let now = nics.iter().map(|nic| nic.status.clone()).collect();
            *latest.0.lock().unwrap_or_else(PoisonError::into_inner) = now;
        }
        if stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

/// The carrier states that are reported to the member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Carriers {
    lan: bool,
    /// Whether all further ports have a carrier.
    further: bool,
}

impl Carriers {
    fn of(nics: &mut [Nic]) -> Carriers {
        let mut carriers = Carriers { lan: true, further: true };
        for nic in nics {
            let is_lost = nic.history.is_lost(nic.status.carrier);
            match nic.role {
                PortRole::Lan => carriers.lan = !is_lost,
                PortRole::Further(_) => carriers.further &= !is_lost,
                PortRole::Link(_) => {}
            }
        }
        carriers
    }
}

#[derive(Debug, Default)]
struct CarrierHistory {
    /// Whether the carrier has been up at any time since startup.
    was_up: bool,
}

impl CarrierHistory {
    fn is_lost(&mut self, carrier: bool) -> bool {
        self.was_up |= carrier;
        self.was_up && !carrier
    }
}

#[derive(Debug)]
struct Nic {
    role: PortRole,
    history: CarrierHistory,
    port: Port,
    /// The kernel interface behind the port, if any, and its state at startup.
    interface: Option<(Interface, InterfaceState)>,
    status: PortStatus,
    /// The frames that the kernel interface had missed at the last full poll.
    kernel_missed: u64,
    carrier_check: CarrierCheck,
    /// Whether a read has failed. Only the first failure is logged.
    failed: bool,
}

/// Detects a NIC that falsely reports no carrier, such as a `tap` whose interface was moved to another namespace.
#[derive(Debug, Default)]
struct CarrierCheck {
    received: u64,
    /// Number of consecutive polls in which frames arrived although there was no carrier. One is not conclusive,
    /// because those frames may have been queued in the NIC.
    contradictions: u8,
}

impl CarrierCheck {
    fn is_unreliable(&self) -> bool {
        self.contradictions >= 2
    }

    fn compare(&mut self, carrier: bool, received: u64) {
        if !self.is_unreliable() {
            let has_received = received > std::mem::replace(&mut self.received, received);
            self.contradictions =
                if has_received && !carrier { self.contradictions + 1 } else { 0 };
        }
    }
}

/// Opens the kernel interface behind a port, if it has one, and reads its current state.
fn kernel_interface(name: &str, device: &str, port: &Port) -> Option<(Interface, InterfaceState)> {
    let open = || {
        let mut interface = Interface::new(device)?;
        let at_start = interface.read()?;
        io::Result::Ok((interface, at_start))
    };
    KERNEL_INTERFACE_DRIVERS.contains(&port.driver()).then(open).transpose().unwrap_or_else(
        |error| {
            warn!(port = name, device, "cannot monitor the carrier state: {error}");
            None
        },
    )
}

impl Nic {
    fn new(settings: &PortSettings<'_>, port: Port) -> Nic {
        let interface = kernel_interface(settings.name, settings.device, &port);
        let members = settings.bond.iter().flat_map(|bond| &bond.members);
        let member =
            |device: &String| BondMemberStatus { device: device.clone(), ..Default::default() };
        let status = PortStatus {
            name: settings.name.to_owned(),
            device: settings.device.clone(),
            // This is assumed until the first poll.
            carrier: true,
            driver: port.driver().to_owned(),
            members: members.map(member).collect(),
            ..PortStatus::default()
        };

        Nic {
            role: settings.role,
            // A bond has had its time to negotiate, and its members' drivers do report the carrier.
            history: CarrierHistory { was_up: settings.bond.is_some() },
            port,
            interface,
            status,
            kernel_missed: 0,
            carrier_check: CarrierCheck::default(),
            failed: false,
        }
    }

    fn serves(&self) -> bool {
        !matches!(self.role, PortRole::Link(_))
    }

    /// A bond has a carrier while any member is usable.
    fn read_members(&mut self) -> Result<(), PortError> {
        let members = self.port.bond_members()?;
        for (status, member) in self.status.members.iter_mut().zip(&members) {
            let (port, device) = (&self.status.name, &status.device);
            match (status.up, member.is_usable) {
                (true, false) => {
                    warn!(port, device, "bond member lost; check its cable and switch port")
                }
                (false, true) => info!(port, device, "bond member came up"),
                _ => {}
            }

            status.carrier = member.link.up;
            status.up = member.is_usable;
            status.active = member.is_active;
        }

        let active = members.iter().filter(|member| member.is_active);
        let speed_mbit = active.map(|member| member.link.speed_mbps).sum();
        self.status.speed_mbit = (speed_mbit > 0).then_some(speed_mbit);
        self.status.carrier = members.iter().any(|member| member.is_usable);
        Ok(())
    }

    /// Reads the carrier state and link speed.
    fn read_link(&mut self) {
        let read = match &mut self.interface {
            Some((interface, _)) => {
                interface.read().map_err(|error| error.to_string()).map(|now| {
                    self.status.carrier = now.carrier;
                })
            }
            None if !self.status.members.is_empty() => {
                self.read_members().map_err(|error| error.to_string())
            }
            None => self.port.link().map_err(|error| error.to_string()).map(|link| {
                self.status.carrier = link.up || self.carrier_check.is_unreliable();
                self.status.speed_mbit = Some(link.speed_mbps).filter(|speed| *speed > 0);
            }),
        };
        self.log_first_error(read);
    }

    /// Reopens the port if its interface was deleted and recreated, for example by a driver reload.
    fn reattach(&mut self) {
        let PortStatus { name, device, .. } = &self.status;
        match self.port.reattach() {
            Ok(false) => {}
            Ok(true) => {
                info!(port = name, device, "reopened the port: its interface was recreated");
                self.interface = kernel_interface(name, device, &self.port);
            }
            Err(error) => self.log_first_error(Err(error.to_string())),
        }
    }

    fn read(&mut self) {
        self.reattach();
        self.read_link();
        let read = self.read_counters();
        self.log_first_error(read.map_err(|error| error.to_string()));
    }

    /// Returns the number of received frames for which there was no room.
    fn dropped_frames(&self) -> Option<u64> {
        let stats = self.port.stats().ok()?;
        Some(stats.rx_missed + stats.rx_no_mbuf + self.kernel_missed)
    }

    fn read_counters(&mut self) -> Result<(), PortError> {
        let stats = self.port.stats()?;
        let counters = self.port.xstats()?;
        let Stats { rx_packets, rx_missed, rx_errors, rx_no_mbuf, tx_errors, .. } = stats;
        self.carrier_check.compare(self.status.carrier, rx_packets);
        let status = &mut self.status;
        status.missed = rx_missed;
        status.no_buffer = rx_no_mbuf;
        status.receive_errors = rx_errors;
        status.send_errors = tx_errors;
        status.counters = counters.into_iter().filter(|(_, count)| *count > 0).collect();
        // DPDK counts only losses at its ring, so add those that the kernel counts at the NIC.
        if let Some((interface, at_start)) = &mut self.interface
            && let Ok(now) = interface.read()
        {
            status.speed_mbit = interface.speed_mbit(&now);
            self.kernel_missed = now.rx_missed.saturating_sub(at_start.rx_missed);
            status.missed += self.kernel_missed;
            status.receive_errors += now.rx_errors.saturating_sub(at_start.rx_errors);
            status.send_errors += now.tx_errors.saturating_sub(at_start.tx_errors);
        }
        Ok(())
    }

    fn log_first_error(&mut self, read: Result<(), String>) {
        if let Err(error) = read
            && !std::mem::replace(&mut self.failed, true)
        {
            let PortStatus { name, device, .. } = &self.status;
            warn!(
                port = name,
                device, "cannot read the NIC state; the reported values may be stale: {error}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn carrier_report_is_ignored_if_nic_keeps_receiving() {
        let after = |readings: &[(bool, u64)]| {
            let mut carrier_check = CarrierCheck::default();
            readings
                .iter()
                .for_each(|(carrier, received)| carrier_check.compare(*carrier, *received));
            carrier_check.is_unreliable()
        };
        assert!(after(&[(false, 10), (false, 20), (false, 20)]));
        assert!(
            !after(&[(true, 10), (false, 20), (false, 20), (false, 20)]),
            "queued frames may arrive after the cable is pulled"
        );
    }

    #[test]
    fn carrier_changes_are_reported_only_after_first_up() {
        let mut history = CarrierHistory::default();
        let found = [false, false, true, true, false, false, true].map(|up| history.is_lost(up));
        assert_eq!(found, [false, false, false, false, true, true, false]);
    }
}
