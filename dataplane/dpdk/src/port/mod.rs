//! Opens, configures and starts devices. A device is closed once its port and all its queues have been dropped.

mod af_packet;
mod attach;
mod bond;
mod config;
mod filters;
mod gso;
mod interrupt;
mod lacp;
mod queue;
mod quirks;
mod reset;
mod rss;
mod socket;
mod stats;
mod steering;
pub mod vlan;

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
use interrupt::Interrupt;
use quirks::{Quirks, driver_name};
use socket::Interface;

pub use bond::{BondMember, BondMode};
pub use config::{Offloads, PortConfig};
pub use filters::MacFilter;
pub use gso::LongFrames;
pub use queue::{QueueCounters, QueuePair, RxQueue, TxQueue};
pub use stats::Stats;
pub use steering::Steering;

/// A started port. Its queues can be taken once with [`Port::take_queues`], and may outlive the port.
#[derive(Debug)]
pub struct Port {
    handle: Handle,
    device: String,
    driver: String,
    mtu: u16,
    offloads: Offloads,
    long: LongFrames,
    queues: Vec<QueuePair>,
    /// Whether the device filters by MAC address. Virtual devices receive all frames.
    filters: bool,
    filters_vlans: bool,
    rss_table: Option<Vec<u16>>,
    /// The recent activity of each member of an LACP bond.
    activity: Vec<lacp::Activity>,
    /// Makes the type `!Sync`, because DPDK control calls on the same port must not run concurrently.
    _not_sync: PhantomData<std::cell::Cell<()>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    pub up: bool,
    /// Link speed in Mbit/s, or 0 if unknown.
    pub speed_mbps: u32,
}

#[derive(Debug)]
enum Handle {
    Ethdev(Arc<OpenPort>),
    Kernel(Box<Interface>),
}

/// An open DPDK device, which is closed when the last reference is dropped.
#[derive(Debug)]
struct OpenPort {
    id: u16,
    started: AtomicBool,
    detach: bool,
    bond: Option<bond::Bond>,
}

static IN_USE: [AtomicBool; sys::RTE_MAX_ETHPORTS as usize] =
    [const { AtomicBool::new(false) }; sys::RTE_MAX_ETHPORTS as usize];

impl Port {
    /// Attaches, configures and starts the device. Frames are received into `pool`, whose data room must be large
    /// enough for the largest frame.
    ///
    /// # Errors
    /// Fails if the device is unavailable or rejects the settings. The device is closed again in that case.
    pub fn open(eal: &Eal, config: &PortConfig, pool: &Mempool) -> Result<Self, PortError> {
        Self::open_with(eal, config, pool, LongFrames::default())
    }

    /// Like `open`, but also enables GSO frames if the device supports TSO or LRO.
    ///
    /// # Errors
    /// Fails under the same conditions as [`open`](Self::open).
    pub fn open_with(
        eal: &Eal,
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
    ) -> Result<Self, PortError> {
        Self::open_steered(eal, config, pool, long, None)
    }

    /// Like `open_with`, but distributes received frames among the queues according to `steering`. A NIC also needs
    /// [`PortConfig::rss_key`] for this.
    ///
    /// # Errors
    /// Fails under the same conditions as [`open`](Self::open).
    pub fn open_steered(
        _eal: &Eal,
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
        steering: Option<Steering>,
    ) -> Result<Self, PortError> {
        Self::open_any(config, pool, long, steering, false)
    }

    /// Like `open_steered`, but also requests receive interrupts for [`RxQueue::arm`]. A device that rejects them is
    /// opened without them.
    ///
    /// # Errors
    /// Fails under the same conditions as [`open`](Self::open).
    pub fn open_with_interrupts(
        _eal: &Eal,
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
        steering: Option<Steering>,
    ) -> Result<Self, PortError> {
        Self::open_any(config, pool, long, steering, true)
    }

    fn open_any(
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
        steering: Option<Steering>,
        interrupts: bool,
    ) -> Result<Self, PortError> {
        let port = if config.name().starts_with(hw_profiles::PACKET_SOCKET) {
            Self::open_interface(config, pool, long, steering)?
        } else {
            Self::start_ethdev(OpenPort::claim(config)?, config, pool, long, steering, interrupts)?
        };
        port.with_filters(config)
    }

    fn open_interface(
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
        steering: Option<Steering>,
    ) -> Result<Self, PortError> {
        attach::check(config)?;
        let configured = socket::configure(config, long, steering);
        let (interface, halves) = Interface::open(config, pool, &configured)?;
        let queues = halves
            .into_iter()
            .map(|halves| QueuePair::from_socket(halves, &configured, pool))
            .collect();
        let driver = hw_profiles::PACKET_SOCKET.to_owned();
        Ok(Self::new(Handle::Kernel(Box::new(interface)), driver, config, &configured, queues))
    }

