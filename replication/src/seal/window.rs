//! Replay detection (RFC 4303 3.4.3) with a sliding window of 1984 nonces. As in RFC 6479, the window is a ring of
//! words, so no bits are ever shifted.

const WORDS: u64 = 32;
const BITS: u64 = u64::BITS as u64;
/// The number of nonces that the window covers. One word is excluded, because it is about to be reused.
pub const WIDTH: u64 = (WORDS - 1) * BITS;

#[derive(Debug, Clone, Default)]
pub struct Window {
    newest: u64,
    seen: [u64; WORDS as usize],
}

impl Window {
    /// Returns whether `nonce` has not been received before. Nonces older than the window count as replays.
    pub fn admits(&self, nonce: u64) -> bool {
        let age = self.newest.saturating_sub(nonce);
        nonce > self.newest || (age < WIDTH && self.seen[word(nonce)] & bit(nonce) == 0)
    }

    pub fn mark_received(&mut self, nonce: u64) {
        if nonce > self.newest {
            let (old, new) = (self.newest / BITS, nonce / BITS);
            for passed in (old + 1..=new).take(WORDS as usize) {
                self.seen[(passed % WORDS) as usize] = 0;
            }
            self.newest = nonce;
        }
        self.seen[word(nonce)] |= bit(nonce);
    }
}

fn word(nonce: u64) -> usize {
    (nonce / BITS % WORDS) as usize
}

fn bit(nonce: u64) -> u64 {
    1 << (nonce % BITS)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_nonce_in_the_window_is_accepted_once() {
        let mut window = Window::default();
        for nonce in [0, 5, 3, 4, 1, 2, 100, 99, WIDTH + 90] {
            assert!(window.admits(nonce), "{nonce}");
            window.mark_received(nonce);
            assert!(!window.admits(nonce), "{nonce} was accepted twice");
        }
        assert!(!window.admits(90), "a nonce older than the window must be rejected");
        assert!(window.admits(91));
    }

    proptest! {
        #[test]
        fn window_matches_a_set_model(steps in prop::collection::vec(0..3_000_u64, 1..400)) {
            let (mut window, mut received) = (Window::default(), HashSet::new());
            let (mut base, mut newest) = (0, 0);
            for step in steps {
                // Stay near the newest nonce most of the time, with an occasional jump far ahead.
                base += if step % 97 == 0 { step * 50 } else { 1 };
                let nonce = base + step % 2_200;
                let in_window = nonce > newest || newest - nonce < WIDTH;
                prop_assert_eq!(window.admits(nonce), in_window && !received.contains(&nonce));
                if window.admits(nonce) {
                    window.mark_received(nonce);
                    received.insert(nonce);
                    newest = newest.max(nonce);
                }
            }
        }
    }
}
