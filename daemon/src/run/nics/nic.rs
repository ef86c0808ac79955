//! Reads the link state and the counters of one port.

use std::io;

use admin::{BondMemberStatus, PortStatus};
use config::{PortRole, PortSettings};
use dpdk::{Port, PortError, Stats};
use tracing::{info, warn};

use super::kernel::{Interface, InterfaceState};

/// Drivers that attach to kernel interfaces.
const KERNEL_INTERFACE_DRIVERS: [&str; 2] = [hw_profiles::PACKET_SOCKET, "net_af_packet"];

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
pub struct Nic {
    pub role: PortRole,
    history: CarrierHistory,
    port: Port,
    /// The kernel interface behind the port, if any, and its state at startup.
    interface: Option<(Interface, InterfaceState)>,
    pub status: PortStatus,
    /// The frames that the kernel interface had missed at the last full poll.
    kernel_missed: u64,
    was_reset: bool,
    /// Whether a read has failed. Only the first failure is logged.
    failed: bool,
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
    pub fn new(settings: &PortSettings<'_>, port: Port) -> Nic {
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
            was_reset: false,
            failed: false,
        }
    }

    pub fn serves(&self) -> bool {
        !matches!(self.role, PortRole::Link(_))
    }

    pub fn has_lost_carrier(&mut self) -> bool {
        self.history.is_lost(self.status.carrier)
    }

    pub fn watch_members(&mut self) {
        self.port.watch_members();
    }

    /// Returns true the first time that the driver reports a reset.
    pub fn detect_reset(&mut self) -> bool {
        let is_new = !self.was_reset && self.port.was_reset();
        if is_new {
            self.was_reset = true;
            let PortStatus { name, device, .. } = &self.status;
            warn!(port = name, device, "the device was reset; the node will restart to reopen it");
        }
        is_new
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
    pub fn read_link(&mut self) {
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
                self.status.carrier = link.up && !self.was_reset;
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

    pub fn read(&mut self) {
        self.reattach();
        self.read_link();
        let read = self.read_counters();
        self.log_first_error(read.map_err(|error| error.to_string()));
    }

    /// Returns the number of received frames for which there was no room.
    pub fn dropped_frames(&self) -> Option<u64> {
        let stats = self.port.stats().ok()?;
        Some(stats.rx_missed + stats.rx_no_mbuf + self.kernel_missed)
    }

    fn read_counters(&mut self) -> Result<(), PortError> {
        let stats = self.port.stats()?;
        let counters = self.port.xstats()?;
        let Stats { rx_missed, rx_errors, rx_no_mbuf, tx_errors, .. } = stats;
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
    fn carrier_changes_are_reported_only_after_first_up() {
        let mut history = CarrierHistory::default();
        let found = [false, false, true, true, false, false, true].map(|up| history.is_lost(up));
        assert_eq!(found, [false, false, false, false, true, true, false]);
    }
}
