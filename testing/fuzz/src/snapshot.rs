//! Fuzzes snapshot restoration. A mutated snapshot must either be rejected or produce a shard that works like any
//! other. The input consists of the scenario, the number of mutations, three bytes per mutation (offset and new value),
//! and the actions to run afterward.

use std::sync::LazyLock;

use engine::snapshot::SnapshotError;

use crate::engine::action::{Action, Kind};
use crate::engine::{World, actions};
use crate::{forwarding, replay, standby, tls};

/// The scenario for which the input after the first two bytes is the snapshot itself.
const RAW: u8 = 0xff;
/// The first scenario with forwarded connections.
pub const FORWARDED: u8 = 0x80;
/// The first scenario with replay relays instead of forwarded connections.
pub const REPLAYED: u8 = 0xc0;
/// The first scenario with a hot standby.
pub const MIRRORED: u8 = 0xe0;
/// The first scenario with TLS.
pub const ENCRYPTED: u8 = 0xf0;
const MAX_MUTATIONS: usize = 16;

pub fn run(input: &[u8]) {
    let [scenario, count, rest @ ..] = input else { return };
    let mut action_bytes: &[u8] = &[];
    let (variant, bytes) = if *scenario == RAW {
        (*count, rest.to_vec())
    } else {
        let kind = *scenario;
        let scenario = &SCENARIOS[usize::from(*scenario) % SCENARIOS.len()];
        let mut bytes = match kind {
            ENCRYPTED.. => tls::snapshot(),
            MIRRORED.. => MIRRORING.clone(),
            REPLAYED.. => REPLAYING.clone(),
            FORWARDED.. => FORWARDING.clone(),
            _ => scenario.1.clone(),
        };
        let (mutations, after) = rest
            .as_chunks::<3>()
            .0
            .split_at((usize::from(*count) % (MAX_MUTATIONS + 1)).min(rest.len() / 3));
        for [low, high, value] in mutations {
            let index = usize::from(u16::from_le_bytes([*low, *high])) % bytes.len();
            bytes[index] = *value;
        }
        action_bytes = after.as_flattened();
        match kind {
            ENCRYPTED.. => return tls::restore_and_run(&bytes, action_bytes),
            MIRRORED.. => return standby::restore_and_run(&bytes, action_bytes),
            REPLAYED.. => return replay::restore_and_run(&bytes, action_bytes),
            FORWARDED.. => return forwarding::restore_and_run(&bytes, action_bytes),
            _ => (scenario.0, bytes),
        }
    };
    let Some(mut world) = World::restored(variant, &bytes) else { return };
    actions(action_bytes).for_each(|action| world.act(&action));
    world.settle();
}

/// Returns whether a counter has exceeded its limit in the snapshot format. Only a mutated snapshot gets close to that
/// limit.
pub(crate) fn is_counter_overflow(error: &SnapshotError) -> bool {
    matches!(error, SnapshotError::Invalid { value, .. } if value >> 32 == 1 << 31)
}

static FORWARDING: LazyLock<Vec<u8>> = LazyLock::new(forwarding::snapshot);
static MIRRORING: LazyLock<Vec<u8>> = LazyLock::new(standby::snapshot);
static REPLAYING: LazyLock<Vec<u8>> = LazyLock::new(replay::snapshot);

/// Pairs of a configuration variant and a snapshot of a shard with that configuration.
static SCENARIOS: LazyLock<Vec<(u8, Vec<u8>)>> = LazyLock::new(|| {
    let variants = [0, 0b1000, 0b111, 0b0001_0001, 0b0110_0000, 0b1000_0000];
    let busy = variants.map(|variant| (variant, busy(variant)));
    let kicked = [0, 0b1000_0000].map(|variant| (variant, kicked(variant)));
    busy.into_iter().chain(kicked).collect()
});

/// Returns actions that open a connection to each service, exchange data with gaps and losses, and close some of them.
pub fn setup_actions() -> Vec<Action> {
    let mut steps = Vec::new();
    for peer in 0..6 {
        steps.push(Action { a: 0b1111, b: 7, d: 1460, ..Action::of(Kind::Syn, peer) });
        steps.push(Action::of(Kind::Acknowledge, peer));
    }
    steps.push(Action { a: 0b11_1111, ..Action::of(Kind::Program, 0) });
    for peer in 0..6 {
        steps.push(Action { d: 300, ..Action::of(Kind::Data, peer) });
        steps.push(Action { b: 2, a: 0x10, d: 400, ..Action::of(Kind::Segment, peer) });
        steps.push(Action { a: 1, b: 90, d: 1440, ..Action::of(Kind::Acknowledge, peer) });
    }
    steps.push(Action { a: 2, d: 30, ..Action::of(Kind::Wait, 0) });
    steps.push(Action { a: 1, ..Action::of(Kind::Close, 1) });
    steps.push(Action { a: 1, ..Action::of(Kind::Close, 2) });
    steps.push(Action { c: 0, ..Action::of(Kind::Acknowledge, 0) });
    steps
}

fn busy(variant: u8) -> Vec<u8> {
    prepared_world(variant).save()
}

fn kicked(variant: u8) -> Vec<u8> {
    let mut world = prepared_world(variant);
    world.act(&Action { a: 1, ..Action::of(Kind::Kick, 0) });
    world.save()
}

fn prepared_world(variant: u8) -> World {
    let mut world = World::new(variant);
    setup_actions().iter().for_each(|action| world.act(action));
    world
}
