//! The stream test pattern: byte `i` is the low byte of `(i * 2654435761) >> 16` in wrapping 64-bit arithmetic. Any
//! chunk can be generated or verified given only its offset.

/// The pattern's multiplier: 2^32 divided by the golden ratio.
const FACTOR: u32 = 2_654_435_761;
/// The period in bytes. Each period increases the product by `FACTOR << 16`, which adds the factor's low byte to every
/// byte of the pattern.
const PERIOD: usize = 1 << 16;

/// The number of bytes compared at a time.
const CHUNK_BYTES: usize = 1024;

/// The first period of the pattern. Every later period adds a constant to each of these bytes.
static FIRST_PERIOD: [u8; PERIOD] = {
    let mut period = [0; PERIOD];
    let mut at = 0;
    while at < PERIOD {
        period[at] = ((at as u32).wrapping_mul(FACTOR) >> 16) as u8;
        at += 1;
    }
    period
};

/// Returns the rest of the first period from the position that corresponds to `offset`, and the constant to add.
#[inline]
fn base(offset: u64) -> (&'static [u8], u8) {
    let periods = (offset >> PERIOD.trailing_zeros()) as u8;
    (&FIRST_PERIOD[offset as usize % PERIOD..], periods.wrapping_mul(FACTOR as u8))
}

#[inline]
pub fn fill(offset: u64, out: &mut [u8]) {
    let (mut offset, mut out) = (offset, out);
    while !out.is_empty() {
        let (from, added) = base(offset);
        let (head, rest) = out.split_at_mut(out.len().min(from.len()));
        for (byte, first) in head.iter_mut().zip(from) {
            *byte = first.wrapping_add(added);
        }
        offset = offset.wrapping_add(head.len() as u64);
        out = rest;
    }
}

/// Returns how many leading `bytes` match the pattern at stream position `offset`.
#[must_use]
pub fn matching(offset: u64, bytes: &[u8]) -> usize {
    let mut expected = [0; CHUNK_BYTES];
    let mut matched = 0;
    for chunk in bytes.chunks(CHUNK_BYTES) {
        let expected = &mut expected[..chunk.len()];
        fill(offset.wrapping_add(matched as u64), expected);
        if chunk != expected {
            let common =
                chunk.iter().zip(expected).take_while(|(actual, wanted)| actual == wanted).count();
            return matched + common;
        }
        matched += chunk.len();
    }
    matched
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn documented(at: u64) -> u8 {
        (at.wrapping_mul(2_654_435_761) >> 16) as u8
    }

    /// Generates arbitrary offsets, and offsets near period boundaries and integer wraparound.
    fn offsets() -> impl Strategy<Value = u64> {
        prop_oneof![
            any::<u64>(),
            (any::<u32>(), 0..400_u64).prop_map(|(period, at)| (u64::from(period) << 16)
                .wrapping_add(at)
                .wrapping_sub(200)),
        ]
    }

    proptest! {
        #[test]
        fn matches_the_documented_formula(offset in offsets(), len in 0usize..600) {
            let mut out = vec![0; len];
            fill(offset, &mut out);
            for (i, byte) in out.into_iter().enumerate() {
                prop_assert_eq!(byte, documented(offset.wrapping_add(i as u64)));
            }
        }

        #[test]
        fn first_mismatch_is_found(
            offset in offsets(),
            len in 1usize..600,
            corrupt_at: prop::sample::Index,
            delta in 1..=255_u8,
        ) {
            let mut bytes: Vec<u8> =
                (0..len as u64).map(|i| documented(offset.wrapping_add(i))).collect();
            prop_assert_eq!(matching(offset, &bytes), len);
            let corrupt_at = corrupt_at.index(len);
            bytes[corrupt_at] = bytes[corrupt_at].wrapping_add(delta);
            prop_assert_eq!(matching(offset, &bytes), corrupt_at);
        }
    }

    #[test]
    fn fill_spans_multiple_periods() {
        let mut bytes = vec![0; 3 * PERIOD];
        fill(PERIOD as u64 - 5, &mut bytes);
        assert!((PERIOD as u64 - 5..).zip(&bytes).all(|(at, &byte)| byte == documented(at)));
        assert_eq!(matching(PERIOD as u64 - 5, &bytes), bytes.len());
    }
}
