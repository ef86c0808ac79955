//! Constant-time lookup of files by root and path. The hash is unseeded so that all nodes build the same table. This is
//! safe because the operator chooses the keys, not a client.

const EMPTY: u32 = u32::MAX;

/// A hash table of file numbers that uses linear probing and is at most half full.
#[derive(Debug)]
pub struct Index {
    slots: Box<[u32]>,
    /// The right shift that turns a hash into a slot number.
    shift: u32,
}

impl Index {
    /// Builds an index that numbers the keys in order, including hidden ones. There must be fewer than 2^32 keys.
    pub fn new<'a>(keys: impl ExactSizeIterator<Item = Option<(&'a str, &'a str)>>) -> Index {
        let size = (2 * keys.len()).next_power_of_two().max(2);
        let mut slots = vec![EMPTY; size].into_boxed_slice();
        let shift = u64::BITS - size.trailing_zeros();
        for (file, key) in (0..).zip(keys) {
            let Some((root, path)) = key else { continue };
            let mut at = (hash(root, path.as_bytes()) >> shift) as usize;
            while slots[at] != EMPTY {
                at = (at + 1) % size;
            }
            slots[at] = file;
        }
        Index { slots, shift }
    }

    /// Returns the number of the file with this key. `is_match` checks whether a candidate is that file.
    #[inline]
    pub fn find(&self, root: &str, path: &[u8], is_match: impl Fn(u32) -> bool) -> Option<u32> {
        let mut at = (hash(root, path) >> self.shift) as usize;
        loop {
            // The table size is a power of two, so a mask replaces the division.
            let file = self.slots[at & (self.slots.len() - 1)];
            if file == EMPTY {
                return None;
            }
            if is_match(file) {
                return Some(file);
            }
            at += 1;
        }
    }
}

#[inline]
fn hash(root: &str, path: &[u8]) -> u64 {
    // Multiplication propagates each bit upward, and the high bits select the slot.
    let mix =
        |hash: u64, word: u64| (hash.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    [root.as_bytes(), path].into_iter().fold(0, |hash, text| {
        let (words, rest) = text.as_chunks();
        let hash = words.iter().fold(hash, |hash, word| mix(hash, u64::from_le_bytes(*word)));
        rest.iter().fold(hash, |hash, byte| mix(hash, u64::from(*byte)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_each_key_and_no_other() {
        for count in [0, 1, 2, 3, 1000] {
            let paths: Vec<String> =
                (0..count).map(|number| format!("/img/{number}.jpg")).collect();
            let keys = || paths.iter().map(|path| ("www", path.as_str()));
            let index = Index::new(keys().map(Some));
            let find = |root: &str, path: &str| {
                let is_match = |file: u32| (root, path) == ("www", paths[file as usize].as_str());
                index.find(root, path.as_bytes(), is_match)
            };
            for (file, (root, path)) in (0..).zip(keys()) {
                assert_eq!(find(root, path), Some(file));
                assert_eq!(find("other", path), None);
            }
            assert_eq!(find("www", "/img/1000.jpg"), None);
        }
    }

    #[test]
    fn similar_keys_do_not_cluster() {
        let paths: Vec<String> = (0..10_000).map(|number| format!("/a/{number:06}")).collect();
        let index = Index::new(paths.iter().map(|path| Some(("", path.as_str()))));
        let runs = index.slots.split(|slot| *slot == EMPTY);
        assert!(runs.map(<[u32]>::len).max() < Some(50));
    }
}
