//! An incremental hash whose value is independent of how the input is split. It uses the XXH64 round function, and
//! detects accidental differences between backends but not deliberate ones.

use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

const STRIPE_BYTES: usize = 32;
const PRIME_1: u64 = 0x9e37_79b1_85eb_ca87;
const PRIME_2: u64 = 0xc2b2_ae3d_27d4_eb4f;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StreamHash {
    accumulators: [u64; 4],
    /// The incomplete last stripe, padded with zeros.
    tail: [u8; STRIPE_BYTES],
    len: u64,
}

impl StreamHash {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn update(&mut self, mut bytes: &[u8]) {
        let filled = (self.len % STRIPE_BYTES as u64) as usize;
        self.len += bytes.len() as u64;
        if filled > 0 {
            let n = bytes.len().min(STRIPE_BYTES - filled);
            self.tail[filled..filled + n].copy_from_slice(&bytes[..n]);
            if filled + n < STRIPE_BYTES {
                return;
            }
            self.accumulators = absorb(self.accumulators, &std::mem::take(&mut self.tail));
            bytes = &bytes[n..];
        }
        let (stripes, rest) = bytes.as_chunks();
        self.accumulators = stripes.iter().fold(self.accumulators, absorb);
        self.tail[..rest.len()].copy_from_slice(rest);
    }

    pub fn value(&self) -> u64 {
        absorb(self.accumulators, &self.tail).into_iter().fold(round(0, self.len), round)
    }
}

#[inline(always)]
fn absorb(accumulators: [u64; 4], stripe: &[u8; STRIPE_BYTES]) -> [u64; 4] {
    let (words, _) = stripe.as_chunks();
    std::array::from_fn(|i| round(accumulators[i], u64::from_le_bytes(words[i])))
}

#[inline(always)]
fn round(accumulator: u64, word: u64) -> u64 {
    // The XOR ensures that leading zeros affect the hash.
    let word = (word ^ PRIME_1).wrapping_mul(PRIME_2);
    accumulator.wrapping_add(word).rotate_left(31).wrapping_mul(PRIME_1)
}

impl Snapshot for StreamHash {
    fn save(&self, out: &mut Writer<'_>) {
        self.accumulators.iter().for_each(|&queue| out.u64(queue));
        out.raw(&self.tail);
        out.u64(self.len);
    }

    fn restore(input: &mut Reader<'_>) -> Result<StreamHash, SnapshotError> {
        let what = "response hash";
        let accumulators = [input.u64(what)?, input.u64(what)?, input.u64(what)?, input.u64(what)?];
        Ok(StreamHash { accumulators, tail: input.array(what)?, len: input.total(what)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_depends_on_every_byte_but_not_on_chunking() {
        let hash_of = |bytes: &[u8], chunk_len| {
            let mut hash = StreamHash::default();
            bytes.chunks(chunk_len).for_each(|chunk| hash.update(chunk));
            hash.value()
        };
        let bytes: [u8; 150] = std::array::from_fn(|index| index as u8);
        for index in 0..bytes.len() {
            assert_eq!(hash_of(&bytes, index + 1), hash_of(&bytes, 150));
            let mut other = bytes;
            other[index] ^= 0x80;
            assert_ne!(hash_of(&other, 150), hash_of(&bytes, 150));
        }
    }
}
