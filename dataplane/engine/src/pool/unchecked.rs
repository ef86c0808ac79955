//! The log's encoding of the backends that have not passed their check: one bit for each backend of each pool, in order.

use crate::settings::Settings;

fn first_bits(config: &Settings) -> Vec<usize> {
    let sizes = config.pools.iter().map(|pool| pool.backends.len());
    let ends = sizes.scan(0, |end, size| {
        *end += size;
        Some(*end)
    });
    [0].into_iter().chain(ends).collect()
}

/// Encodes the backends, each given by the indices of its pool and itself.
pub fn bitmap(config: &Settings, backends: impl Iterator<Item = (usize, usize)>) -> Vec<u8> {
    let first_bits = first_bits(config);
    let mut bytes = vec![0; first_bits[config.pools.len()] / 8 + 1];
    for (pool, backend) in backends {
        let bit = first_bits[pool] + backend;
        bytes[bit / 8] |= 1 << (bit % 8);
    }
    bytes
}

/// Returns a function that looks up the bit of a pool's backend.
pub(crate) fn reader<'a>(
    config: &Settings,
    bytes: &'a [u8],
) -> impl Fn(usize, usize) -> bool + use<'a> {
    let first_bits = first_bits(config);
    move |pool, backend| match first_bits.get(pool..=pool + 1) {
        Some(&[first, end]) if first + backend < end => {
            let bit = first + backend;
            bytes.get(bit / 8).is_some_and(|byte| byte >> (bit % 8) & 1 == 1)
        }
        // The shard also has the pools of retired services.
        _ => false,
    }
}
