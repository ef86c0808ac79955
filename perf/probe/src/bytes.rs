//! Payload generation and verification: the stream service's documented pattern, and seeded pseudorandom data. Any
//! range of either can be generated or verified from its position alone.

use engine::buffer::pattern;

/// The position of the first byte that differs from the expected data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mismatch(pub u64);

/// Verifies that `bytes` match the pattern starting at position `at`.
pub fn verify_pattern(at: u64, bytes: &[u8]) -> Result<(), Mismatch> {
    match pattern::matching(at, bytes) {
        all if all == bytes.len() => Ok(()),
        matched => Err(Mismatch(at.wrapping_add(matched as u64))),
    }
}

fn compare(at: u64, bytes: &[u8], expected: &[u8]) -> Result<(), Mismatch> {
    if bytes == expected {
        return Ok(());
    }
    let same = bytes.iter().zip(expected).take_while(|(a, b)| a == b).count();
    Err(Mismatch(at.wrapping_add(same as u64)))
}

/// A seeded pseudorandom byte stream.
#[derive(Debug, Clone, Copy)]
pub struct Noise {
    seed: u64,
}

impl Noise {
    /// Creates the stream for one connection.
    pub fn new(seed: u64, connection: u32) -> Noise {
        Noise { seed: mix(seed ^ (u64::from(connection) << 32)) }
    }

    /// Fills `out` with the bytes starting at position `at`.
    pub fn fill(&self, at: u64, out: &mut [u8]) {
        let skip = usize::try_from(at % 8).expect("remainder is less than 8");
        let (first, rest) = out.split_at_mut(out.len().min((8 - skip) % 8));
        if !first.is_empty() {
            first.copy_from_slice(&self.word(at / 8)[skip..skip + first.len()]);
        }
        let word = at.div_ceil(8);
        for (index, chunk) in (word..).zip(rest.chunks_mut(8)) {
            chunk.copy_from_slice(&self.word(index)[..chunk.len()]);
        }
    }

    /// Verifies that `bytes` match the stream starting at position `at`.
    pub fn verify(&self, at: u64, bytes: &[u8]) -> Result<(), Mismatch> {
        let mut expected = [0; 4096];
        let mut at = at;
        for chunk in bytes.chunks(expected.len()) {
            let expected = &mut expected[..chunk.len()];
            self.fill(at, expected);
            compare(at, chunk, expected)?;
            at += chunk.len() as u64;
        }
        Ok(())
    }

    fn word(&self, index: u64) -> [u8; 8] {
        mix(self.seed.wrapping_add(index.wrapping_mul(0x9e37_79b9_7f4a_7c15))).to_le_bytes()
    }
}

/// The SplitMix64 finalizer. Every input bit affects every output bit.
fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_mismatch_reports_first_bad_byte() {
        let mut bytes = [0; 2000];
        pattern::fill(70_000, &mut bytes);
        assert_eq!(verify_pattern(70_000, &bytes), Ok(()));
        bytes[1500] ^= 1;
        assert_eq!(verify_pattern(70_000, &bytes), Err(Mismatch(71_500)));
    }

    #[test]
    fn noise_is_independent_of_chunking() {
        let noise = Noise::new(1, 2);
        let mut whole = [0; 100];
        noise.fill(0, &mut whole);
        for at in 0..40 {
            for len in 0..30 {
                let mut chunk = vec![0; len];
                noise.fill(at as u64, &mut chunk);
                assert_eq!(chunk, whole[at..at + len], "{len} bytes at offset {at}");
            }
        }
        assert_eq!(noise.verify(3, &whole[3..]), Ok(()));
        whole[50] ^= 1;
        assert_eq!(noise.verify(3, &whole[3..]), Err(Mismatch(50)));
        assert!(Noise::new(1, 3).verify(3, &whole[3..]).is_err());
    }
}
