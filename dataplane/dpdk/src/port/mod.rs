//! A port: one device, opened, configured and started; closed when it and its queues are gone.

mod attach;
mod config;
mod gso;
mod queue;
mod quirks;
mod socket;
mod stats;
mod vlan;

use std::ffi::CStr;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dpdk_sys as sys;

use crate::eal::Eal;
use crate::error::PortError;
use crate::mempool::Mempool;
use crate::{log, system};
use config::Configured;
use quirks::{Quirks, driver_name};
use socket::Interface;

pub use config::{Offloads, PortConfig};
pub use gso::LongFrames;
pub use queue::{QueueCounters, QueuePair, RxQueue, TxQueue};
pub use stats::Stats;

/// A started port. Its queues are handed out once, by [`Port::take_queues`], and may outlive it.
#[derive(Debug)]
pub struct Port {
    handle: Handle,
    device: String,
    driver: String,
    mtu: u16,
    offloads: Offloads,
    long: LongFrames,
    queues: Vec<QueuePair>,
    /// The device filters by address. Virtual devices receive everything.
    filters: bool,
    /// The device filters tagged frames by VLAN.
    filters_vlans: bool,
    /// DPDK's control calls of one port must not run at once.
    _not_sync: PhantomData<std::cell::Cell<()>>,
}

/// How the port receives frames for an added address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MacFilter {
    /// The device filters by address and lets this one pass.
    Exact,
    /// The device lets all group addresses pass.
    AllMulticast,
    /// The device has no such filter. It now receives everything, and software must filter.
    Promiscuous,
}

/// The state of the cable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    pub up: bool,
    /// Mbit/s; 0 if unknown.
    pub speed_mbps: u32,
}

/// The device or socket behind a port.
#[derive(Debug)]
enum Handle {
    Ethdev(Arc<OpenPort>),
    Kernel(Box<Interface>),
}

/// The device itself; the last holder closes it.
#[derive(Debug)]
struct OpenPort {
    id: u16,
    started: AtomicBool,
    detach: bool,
}

static IN_USE: [AtomicBool; sys::RTE_MAX_ETHPORTS as usize] =
    [const { AtomicBool::new(false) }; sys::RTE_MAX_ETHPORTS as usize];

impl Port {
    /// Attaches the device, configures and starts it. Frames are received into `pool`, whose data
    /// room must hold the largest frame.
    ///
    /// # Errors
    /// The device is unavailable or refuses the settings. It is then closed again.
    pub fn open(eal: &Eal, config: &PortConfig, pool: &Mempool) -> Result<Self, PortError> {
        Self::open_with(eal, config, pool, LongFrames::default())
    }

