//! The time that takeovers have skipped. Shard time resumes where the log ends, so that a takeover
//! expires no timer, but a logged duration must include the pause.

use arrayvec::ArrayVec;

use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::time::Instant;

const CAPACITY: usize = 32;

/// The shard time and the duration in microseconds of each pause, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pauses(ArrayVec<(Instant, u64), CAPACITY>);

impl Pauses {
    pub fn add(&mut self, at: Instant, duration_us: u64) {
        // Only the connections that began between the two oldest pauses lose one of them.
        if self.0.is_full() {
            let (_, second_us) = self.0.remove(1);
            self.0[0].1 = self.0[0].1.saturating_add(second_us);
        }
        self.0.push((at, duration_us));
    }

    /// Returns the real time between two shard times, in microseconds.
    pub fn real_us(&self, start: Instant, end: Instant) -> u64 {
        let within = self.0.iter().filter(|(at, _)| start < *at && *at <= end);
        within.fold(end.since_us(start), |sum, (_, duration_us)| sum.saturating_add(*duration_us))
    }

    pub fn save(&self, out: &mut Writer<'_>) {
        for (at, duration_us) in &self.0 {
            out.u64(at.as_micros());
            out.u64(*duration_us);
        }
    }

    pub fn restore(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        while input.remaining() > 0 {
            self.add(Instant::from_micros(input.u64("time of a pause")?), input.u64("pause")?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_includes_only_the_pauses_within_it() {
        let at = Instant::from_micros;
        let mut pauses = Pauses::default();
        (1..=100).for_each(|number| pauses.add(at(number * 1000), 7));

        assert_eq!(pauses.real_us(at(0), at(100_500)), 100_500 + 100 * 7);
        assert_eq!(pauses.real_us(at(97_500), at(99_500)), 2000 + 2 * 7);
        assert_eq!(pauses.real_us(at(100_000), at(100_500)), 500);
    }
}
