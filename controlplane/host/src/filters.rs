//! The tc filters that run the nodes' fast paths.
//!
//! Before Linux 6.6, a filter outlives the process that has added it. So each one is recorded with the host's other
//! [changes](crate::forwarding), and removed once its node's device is gone.

use std::collections::BTreeSet;
use std::os::fd::BorrowedFd;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::netlink::tc;
use crate::{Plan, Topology, forwarding};

pub use tc::PRIORITY;

/// What has been added to the host's interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Filters {
    filters: BTreeSet<Filter>,
    /// The indices of the interfaces that had no ingress queueing discipline.
    disciplines: BTreeSet<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Filter {
    interface: u32,
    /// The index of the node's device, which is also the filter's handle.
    device: u32,
}

impl Filters {
    /// Removes the filters that are `unwanted`, and then the queueing disciplines that no other program has come to use.
    fn remove(&mut self, unwanted: impl Fn(&Filter) -> bool) {
        self.filters.retain(|filter| {
            !unwanted(filter) || tc::delete_filter(filter.interface, filter.device).is_err()
        });
        self.disciplines.retain(|interface| {
            self.filters.iter().any(|filter| filter.interface == *interface)
                || tc::delete_unused_discipline(*interface).is_err()
        });
    }

    /// Removes the filters of the nodes that have ended.
    pub(crate) fn remove_orphans(&mut self, plans: &[Plan], topology: &Topology) {
        let has_plan = |name: &str| plans.iter().any(|plan| plan.device == name);
        self.remove(|filter| {
            !topology.at(filter.device).is_some_and(|device| has_plan(&device.name))
        });
    }
}

/// Makes these programs, by interface index, the only ones of the node whose device has the index `device`.
///
/// # Errors
/// Fails if the kernel rejects a filter.
pub fn set(plan: &Plan, device: u32, programs: &[(u32, BorrowedFd<'_>)]) -> anyhow::Result<()> {
    forwarding::change_filters(|record| {
        let is_wanted = |interface| programs.iter().any(|(wanted, _)| *wanted == interface);
        record.remove(|filter| filter.device == device && !is_wanted(filter.interface));
        programs.iter().try_for_each(|&(interface, program)| {
            record.filters.insert(Filter { interface, device });
            let mut add = || {
                if tc::add_discipline(interface)? {
                    record.disciplines.insert(interface);
                }
                tc::add_filter(interface, device, &plan.device, program)
            };
            add().with_context(|| {
                let name = nix::net::if_::if_indextoname(interface).unwrap_or_default();
                format!("cannot add a tc filter to {name:?}, which needs the modules sch_ingress and cls_bpf")
            })
        })
    })
}