    /// Like `open`, with long frames if the device has TSO or LRO.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_with(
        _eal: &Eal,
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
    ) -> Result<Self, PortError> {
        let mut port = match config.name().starts_with(hw_profiles::PACKET_SOCKET) {
            true => Self::open_interface(config, pool, long)?,
            false => Self::open_ethdev(config, pool, long)?,
        };
        // A tag that gives a priority and names no VLAN (IEEE 802.1Q: VLAN 0).
        if port.filters_vlans
            && let Err(error) = port.add_vlan(0)
        {
            tracing::warn!(%error, "frames with a priority tag (VLAN 0) are not received");
        }
        if config.promiscuous {
            port.set_promiscuous(true)?;
        }
        if config.all_multicast {
            match port.set_all_multicast(true) {
                // A cloud's network delivers by address, and asks for no group.
                Err(error) if port.filters => tracing::warn!(%error, "groups are not received"),
                outcome => outcome?,
            }
        }
        Ok(port)
    }

    fn open_interface(
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
    ) -> Result<Self, PortError> {
        attach::check(config)?;
        let configured = socket::configure(config, long);
        let (interface, halves) = Interface::open(config, pool, &configured)?;
        let queues = halves
            .into_iter()
            .map(|halves| QueuePair::from_socket(halves, &configured, pool))
            .collect();
        let driver = hw_profiles::PACKET_SOCKET.to_owned();
        Ok(Self::new(Handle::Kernel(Box::new(interface)), driver, config, &configured, queues))
    }

    fn open_ethdev(
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
    ) -> Result<Self, PortError> {
        let device = config.name();
        let attached = match port_of(device) {
            Some(id) => attach::Attached { id, by_us: false },
            None => attach::attach(config)?,
        };
        if IN_USE[usize::from(attached.id)].swap(true, Ordering::SeqCst) {
            return Err(PortError::AlreadyOpen { device: device.to_owned() });
        }
        let open = Arc::new(OpenPort {
            id: attached.id,
            started: AtomicBool::new(false),
            detach: attached.by_us,
        });
        let info = dev_info(attached.id, device)?;
        let configured = config::configure(&open, &info, config, pool, long)?;

        // SAFETY: the port is configured and not yet started.
        let start = || unsafe { sys::rte_eth_dev_start(open.id) };
        try_step(device, "start", start)?;
        open.started.store(true, Ordering::SeqCst);

        let driver = driver_name(&info);
        let queues = (0..configured.queues)
            .map(|index| QueuePair::from_ethdev(&open, index, &configured, pool))
            .collect();
        Ok(Self::new(Handle::Ethdev(open), driver, config, &configured, queues))
    }

    fn new(
        handle: Handle,
        driver: String,
        config: &PortConfig,
        configured: &Configured,
        queues: Vec<QueuePair>,
    ) -> Self {
        let Configured { offloads, long, mtu, filters_vlans, .. } = *configured;
        let (device, filters) = (config.name().to_owned(), config.device_limits_mtu);
        Self {
            handle,
            device,
            driver,
            mtu,
            offloads,
            long,
            queues,
            filters,
            filters_vlans,
            _not_sync: PhantomData,
        }
    }

    /// The pools of long frames that it uses: one to send from if it has TSO, one to receive into if it has LRO.
    pub fn long_frames(&self) -> LongFrames {
        self.long
    }

    /// Number of queue pairs that were not taken yet.
    pub fn queues(&self) -> usize {
        self.queues.len()
    }

    /// The queue pairs, on the first call; nothing afterwards.
    pub fn take_queues(&mut self) -> Vec<QueuePair> {
        std::mem::take(&mut self.queues)
    }

    /// The device's name, without its options.
    pub fn device(&self) -> &str {
        &self.device
    }

    /// The name of DPDK's driver.
    pub fn driver(&self) -> &str {
        &self.driver
    }

    /// Largest payload of a frame, in bytes.
    pub fn mtu(&self) -> u16 {
        self.mtu
    }

    /// The offloads in effect: requested, and supported by the device.
    pub fn offloads(&self) -> Offloads {
        self.offloads
    }

    /// Whether the transmit offloads apply to IPv6 as well as to IPv4.
    pub fn offloads_ipv6(&self) -> bool {
        !Quirks::of(&self.driver).offloads_ipv4_only
    }

    /// Moves a packet socket and its queues to a new interface of the same name, if its own was deleted. Returns
    /// whether it did. The port keeps its MAC address.
    ///
    /// # Errors
    /// The new interface cannot be opened. A later call tries again.
    pub fn reattach(&mut self) -> Result<bool, PortError> {
        match &mut self.handle {
            Handle::Ethdev(_) => Ok(false),
            Handle::Kernel(interface) => interface.reattach(),
        }
    }

    /// The device's own address.
    pub fn mac(&self) -> Result<[u8; 6], PortError> {
        let id = match &self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => return Ok(interface.mac),
        };
        let mut mac = sys::rte_ether_addr::default();
        // SAFETY: the port is open; the address is ours to write.
        self.step("reading the address", || unsafe { sys::rte_eth_macaddr_get(id, &mut mac) })?;
        Ok(mac.addr_bytes)
    }

    /// Receives frames to another address, through a filter if the device has one. A multicast
    /// address enables all multicast.
    pub fn add_mac(&mut self, mac: [u8; 6]) -> Result<MacFilter, PortError> {
        let id = match &mut self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => {
                return interface.set_promiscuous(true).map(|()| MacFilter::Promiscuous);
            }
        };
        let filter = Quirks::of(&self.driver).filter_for(mac);
        let mut address = sys::rte_ether_addr { addr_bytes: mac };
        // SAFETY: the port is open; the address is copied by the call.
        let result = unsafe {
            match filter {
                MacFilter::Exact => sys::rte_eth_dev_mac_addr_add(id, &mut address, 0),
                MacFilter::AllMulticast => sys::rte_eth_allmulticast_enable(id),
                MacFilter::Promiscuous => -ENOTSUP,
            }
        };
        if result == 0 {
            return Ok(filter);
        }
        match self.set_promiscuous(true) {
            Ok(()) => Ok(MacFilter::Promiscuous),
            Err(_) if self.filters => Err(PortError::OneAddress { device: self.device.clone() }),
            Err(error) => Err(error),
        }
    }

    /// Turns promiscuous mode on or off.
    pub fn set_promiscuous(&mut self, on: bool) -> Result<(), PortError> {
        let id = match &mut self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => return interface.set_promiscuous(on),
        };
        // SAFETY: the port is open.
        self.step_if_supported("promiscuous mode", || unsafe {
            if on {
                sys::rte_eth_promiscuous_enable(id)
            } else {
                sys::rte_eth_promiscuous_disable(id)
            }
        })
    }

    /// Turns the reception of all multicast on or off. A device without that switch uses
    /// promiscuous mode.
    pub fn set_all_multicast(&mut self, on: bool) -> Result<(), PortError> {
        let id = match &mut self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => return interface.set_all_multicast(on),
        };
        // SAFETY: the port is open.
        let result = unsafe {
            if on {
                sys::rte_eth_allmulticast_enable(id)
            } else {
                sys::rte_eth_allmulticast_disable(id)
            }
        };
        if on && result == -ENOTSUP {
            return self.set_promiscuous(true);
        }
        self.step_if_supported("all-multicast mode", || result)
    }

    /// Puts the port into a VLAN, 1 to 4094. This affects the queues that
    /// [`take_queues`](Self::take_queues) has not handed out yet. They tag outgoing frames, and
    /// deliver only that VLAN's frames, untagged. Some devices lose their transmit offloads.
    pub fn set_vlan(&mut self, vlan: u16) {
        self.offloads = Quirks::of(&self.driver).offloads_in_vlan(self.offloads);
        self.long.send = self.long.send.filter(|_| self.offloads.tx_tcp_checksum);
        let result = match HOST_FILTERS_VLANS.contains(&self.driver.as_str()) {
            true => self.filter_vlans().and_then(|()| self.add_vlan(vlan)),
            false if self.filters_vlans || matches!(self.handle, Handle::Kernel(_)) => {
                self.add_vlan(vlan)
            }
            false => Ok(()),
        };
        if let Err(error) = result {
            tracing::warn!(%error, vlan, "the device may keep the VLAN's frames from the node");
        }
        self.queues.iter_mut().for_each(|queues| queues.set_vlan(vlan));
    }

    /// Receives tagged frames of this VLAN, too.
    fn add_vlan(&mut self, vlan: u16) -> Result<(), PortError> {
        let id = match &mut self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => return interface.set_promiscuous(true),
        };
        // SAFETY: the port is open.
        self.step("adding a VLAN", || unsafe { sys::rte_eth_dev_vlan_filter(id, vlan, 1) })
    }

    /// Makes ethdev pass VLANs on to the device.
    fn filter_vlans(&mut self) -> Result<(), PortError> {
        let id = match &self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(_) => return Ok(()),
        };
        // SAFETY: the port is open.
        self.step("switching its VLAN filter on", || unsafe {
            match sys::rte_eth_dev_get_vlan_offload(id) {
                error if error < 0 => error,
                on => sys::rte_eth_dev_set_vlan_offload(id, on | VLAN_FILTER),
            }
        })
    }

    /// The link's state, without waiting for a negotiation.
    pub fn link(&self) -> Result<Link, PortError> {
        let id = match &self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => return Ok(interface.link()),
        };
        let mut link = sys::rte_eth_link::default();
        // SAFETY: the port is open; the struct is ours to write.
        self.step("reading the link", || unsafe { sys::rte_eth_link_get_nowait(id, &mut link) })?;
        let speed_mbps = if link.link_speed == u32::MAX { 0 } else { link.link_speed };
        Ok(Link { up: link.link_status() == sys::RTE_ETH_LINK_UP as u16, speed_mbps })
    }

    /// What the device counted since it started.
    pub fn stats(&self) -> Result<Stats, PortError> {
        let id = match &self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => return Ok(interface.stats()),
        };
        stats::stats(id, &self.device)
    }

    /// The driver's own counters, by name.
    pub fn xstats(&self) -> Result<Vec<(String, u64)>, PortError> {
        let id = match &self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => return Ok(interface.xstats()),
        };
        stats::xstats(id, &self.device)
    }

    fn step(&self, step: &'static str, call: impl FnOnce() -> i32) -> Result<(), PortError> {
        try_step(&self.device, step, call)
    }

    /// Ignores an unsupported call: a virtual device without a filter has no switch for it.
    fn step_if_supported(
        &self,
        step: &'static str,
        call: impl FnOnce() -> i32,
    ) -> Result<(), PortError> {
        self.step(step, || match call() {
            result if result == -ENOTSUP && !self.filters => 0,
            result => result,
        })
    }
}

