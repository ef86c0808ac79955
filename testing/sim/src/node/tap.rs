//! Makes the frames that a backup taps differ from those that the primary receives.

use random::Random;
use replication::tap::MIN_TAPPED_BYTES;

/// The probability of each fault for a large frame, in permille.
#[derive(Clone, Copy, Debug, Default)]
pub struct TapFaults {
    pub seed: u64,
    pub lost: u32,
    /// The payload differs, as if a client had sent two versions of the same range.
    pub changed: u32,
    /// The frame arrives after the next one.
    pub late: u32,
}

#[derive(Debug)]
pub(super) struct Tap {
    faults: TapFaults,
    random: Random,
    late: Option<Vec<u8>>,
}

impl Tap {
    pub fn new(faults: TapFaults) -> Tap {
        Tap { faults, random: Random(faults.seed), late: None }
    }

    /// Returns the frames that arrive in place of `frame`.
    pub fn pass(&mut self, mut frame: Vec<u8>, is_backup: bool) -> [Option<Vec<u8>>; 2] {
        let late = self.late.take();
        if is_backup && frame.len() > MIN_TAPPED_BYTES {
            if self.random.permille(self.faults.changed) {
                let offset = frame.len() - 1 - self.random.index(MIN_TAPPED_BYTES / 2);
                frame[offset] ^= 1;
            }
            if self.random.permille(self.faults.lost) {
                return [None, late];
            }
            if self.random.permille(self.faults.late) {
                self.late = Some(frame);
                return [None, late];
            }
        }
        [Some(frame), late]
    }
}
