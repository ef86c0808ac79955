//! Fuzzes a shard with packets, timers and application calls. A twin shard receives the same input and discards its
//! packets, like a backup. After each step, the shard must pass its consistency check and have the same digest as the
//! twin. The ACK number and the window must never move backward, and every payload byte must match the service's
//! output.

pub mod action;
mod peer;
pub mod setup;
mod world;

use action::Action;
pub(crate) use world::World;

use crate::input::decode_fixed;

/// The maximum number of actions per input. Longer inputs add no coverage.
const MAX_ACTIONS: usize = 400;

pub fn run(input: &[u8]) {
    let Some((&variant, rest)) = input.split_first() else { return };
    let mut world = World::new(variant);
    actions(rest).for_each(|action| world.act(&action));
    world.settle();
}

/// Decodes `bytes` into actions.
pub fn actions(bytes: &[u8]) -> impl Iterator<Item = Action> {
    decode_fixed(bytes).take(MAX_ACTIONS)
}
