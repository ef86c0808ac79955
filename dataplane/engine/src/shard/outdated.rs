//! What remains usable of a shard that has missed part of the log.
//!
//! A forwarded connection is only a pair of flows, which its endpoints can confirm. Until then it is *unproven*,
//! because another node may have given its source port to another client. A terminated connection cannot continue,
//! since its sequence numbers and TLS nonces may have been used.

use std::sync::Arc;

use super::Shard;
use crate::addr::Flow;
use crate::connection_log::Pauses;
use crate::connections::Usage;
use crate::forwarded::{ForwardTable, Forwarded};
use crate::group::PoolUpdate;
use crate::pool::Pool;
use crate::relay::StandbyCounts;
use crate::renumbering::PoolMap;
use crate::retired::Files;
use crate::seq::SeqNumber;
use crate::settings::Settings;
use crate::sticky::{Holder, StickyTable};
use crate::tcp::State;
use crate::tcp::spent::SpentCookies;
use crate::time::Instant;

/// A shard without its terminated connections, buffers and keys.
#[derive(Debug)]
pub struct Remembered {
    index: u16,
    config: Arc<Settings>,
    files: Files,
    now: Instant,
    awaits_settings: bool,
    pools: Vec<Pool>,
    forwarding: ForwardTable,
    sticky: Option<Box<StickyTable>>,
    spent_cookies: SpentCookies,
    pauses: Pauses,
    lost: Vec<LostConnection>,
}

/// A connection that cannot continue, although its remote endpoint may still have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostConnection {
    pub flow: Flow,
    /// The sequence number that the remote endpoint was last known to expect.
    pub seq: SeqNumber,
    /// The sequence number that was expected from it.
    pub ack: SeqNumber,
}

/// The state on which all shards of a group must agree, even if they are remembered from different times.
#[derive(Debug)]
pub struct CommonState {
    config: Arc<Settings>,
    pools: Vec<Pool>,
}

impl CommonState {
    #[must_use]
    pub fn of(shard: &Shard) -> CommonState {
        let config = Arc::clone(&shard.config);
        CommonState { config, pools: shard.pools.clone() }
    }

    /// Copies the weights, addresses and writers to a shard that has not been stepped.
    pub fn apply_to(&self, shard: &mut Shard) {
        let to_common = PoolMap::new(&shard.config.pools, &self.config.pools);
        for (index, (pool, config)) in shard.pools.iter_mut().zip(&shard.config.pools).enumerate() {
            if let Some(matched) = to_common.get(index) {
                let other_config = &self.config.pools[matched.index];
                pool.agree_with(config, other_config, &self.pools[matched.index], matched);
            }
        }
    }
}

impl Remembered {
    #[must_use]
    pub fn new(shard: Shard) -> Remembered {
        // An endpoint that has received a FIN is not waiting, and a RST could discard its unread data.
        let unfinished = shard.slots.live().filter(|(_, tcb)| {
            !matches!(tcb.state, State::SynSent | State::FinWait2 | State::TimeWait | State::Closed)
        });
        let lost = unfinished
            .map(|(_, tcb)| LostConnection { flow: tcb.flow, seq: tcb.snd_una, ack: tcb.rcv_nxt })
            .collect();

        let mut files = shard.files;
        files.forget_connections();

        // Outdated assignments must not mix with those of shards that arrive later.
        let mut sticky = shard.group.sticky;
        if let Some(table) = &mut sticky {
            table.unshare();
        }

        Remembered {
            index: shard.index,
            config: shard.config,
            files,
            now: shard.now,
            awaits_settings: shard.awaits_settings,
            pools: shard.pools,
            forwarding: shard.forwarding,
            sticky,
            spent_cookies: shard.spent_cookies,
            pauses: shard.log.pauses,
            lost,
        }
    }