    fn start_ethdev(
        open: OpenPort,
        config: &PortConfig,
        pool: &Mempool,
        long: LongFrames,
        steering: Option<Steering>,
        interrupts: bool,
    ) -> Result<Self, PortError> {
        let device = config.name();
        let open = Arc::new(open);
        let mut info = dev_info(open.id, device)?;
        if let Some(bond) = &open.bond {
            // A bond has the quirks of its members.
            info.driver_name = dev_info(bond.members[0].id, device)?.driver_name;
        }
        let driver = driver_name(&info);
        let start = |interrupts| {
            let configured =
                config::configure(&open, &info, config, pool, long, steering, interrupts)?;
            // SAFETY: the port is configured and not yet started.
            try_step(device, "start", || unsafe { sys::rte_eth_dev_start(open.id) })?;
            Ok::<_, PortError>(configured)
        };

        // The sockets of this driver signal frames without any setup.
        let waits_on_sockets = interrupts && driver == "net_af_packet" && open.bond.is_none();
        // A driver may reject receive interrupts. They are optional, so try again without them.
        let mut interrupts = interrupts && !Quirks::of(&driver).no_rx_interrupts;
        let configured = match start(interrupts) {
            Err(error) if interrupts => {
                interrupts = false;
                let configured = start(interrupts)?;
                tracing::warn!(%error, "cannot enable receive interrupts; the port will be polled");
                configured
            }
            result => result?,
        };
        open.started.store(true, Ordering::SeqCst);
        // A virtual function is also reset while it is configured, if it requests more queues.
        open.devices().iter().try_for_each(|member| reset::watch(member, device))?;
        let rss_table = steer(&open, device, &info, &configured);

        let mut queues: Vec<_> = (0..configured.queues)
            .map(|index| QueuePair::from_ethdev(&open, index, &configured, pool))
            .collect();
        if (interrupts || waits_on_sockets)
            && let Some(all) = Interrupt::of_port(open.id, configured.queues, &info)
        {
            for (pair, interrupt) in queues.iter_mut().zip(all) {
                pair.set_interrupt(interrupt);
            }
        }
        Ok(Self {
            rss_table,
            ..Self::new(Handle::Ethdev(open), driver, config, &configured, queues)
        })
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
            rss_table: None,
            activity: Vec::new(),
            _not_sync: PhantomData,
        }
    }

    /// Returns the GSO frame pools in use: the send pool if the port has TSO, and the receive pool if it has LRO.
    pub fn long_frames(&self) -> LongFrames {
        self.long
    }

    /// Returns the number of queue pairs that have not been taken yet.
    pub fn queues(&self) -> usize {
        self.queues.len()
    }

    /// Takes the queue pairs. Subsequent calls return an empty vector.
    pub fn take_queues(&mut self) -> Vec<QueuePair> {
        std::mem::take(&mut self.queues)
    }

    /// Returns the device name without its options.
    pub fn device(&self) -> &str {
        &self.device
    }

    pub fn driver(&self) -> &str {
        &self.driver
    }

    /// Returns the maximum payload of a frame, in bytes.
    pub fn mtu(&self) -> u16 {
        self.mtu
    }

    /// Returns the offloads in effect, which are those both requested and supported by the device.
    pub fn offloads(&self) -> Offloads {
        self.offloads
    }

    /// Returns the queue of each entry of the NIC's RSS table, or `None` if the port has no table or its contents are
    /// unknown. The table only approximates the port's [`Steering`] if it is too small or cannot be changed.
    pub fn rss_table(&self) -> Option<&[u16]> {
        self.rss_table.as_deref()
    }

    /// Returns whether the transmit offloads apply to IPv6 as well as IPv4.
    pub fn offloads_ipv6(&self) -> bool {
        !Quirks::of(&self.driver).offloads_ipv4_only
    }

    /// Moves a packet socket and its queues to a new interface of the same name if the original was deleted. Returns
    /// whether the port was moved. The port keeps its MAC address.
    ///
    /// # Errors
    /// Fails if the new interface cannot be opened. The call can be retried later.
    pub fn reattach(&mut self) -> Result<bool, PortError> {
        match &mut self.handle {
            Handle::Ethdev(_) => Ok(false),
            Handle::Kernel(interface) => interface.reattach(),
        }
    }

    pub fn mac(&self) -> Result<[u8; 6], PortError> {
        let id = match &self.handle {
            Handle::Ethdev(open) => open.id,
            Handle::Kernel(interface) => return Ok(interface.mac),
        };
        let mut mac = sys::rte_ether_addr::default();
        // SAFETY: the port is open, and `mac` is valid for writes.
        self.step("reading the MAC address", || unsafe { sys::rte_eth_macaddr_get(id, &mut mac) })?;
        Ok(mac.addr_bytes)
    }

    /// Returns the link state without waiting for autonegotiation.
    pub fn link(&self) -> Result<Link, PortError> {
        match &self.handle {
            Handle::Ethdev(open) => self.link_of(open.id),
            Handle::Kernel(interface) => Ok(interface.link()),
        }
    }

    fn link_of(&self, id: u16) -> Result<Link, PortError> {
        let is_bond = matches!(&self.handle, Handle::Ethdev(open) if open.bond.is_some());
        let read = if is_bond { sys::shim_bond_link } else { sys::shim_link };
        let (mut up, mut speed_mbps) = (false, 0);
        // SAFETY: the port is open, and both pointers are valid for writes.
        self.step("reading the link state", || unsafe { read(id, &mut up, &mut speed_mbps) })?;
        Ok(Link { up, speed_mbps })
    }

    /// Returns the device's counters since it was started.
    pub fn stats(&self) -> Result<Stats, PortError> {
        match &self.handle {
            Handle::Ethdev(open) => stats::stats(open, &self.device),
            Handle::Kernel(interface) => Ok(interface.stats()),
        }
    }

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
}

