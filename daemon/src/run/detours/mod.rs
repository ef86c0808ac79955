//! Tracks the backends that see their clients' addresses. In host mode, each needs a [`Detour`] on every node's host.
//!
//! A detour is added before its backend can get a client: when a configuration is offered, or a name is resolved. It
//! is removed once the [sweeper] has found no connection for it.

pub mod needs;
pub mod sweeper;

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use config::Cluster;
use host::{Detour, Plan};

use needs::Names;

#[derive(Debug, Default)]
pub struct Detours {
    /// Absent on an appliance, which needs no detours.
    plan: Option<Plan>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    installed: BTreeSet<Detour>,
    /// Until the first installation, the host may still have the detours of a killed node.
    is_synchronized: bool,
    /// The detours that have been requested since the last sweep.
    requested: BTreeSet<Detour>,
    /// The detours that the last sweep found unused. A connection that changes its backend can escape one scan.
    unused: BTreeSet<Detour>,
    /// Covers all pools, because a backend keeps its address when a reload makes its pool transparent.
    names: Names,
}

impl Detours {
    pub fn new(plan: Option<Plan>) -> Detours {
        Detours { plan, ..Detours::default() }
    }

    pub fn set_names(&self, names: Names) {
        self.lock().names = names;
    }

    /// Adds the detours of a configuration, and returns once they are in effect.
    pub fn add(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let mut state = self.lock();
        let needed = needs::of_cluster(cluster, &state.names);
        let all = &state.installed | &needed;
        state.requested.extend(needed);
        self.install(&mut state, all)
    }

    /// Returns whether any detour has not been requested since the last sweep.
    fn has_leftovers(&self) -> bool {
        let state = self.lock();
        !state.installed.is_subset(&state.requested)
    }

    /// Adds the detours of the `connected` backends, and removes those that are unused for the second time.
    fn sweep(&self, connected: &BTreeSet<Detour>) -> anyhow::Result<()> {
        let mut state = self.lock();
        state.is_synchronized &=
            state.installed.is_empty() || self.plan.as_ref().is_none_or(host::has_detours);

        let mut needed = std::mem::take(&mut state.requested);
        for backend in connected {
            let existing = needs::covering(&needed, backend)
                .or_else(|| needs::covering(&state.installed, backend));
            needed.insert(existing.unwrap_or(*backend));
        }

        state.unused = &(&state.installed - &needed) - &state.unused;
        needed.extend(&state.unused);
        self.install(&mut state, needed)
    }

    fn install(&self, state: &mut State, detours: BTreeSet<Detour>) -> anyhow::Result<()> {
        if state.is_synchronized && detours == state.installed {
            return Ok(());
        }
        if let Some(plan) = &self.plan {
            host::set_detours(plan, detours.clone())
                .context("cannot add the host's rules for transparent or direct backends")?;
        }

        state.installed = detours;
        state.is_synchronized = true;
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(first_port: u16, last_port: u16) -> Detour {
        Detour::Transparent { address: [10, 77, 0, 21].into(), first_port, last_port }
    }

    #[test]
    fn detour_of_a_named_backend_lasts_as_long_as_its_connections() {
        let text = config::testing::in_host_mode()
            .replace("10.77.0.1:80", "web.example")
            .replace("port = 80", "port = '80-89'\nvip = '10.77.0.100'")
            .replace("backend =", "transparent = true\nbackend =");
        let detours = Detours::default();
        detours.set_names([("web.example".into(), [[10, 77, 0, 21].into()].into())].into());
        detours.add(&config::testing::read(&text).unwrap().cluster).unwrap();
        let after_sweep = |connected: &[Detour]| {
            detours.sweep(&connected.iter().copied().collect()).unwrap();
            Vec::from_iter(detours.lock().installed.clone())
        };

        for _ in 0..4 {
            assert_eq!(after_sweep(&[backend(85, 85)]), [backend(80, 89)]);
        }
        assert_eq!(after_sweep(&[backend(90, 90)]), [backend(80, 89), backend(90, 90)]);
        assert_eq!(after_sweep(&[]), [backend(90, 90)]);
        assert!(after_sweep(&[]).is_empty());
    }
}