    /// Returns whether clients or operators would notice if an empty shard were used instead.
    #[must_use]
    pub fn is_worth_keeping(&self) -> bool {
        let mut pools = self.pools.iter().zip(self.files.configured_pools(&self.config));

        // Without a reset, the idle endpoints of a lost connection would keep waiting.
        !self.lost.is_empty()
            || self.forwarding.all().iter().flatten().any(can_resume)
            || self.sticky.as_ref().is_some_and(|table| table.len() > 0)
            || pools.any(|(pool, config)| pool.deviates_from(config))
    }

    /// Records that the settings have changed, so that the shard will [await](Shard::awaits_settings) the new ones.
    pub fn require_settings(&mut self) {
        self.awaits_settings = true;
    }

    /// Creates a shard at time `now`, and returns it with the connections that the caller should reset. Other replicas
    /// can get this shard only as a snapshot. The cost is linear in the number of connections.
    #[must_use]
    pub fn resume(self, now: Instant, common: &CommonState) -> (Shard, Vec<LostConnection>) {
        let content = Arc::clone(self.files.current());
        let mut shard = Shard {
            files: self.files,
            now: self.now.max(now),
            awaits_settings: self.awaits_settings,
            pools: self.pools,
            forwarding: self.forwarding,
            spent_cookies: self.spent_cookies,
            ..Shard::new(self.index, self.config, content)
        };
        shard.group.sticky = self.sticky;
        shard.log.pauses = self.pauses;
        common.apply_to(&mut shard);

        let mut lost = self.lost;
        shard.prune_forwarded(&mut lost);
        shard.recount_forwarded();
        (shard, lost)
    }
}

fn can_resume(connection: &Forwarded) -> bool {
    connection.may_be_open() && !connection.half_open && connection.introduced_at().is_none()
}

impl Shard {
    /// Removes the forwarded connections that cannot resume, and marks the others as unproven.
    fn prune_forwarded(&mut self, lost: &mut Vec<LostConnection>) {
        let table = &mut self.forwarding;
        table.queued.clear();

        for id in 0..table.all().len() as u32 {
            // The caller has yet to reset an aborted connection, and forwards none of its packets.
            let Some(&connection) = table.get(id).filter(|_| !table.is_aborted(id)) else {
                continue;
            };
            let writer = self.pools.get(usize::from(connection.pool)).and_then(|pool| pool.writer);
            let is_displaced =
                connection.is_displaced_by(&PoolUpdate::new(connection.pool, writer));

            if can_resume(&connection) && !is_displaced {
                // A direct connection is not translated, so its packets cannot reach another client.
                table.update(id, Forwarded { is_unproven: !connection.direct, ..connection });
                table.account_mut(id).active_at = self.now;
                continue;
            }

            if !connection.closed {
                let [seq, _] = table.account(id).sum.acked;
                let ack = connection.first_byte;
                lost.push(LostConnection { flow: connection.client, seq, ack });
                if !connection.direct {
                    let offsets = table.binding(&connection).map(|binding| binding.offsets);
                    let offsets = offsets.unwrap_or_default();
                    lost.push(LostConnection {
                        flow: connection.backend,
                        seq: offsets.seq(0, ack),
                        ack: offsets.ack(0, seq),
                    });
                }
            }
            table.remove(id);
        }
    }

    /// Makes the limits, the backends and the sticky clients count only the forwarded connections.
    fn recount_forwarded(&mut self) {
        self.usage = Usage::new(&self.config, self.forwarding.capacity());
        self.forwarding.add_to_usage(&mut self.usage, &self.config);

        for pool in &mut self.pools {
            pool.forget_connections();
            pool.standby = StandbyCounts::default();
        }
        for connection in self.forwarding.open() {
            let pool = self.pools.get_mut(usize::from(connection.pool));
            if let Some(counts) = pool.and_then(|pool| pool.backend(connection.index)) {
                counts.connections += 1;
            }
        }

        let Some(sticky) = &mut self.group.sticky else { return };
        let has_ended = |holder: &Holder| match *holder {
            Holder::Relayed(_) => true,
            Holder::Forwarded(id) => self.forwarding.get(id).is_none(),
        };
        let ended: Vec<Holder> = sticky.holders().filter(has_ended).collect();
        for holder in ended {
            sticky.release(holder, true, self.now);
        }
    }
}