impl OpenPort {
    /// Attaches a device if necessary, and marks it as in use.
    fn claim(config: &PortConfig) -> Result<OpenPort, PortError> {
        let attached = match port_of(config.name()) {
            Some(id) => attach::Attached { id, by_us: false },
            None => attach::attach(config)?,
        };
        if IN_USE[usize::from(attached.id)].swap(true, Ordering::SeqCst) {
            return Err(PortError::AlreadyOpen { device: config.name().to_owned() });
        }

        let started = AtomicBool::new(false);
        Ok(OpenPort { id: attached.id, started, detach: attached.by_us, bond: None })
    }

    /// Returns the members of a bond, or else this device.
    fn devices(&self) -> &[OpenPort] {
        self.bond.as_ref().map_or(std::slice::from_ref(self), |bond| &bond.members)
    }
}

impl Drop for OpenPort {
    fn drop(&mut self) {
        // SAFETY: every queue handle holds a reference to this value, so none is left to poll the port. The device
        // pointer is read before the port is closed, and remains valid until the device is removed.
        unsafe {
            let mut info = sys::rte_eth_dev_info::default();
            let known = sys::rte_eth_dev_info_get(self.id, &mut info) == 0;
            if self.started.load(Ordering::SeqCst) {
                sys::rte_eth_dev_stop(self.id);
            }
            if let Some(bond) = &mut self.bond {
                bond.close_fragile_members();
                // The bond skips the closed members, but logs an error for each.
                log::record(|| sys::rte_eth_dev_close(self.id));
            } else {
                sys::rte_eth_dev_close(self.id);
            }
            if self.detach && known && !info.device.is_null() {
                sys::rte_dev_remove(info.device);
            }
        }
        IN_USE[usize::from(self.id)].store(false, Ordering::SeqCst);
    }
}

/// Returns the first port of a device that EAL has probed. The lookup is by device name, because mlx4 devices can have
/// two ports, which are therefore not named after the device.
fn port_of(device: &str) -> Option<u16> {
    let belongs_to_device = |id: &u16| {
        let mut info = sys::rte_eth_dev_info::default();
        // SAFETY: the first call accepts any ID. The second gets a valid port ID and writes only to `info`. Every
        // existing device has a name.
        unsafe {
            sys::rte_eth_dev_is_valid_port(*id) != 0
                && sys::rte_eth_dev_info_get(*id, &mut info) == 0
                && !info.device.is_null()
                && CStr::from_ptr(sys::rte_dev_name(info.device)).to_bytes() == device.as_bytes()
        }
    };
    (0..sys::RTE_MAX_ETHPORTS as u16).find(belongs_to_device)
}

/// Applies the steering of a started port, and returns its RSS table. Failures are not fatal, because a worker hands
/// off the frames that belong to another one.
fn steer(
    open: &OpenPort,
    device: &str,
    info: &sys::rte_eth_dev_info,
    configured: &Configured,
) -> Option<Vec<u16>> {
    let steering = configured.steering.filter(|_| configured.offloads.rss)?;
    if steering.udp && !config::hashes_udp(info) {
        tracing::warn!(
            device,
            "the driver does not hash UDP ports, so one core may receive all UDP frames"
        );
    }

    // A bond reads the size of its members' tables before some of them know it.
    let quirks = Quirks::of(&driver_name(info));
    let program = |open| {
        let mut table = rss::StartedPort { open, device };
        rss::program(&mut table, quirks, info.reta_size, steering, configured.queues)
    };
    match open.devices().iter().map(program).collect::<Result<Vec<_>, _>>() {
        Ok(tables) => tables.into_iter().min_by_key(Vec::len),
        Err(error) => {
            tracing::warn!(%error, "cannot program the RSS table; more frames will cross between cores");
            None
        }
    }
}

fn dev_info(id: u16, device: &str) -> Result<sys::rte_eth_dev_info, PortError> {
    let mut info = sys::rte_eth_dev_info::default();
    // SAFETY: the port is attached, and `info` is valid for writes.
    try_step(device, "querying its capabilities", || unsafe {
        sys::rte_eth_dev_info_get(id, &mut info)
    })?;
    Ok(info)
}

/// Runs a DPDK control call. If the call fails, the error includes the warnings that it logged.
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