impl Drop for OpenPort {
    fn drop(&mut self) {
        // SAFETY: no queue handle is left (each holds this value), so nobody polls the port. The
        // device pointer is read before the port is gone, and stays valid until it is removed.
        unsafe {
            let mut info = sys::rte_eth_dev_info::default();
            let known = sys::rte_eth_dev_info_get(self.id, &mut info) == 0;
            if self.started.load(Ordering::SeqCst) {
                sys::rte_eth_dev_stop(self.id);
            }
            sys::rte_eth_dev_close(self.id);
            if self.detach && known && !info.device.is_null() {
                sys::rte_dev_remove(info.device);
            }
        }
        IN_USE[usize::from(self.id)].store(false, Ordering::SeqCst);
    }
}

/// The first port of a device that EAL found. Most ports have their device's name. Those of mlx4 do
/// not, since its device can have two.
fn port_of(device: &str) -> Option<u16> {
    let belongs_to_device = |id: &u16| {
        let mut info = sys::rte_eth_dev_info::default();
        // SAFETY: the first call takes any number. The second takes a port's number and writes to
        // our memory. Every existing device has a name.
        unsafe {
            sys::rte_eth_dev_is_valid_port(*id) != 0
                && sys::rte_eth_dev_info_get(*id, &mut info) == 0
                && !info.device.is_null()
                && CStr::from_ptr(sys::rte_dev_name(info.device)).to_bytes() == device.as_bytes()
        }
    };
    (0..sys::RTE_MAX_ETHPORTS as u16).find(belongs_to_device)
}

fn dev_info(id: u16, device: &str) -> Result<sys::rte_eth_dev_info, PortError> {
    let mut info = sys::rte_eth_dev_info::default();
    // SAFETY: the port is attached; the struct is ours to write.
    try_step(device, "asking for its abilities", || unsafe {
        sys::rte_eth_dev_info_get(id, &mut info)
    })?;
    Ok(info)
}

/// Runs a control call of DPDK, and puts its warnings into the error.
fn try_step(device: &str, step: &'static str, call: impl FnOnce() -> i32) -> Result<(), PortError> {
    let (result, warnings) = log::record(call);
    if result >= 0 {
        return Ok(());
    }
    Err(PortError::Refused {
        device: device.to_owned(),
        step,
        reason: system::result_text(result),
        log: warnings.join("; "),
    })
}

const ENOTSUP: i32 = 95;
/// `RTE_ETH_VLAN_FILTER_OFFLOAD`.
const VLAN_FILTER: i32 = 2;

/// Virtual functions: the host's driver passes them the VLANs that they ask for.
const HOST_FILTERS_VLANS: [&str; 2] = ["net_iavf", "net_ixgbe_vf"];
