//! Detects an LACP member that keeps its carrier but receives nothing.
//!
//! DPDK waits 90 s for a partner's LACPDU, and has no setting for the short timeout. The bond therefore asks the switch
//! for one LACPDU per second, and this module watches each member's counters. Any frame counts, so an overloaded member
//! that loses LACPDUs is not mistaken for a silent one. Until DPDK drops a silent member too, frames bypass it.

use std::sync::atomic::{AtomicU32, Ordering};

use dpdk_sys as sys;

use super::bond::Bond;
use super::{BondMode, Handle, OpenPort, Port, stats, try_step};
use crate::error::PortError;

/// With a call of [`Port::watch_members`] every 100 ms, this is the short timeout of IEEE 802.1AX. Calls are counted
/// instead of time, because a paused process has not received anything either.
const SILENT_POLLS: u8 = 30;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Activity {
    frames: u64,
    quiet_polls: u8,
}

impl Activity {
    fn record(&mut self, frames: u64) {
        let is_quiet = std::mem::replace(&mut self.frames, frames) == frames;
        self.quiet_polls = if is_quiet { self.quiet_polls.saturating_add(1) } else { 0 };
    }

    pub fn is_silent(self) -> bool {
        self.quiet_polls >= SILENT_POLLS
    }
}

/// The members that transmit in place of the bond, as a bit for each index. It is empty while the bond itself avoids
/// all silent members.
#[derive(Debug, Default)]
pub(super) struct Bypass(AtomicU32);

impl Bond {
    /// Returns the port on which a queue must transmit instead of the bond.
    #[inline]
    pub fn bypass_port(&self, queue: u16) -> Option<u16> {
        let mask = self.bypass.0.load(Ordering::Relaxed);
        let turn = u32::from(queue).checked_rem(mask.count_ones())?;
        let mut working =
            self.members.iter().enumerate().filter(|(index, _)| mask >> index & 1 == 1);
        working.nth(turn as usize).map(|(_, member)| member.id)
    }
}

/// Makes the members of a started LACP bond request the fast rate.
pub(super) fn request_fast_rate(members: &[OpenPort], device: &str) -> Result<(), PortError> {
    members.iter().try_for_each(|member| {
        // SAFETY: the member is started, so it has its queues.
        try_step(device, "requesting fast LACP", || unsafe { sys::shim_lacp_hook(member.id) })
    })
}

impl Port {
    /// Stops using the members of an LACP bond that have been silent for three seconds, and resumes when they receive
    /// again. Call this every 100 ms. It does nothing for other ports.
    pub fn watch_members(&mut self) {
        let Handle::Ethdev(open) = &self.handle else { return };
        let Some(bond) = open.bond.as_ref().filter(|bond| bond.mode == BondMode::Lacp) else {
            return;
        };
        self.activity.resize(bond.members.len(), Activity::default());

        let (mut working, mut silent) = (0, 0);
        for (index, (member, activity)) in bond.members.iter().zip(&mut self.activity).enumerate() {
            // The counters of a device that was reset cannot be read.
            let stats = stats::stats(member, &self.device).unwrap_or_default();
            activity.record(stats.rx_packets + stats.rx_missed + stats.rx_no_mbuf);

            // SAFETY: both ports are open.
            if unsafe { sys::shim_bond_is_active(open.id, member.id) } {
                *(if activity.is_silent() { &mut silent } else { &mut working }) |= 1 << index;
            }
        }

        // If all members are silent, none is better than another.
        let avoided: u32 = if working == 0 { 0 } else { silent };
        bond.bypass.0.store(if avoided == 0 { 0 } else { working }, Ordering::Relaxed);
        for (index, member) in bond.members.iter().enumerate() {
            // SAFETY: the call only sets a flag.
            unsafe { sys::shim_lacp_withdraw(member.id, avoided >> index & 1 == 1) };
        }
    }
}
