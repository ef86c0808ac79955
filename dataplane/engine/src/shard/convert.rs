//! Converts a shard to settings that the log cannot carry, such as other capacities, VIPs or another MTU.
//!
//! A snapshot refers to services and pools by index, so a *portable* snapshot starts with their definitions. The
//! receiver restores it with those and with its own remaining settings. An ordinary [reload](super::reload) then
//! completes the conversion.

use std::sync::Arc;

use super::Shard;
use crate::addr::Addr;
use crate::content::Content;
use crate::retired::{restore_settings, save_settings};
use crate::settings::stored::StoredPool;
use crate::settings::{
    CommitRule, ServiceKind, ServiceSettings, Settings, SettingsBuilder, SourceLimits,
};
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::tcp::{State, path};

/// Marks a portable snapshot. It takes the place of the version, which follows the definitions.
const PORTABLE: u16 = 0x8000;

type Definitions = (Vec<ServiceSettings>, Vec<StoredPool>, SourceLimits);

/// The reason why a shard's connections cannot continue under other settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Misfit {
    #[error(
        "a shard has held {0} connections at once, which exceeds its new share of max_connections"
    )]
    Connections(usize),
    #[error("a shard holds more data than its new share of buffer_mib")]
    Buffers,
    #[error(
        "open connections use the VIP {0}; move its services to other VIPs and let the connections end"
    )]
    Vip(Addr),
    #[error(
        "the served files have changed while an http service has connections; reload the files first"
    )]
    Files,
    #[error("TLS sessions are still open, and need a fence or allow_split_brain until they end")]
    Tls,
}

impl Shard {
    /// Returns why the connections could not continue with `new` and `content`, if they cannot. The cost is linear in
    /// the number of connections.
    #[must_use]
    pub fn misfit(&self, new: &Settings, content: &Content) -> Option<Misfit> {
        // Slot IDs are replicated state, so the tables cannot shrink below their peak.
        let peak = self.slots.all().len().max(self.forwarding.all().len());
        if peak > new.max_connections as usize {
            return Some(Misfit::Connections(peak));
        }
        if self.shared.buffers.blocks.used() > new.pool_blocks {
            return Some(Misfit::Buffers);
        }
        if new.forbids_tls && self.has_tls_sessions() {
            return Some(Misfit::Tls);
        }
        let open = || self.slots.live().map(|it| it.1).filter(|tcb| tcb.state != State::TimeWait);
        let forwarded = self.forwarding.all().iter().flatten().filter(|it| it.may_be_open());
        let forwarded = forwarded.flat_map(|it| [it.client.local.addr, it.backend.local.addr]);
        let mut used = open().map(|tcb| tcb.flow.local.addr).chain(forwarded);
        if let Some(vip) = used.find(|it| self.config.vips.contains(it) && !new.vips.contains(it)) {
            return Some(Misfit::Vip(vip));
        }
        let serves_files = |service: u16| {
            matches!(self.config.services[usize::from(service)].kind, ServiceKind::Http { .. })
        };
        (content.digest() != self.files.current().digest()
            && open().any(|tcb| serves_files(tcb.service)))
        .then_some(Misfit::Files)
    }

    /// Like [`save`](Self::save), but the snapshot can be restored with any settings for which there is no
    /// [`misfit`](Self::misfit). The restored shard [awaits its settings](Self::awaits_settings).
    pub fn save_portable(&self, out: &mut Vec<u8>) {
        self.save_definitions(out);
        self.save(out);
    }

    pub(super) fn save_definitions(&self, out: &mut Vec<u8>) {
        let config = self.files.without_retired(&self.config).values;
        let pools = config.pools.iter().map(StoredPool::from).collect();
        let definitions: Definitions = (config.services, pools, config.sources);
        let header = &mut Writer::new(out);
        header.u16(PORTABLE);
        save_settings(&definitions, header);
    }

    /// Returns whether the shard still has the services and pools of a portable snapshot. The caller must then apply
    /// [settings](super::Input::Settings) before any other input.
    #[must_use]
    pub fn awaits_settings(&self) -> bool {
        self.awaits_settings
    }

    pub(super) fn has_tls_sessions(&self) -> bool {
        self.shared.tls.live().next().is_some()
    }

    /// Adapts the connections of a portable snapshot to the receiver's settings.
    pub(super) fn convert(&mut self, own: &Settings) {
        self.awaits_settings = true;
        if !own.uses_majority() {
            // The receiver keeps no log tails. Waiting for all backups is the stronger rule.
            for service in &mut Arc::make_mut(&mut self.config).values.services {
                if service.commit == CommitRule::Majority {
                    service.commit = CommitRule::All;
                }
            }
        }
        self.slots.iter_mut().for_each(|slot| path::fit_mtu(&mut slot.tcb, own));
    }
}

/// If the snapshot is portable, reads its definitions and returns them combined with the rest of `own`.
pub(super) fn read_definitions(
    own: &Settings,
    input: &mut Reader<'_>,
) -> Result<Option<Arc<Settings>>, SnapshotError> {
    if input.clone().version(PORTABLE).is_err() {
        return Ok(None);
    }
    input.version(PORTABLE)?;
    let what = "service and pool definitions";
    let (services, pools, sources): Definitions = restore_settings(input, what)?;
    let pools = pools.into_iter().map(Into::into).collect();
    let combined = SettingsBuilder { services, pools, sources, ..own.to_builder() };
    combined.build().map(Some).map_err(|_| input.invalid(what, 0))
}
