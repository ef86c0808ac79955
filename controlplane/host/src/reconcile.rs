//! Makes the host's settings match its running nodes, without making it a router for other traffic.
//!
//! ```text
//!  kernel ---> observe ---> plan ---> apply ---> kernel
//!                            ^          |
//!  the nodes' plans ---------+- record -'
//! ```
//!
//! [`plan`] is a pure function. The same pass sets the host up, restores what another program has removed, and undoes
//! everything after the last node.

mod apply;
mod observe;
mod plan;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::BTreeSet;
use std::{fs, thread};

use crate::detours::{Detour, MAX_LINGER};
use crate::masquerading::Masqueraded;
use crate::record::{self, Changes, Files};
use crate::ruleset::optional;
use crate::{Plan, netlink};
use apply::{TableRejected, Warnings};
use observe::Observed;

pub use plan::device_settings;
pub use watch::start_watching;

/// Removes a node's device and registration, and restores the settings if it was the last node.
pub fn unregister(plan: &Plan) -> anyhow::Result<()> {
    let deleted = netlink::delete_link(&plan.device);
    Files::lock()?.unregister(plan)?;
    update(false).and(deleted.map_err(Into::into))
}

/// Records the masqueraded networks for a node's VIPs, and updates the table if they have changed.
pub fn set_masqueraded(plan: &Plan, found: Vec<Masqueraded>) -> anyhow::Result<()> {
    let is_own = |network: &Masqueraded| plan.vips.contains(&network.vip);
    if record::recorded().masqueraded.iter().filter(|network| is_own(network)).eq(&found) {
        return Ok(());
    }

    let replace = |changes: &mut Changes| {
        changes.masqueraded.retain(|network| !is_own(network));
        changes.masqueraded.extend(found);
    };
    update_with(false, replace).map(drop)
}

/// Replaces a node's detours, and returns once they are in effect.
///
/// # Errors
/// Fails if the host refuses the rules.
pub fn set_detours(plan: &Plan, detours: BTreeSet<Detour>) -> anyhow::Result<()> {
    update_with(false, |changes| changes.detours.set(plan, detours)).map(drop)
}

/// Returns whether the host still has a node's detours. They are lost if the record is deleted or unreadable.
#[must_use]
pub fn has_detours(plan: &Plan) -> bool {
    record::recorded().detours.of(plan).next().is_some()
}

/// Restores the settings that killed agents have left behind.
///
/// # Errors
/// Fails if the settings cannot be changed.
pub fn clean_up() -> anyhow::Result<()> {
    if !fs::exists(record::DIRECTORY)? {
        return Ok(());
    }

    // The node may have been the primary, whose backends send their replies here until the takeover.
    let running = Files::lock()?.plans().unwrap_or_default();
    if record::recorded().detours.has_orphans(&running) {
        thread::sleep(MAX_LINGER);
    }
    update(false)
}

/// Runs one pass. With `reads_table`, it also restores a table that another program has deleted, or replaced with a
/// saved copy.
pub fn update(reads_table: bool) -> anyhow::Result<()> {
    update_with(reads_table, |_| {}).map(drop)
}

fn update_with(reads_table: bool, edit: impl FnOnce(&mut Changes)) -> anyhow::Result<Warnings> {
    let files = Files::lock()?;
    if !files.exist() {
        return Ok(Warnings::new());
    }

    let plans = files.plans()?;
    let mut record = files.load();
    edit(&mut record);
    let host = Observed::read(&plans, &record, reads_table)?;

    let wanted = plan::plan(&host, &plans, record.clone());
    match apply::apply(&files, &wanted) {
        Err(error) if error.is::<TableRejected>() => {
            record.refused = optional::refused(&plans, &host.topology, &wanted.record)?;
            apply::apply(&files, &plan::plan(&host, &plans, record))
        }
        result => result,
    }
}
