//! Restores and observes the operator's drains, disables and weights.

use contract::decisions::{Command, Commands, Orders, Weight};
use engine::pool::BackendCounts;
use engine::settings::PoolSettings;
use engine::shard::{BackendChange, BackendUpdate, Input, Shard};

use super::Decisions;
use super::writers::{address_of, fixed_address};
use crate::io::Io;
use crate::nic::Nic;
use crate::replica::stepper::{Now, Stepper};

/// Returns the command that gives a backend the weight in `counts`, or `None` if it has no identity yet.
#[must_use]
pub fn command_for(pool: &PoolSettings, index: u16, counts: &BackendCounts) -> Option<Command> {
    let config = &pool.backends[usize::from(index)];
    let backend = match pool.shares_host(index) {
        true => address_of(config, counts)?.to_string(),
        false => config.name.clone(),
    };
    let weight =
        Weight { set: counts.weight, configured: config.weight, address: fixed_address(config) };

    let weight = (weight.set != weight.configured).then_some(weight);
    Some(Command { pool: pool.name.clone(), backend, at_us: 0, weight })
}

/// Returns the indices of the backend to which a command applies. As in a reload, a fixed address outranks the names.
fn locate(pools: &[PoolSettings], shard: &Shard, command: &Command) -> Option<(u16, u16)> {
    let named = (0..).zip(pools).find(|(_, pool)| pool.name == command.pool);
    let is_named = |pool: &PoolSettings, index: u16, counts: &BackendCounts| {
        let config = &pool.backends[usize::from(index)];
        match pool.shares_host(index) {
            true => address_of(config, counts).is_some_and(|it| command.backend.parse() == Ok(it)),
            false => config.name == command.backend,
        }
    };
    let by_name = named.and_then(|(index, pool)| {
        let mut backends = (0..).zip(shard.pools().backends_of(index));
        Some((index, backends.find(|(backend, counts)| is_named(pool, *backend, counts))?.0))
    });

    let Some(address) = command.weight.and_then(|weight| weight.address) else { return by_name };
    let has_address = |(pool, backend): &(u16, u16)| {
        fixed_address(&pools[usize::from(*pool)].backends[usize::from(*backend)]) == Some(address)
    };
    let mut candidates = (0..)
        .zip(pools)
        .filter(|(index, _)| named.is_none_or(|(named, _)| named == *index))
        .flat_map(|(index, pool)| (0..pool.backends.len() as u16).map(move |it| (index, it)));
    by_name.filter(has_address).or_else(|| candidates.find(has_address)).or(by_name)
}

/// Returns the update that gives a backend a recorded weight, unless it has that weight.
fn update_for(
    pools: &[PoolSettings],
    shard: &Shard,
    (pool, backend): (u16, u16),
    recorded: Option<Weight>,
) -> Option<BackendUpdate> {
    let configured = pools[usize::from(pool)].backends[usize::from(backend)].weight;
    let recorded = recorded.filter(|weight| weight.set == 0 || weight.configured == configured);
    let weight = recorded.map_or(configured, |weight| weight.set);

    let change = BackendChange::Weight(weight);
    (shard.pools().backends_of(pool).nth(backend.into())?.weight != weight)
        .then_some(BackendUpdate { pool, backend, change, ends: false })
}

impl Decisions {
    /// Applies each command once, as soon as its backend exists. Returns false if the log or the gate is full.
    pub(super) fn restore_commands<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        orders: &Orders,
        now: Now,
        io: &mut Io<N>,
    ) -> bool {
        let commands = orders.record.commands.all();
        self.applied.retain(|applied| commands.binary_search(applied).is_ok());

        for command in commands {
            let Err(position) = self.applied.binary_search(command) else { continue };
            let mut is_everywhere = true;
            for index in 0..stepper.shards.slots.len() {
                let shard = &stepper.shards.slots[index].shard;
                let Some(backend) = locate(&stepper.config.shard.pools, shard, command) else {
                    is_everywhere = false;
                    continue;
                };
                if let Some(update) =
                    update_for(&stepper.config.shard.pools, shard, backend, command.weight)
                    && !stepper.log_and_step(index, now, Input::Command(&update), io)
                {
                    return false;
                }
            }
            if is_everywhere {
                self.applied.insert(position, command.clone());
            }
        }
        true
    }

    /// Returns the commands that make the record agree with the first shard.
    pub(super) fn observe_commands<N: Nic>(
        &self,
        stepper: &Stepper<N>,
        recorded: &Commands,
    ) -> Vec<Command> {
        let shard = stepper.shards.slots.first().map(|slot| &slot.shard);
        let mut in_effect = Vec::new();
        for (pool, backends) in stepper
            .config
            .shard
            .pools
            .iter()
            .zip(shard.into_iter().flat_map(|shard| shard.pools().backends()))
        {
            for ((index, config), counts) in (0..).zip(&pool.backends).zip(backends) {
                if counts.weight != config.weight {
                    in_effect.extend(command_for(pool, index, &counts));
                }
            }
        }
        in_effect.sort_unstable();

        // A command that was never applied may be for a configuration or an address that this node has yet to get.
        let has_ended = |applied: &&Command| {
            let key = (&applied.pool, &applied.backend);
            applied.weight.is_some()
                && in_effect.binary_search_by_key(&key, |it| (&it.pool, &it.backend)).is_err()
        };
        let ended = self.applied.iter().filter(has_ended);
        let mut changes = Vec::from_iter(ended.map(|old| Command { weight: None, ..old.clone() }));

        changes.extend(in_effect.into_iter().filter(|command| {
            recorded
                .get(&command.pool, &command.backend)
                .is_none_or(|old| old.weight != command.weight)
        }));
        changes
    }
}
