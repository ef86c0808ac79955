//! Bonds of several devices. DPDK's `net_bonding` driver runs LACP and selects the members.

use std::time::{Duration, Instant};

use arrayvec::ArrayVec;
use dpdk_sys as sys;

use super::quirks::{Quirks, driver_name};
use super::{
    Handle, Link, LongFrames, OpenPort, Port, PortConfig, Steering, attach, dev_info, lacp,
    try_step,
};
use crate::eal::Eal;
use crate::error::PortError;
use crate::mbuf::Mbuf;
use crate::mempool::Mempool;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BondMode {
    /// IEEE 802.3ad. The flows are distributed by their addresses and ports.
    Lacp,
    ActiveBackup,
}

/// The state of one device in a bond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BondMember {
    pub link: Link,
    /// Whether the member has a link and, with LACP, belongs to the aggregate and is not silent.
    pub is_usable: bool,
    /// Whether the member carries traffic.
    pub is_active: bool,
}

#[derive(Debug)]
pub(super) struct Bond {
    pub mode: BondMode,
    pub members: Vec<OpenPort>,
    pub bypass: lacp::Bypass,
}

impl Bond {
    /// Closes the members that would not survive their removal. The bond must be stopped.
    pub fn close_fragile_members(&mut self) {
        self.members.retain(|member| {
            !dev_info(member.id, "bond member")
                .is_ok_and(|info| Quirks::of(&driver_name(&info)).cannot_leave_bond)
        });
    }
}

impl Port {
    /// Opens a bond of devices with the same driver, which must be able to report a lost link. The
    /// first member's settings apply to all. [`driver`](Self::driver) returns the members' driver.
    ///
    /// With LACP, all queues must be polled, and [`TxQueue::maintain`](super::TxQueue::maintain)
    /// must be called, at least every 100 ms. See also [`watch_members`](Self::watch_members).
    ///
    /// # Errors
    /// Fails if there is no member, or under the same conditions as [`open`](Self::open).
    pub fn open_bond(
        _eal: &Eal,
        mode: BondMode,
        members: &[PortConfig],
        pool: &Mempool,
        long: LongFrames,
        steering: Option<Steering>,
    ) -> Result<Self, PortError> {
        let devices: Vec<OpenPort> =
            members.iter().map(OpenPort::claim).collect::<Result<_, _>>()?;
        let Some(first) = devices.first() else {
            return Err(PortError::InvalidName { device: String::new() });
        };

        let config =
            PortConfig { device: format!("net_bonding{}", first.id), ..members[0].clone() };
        let name = attach::c_string(config.name())?;
        // SAFETY: the name is a C string that the call copies, and the member is attached.
        try_step(config.name(), "creating the bond", || unsafe {
            sys::shim_bond_create(name.as_ptr(), mode == BondMode::Lacp, first.id)
        })?;

        let mut open = OpenPort::claim(&config)?;
        open.detach = true;
        let bond = open.bond.insert(Bond { mode, members: devices, bypass: Default::default() });
        for (device, member) in bond.members.iter().zip(members) {
            let quirks = Quirks::of(&driver_name(&dev_info(device.id, member.name())?));
            // SAFETY: both ports are attached and stopped, and the bond is stopped before a member is closed.
            try_step(member.name(), "joining the bond", || unsafe {
                sys::shim_bond_add(open.id, device.id, quirks.no_link_callbacks)
            })?;
        }

        // The bonding driver has no receive interrupts.
        let port = Self::start_ethdev(open, &config, pool, long, steering, false)?;
        if let (BondMode::Lacp, Handle::Ethdev(open)) = (mode, &port.handle) {
            lacp::request_fast_rate(open.devices(), config.name())?;
        }
        port.with_filters(&config)
    }

    /// Returns the state of each member, or an empty list if the port is not a bond.
    ///
    /// # Errors
    /// Fails if a member's link state cannot be read.
    pub fn bond_members(&self) -> Result<Vec<BondMember>, PortError> {
        let Handle::Ethdev(open) = &self.handle else { return Ok(Vec::new()) };
        let Some(bond) = &open.bond else { return Ok(Vec::new()) };

        let read = |(index, member): (usize, &OpenPort)| {
            let link = self.link_of(member.id)?;
            let is_silent = self.activity.get(index).is_some_and(|activity| activity.is_silent());
            let works = link.up && !is_silent && !member.was_reset();

            // SAFETY: both ports are open.
            let is_active = works && unsafe { sys::shim_bond_is_active(open.id, member.id) };
            let is_usable = if bond.mode == BondMode::Lacp { is_active } else { works };
            Ok(BondMember { link, is_usable, is_active })
        };
        bond.members.iter().enumerate().map(read).collect()
    }

    /// Polls the bonds among `ports` until each has an active member, and discards the frames that
    /// arrive meanwhile. Returns false after `timeout`. The ports must still have their queues.
    ///
    /// # Errors
    /// Fails if a member's link state cannot be read.
    pub fn await_bonds(ports: &mut [&mut Port], timeout: Duration) -> Result<bool, PortError> {
        let deadline = Instant::now() + timeout;
        loop {
            let mut is_ready = true;
            for port in ports.iter_mut() {
                let members = port.bond_members()?;
                if members.is_empty() {
                    continue;
                }

                is_ready &= members.iter().any(|member| member.is_active);
                for queues in &mut port.queues {
                    queues.rx.receive(&mut ArrayVec::<Mbuf, 32>::new());
                    queues.tx.maintain();
                }
            }

            if is_ready || Instant::now() >= deadline {
                return Ok(is_ready);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}
