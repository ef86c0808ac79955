//! Rate limiting for challenge ACKs (RFC 5961), and counting of suspicious segments.
//!
//! The limit is randomized every second, so that an attacker who counts the challenge ACKs on their own connection
//! learns nothing about other connections.

use crate::settings::Settings;
use crate::tcp::tcb::Tcb;
use crate::tcp::{Context, isn};
use crate::time::Instant;

/// Limits below this value are applied exactly. Larger limits are randomized every second.
const EXACT_BELOW: u32 = 64;

/// Limits the number of challenge ACKs per second of shard time (RFC 5961 7).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChallengeLimit {
    pub second: u64,
    /// The limit for the current second, chosen when its first suspicious segment arrives.
    pub allowed: u32,
    pub sent: u32,
    /// Number of suspicious segments in the current second. These get a challenge ACK or no reply.
    pub suspicious: u32,
}

impl ChallengeLimit {
    pub(crate) fn count_suspicious(&mut self, now: Instant, config: &Settings) {
        let second = second_of(now);
        if second != self.second || self.suspicious == 0 {
            *self = ChallengeLimit {
                second,
                allowed: limit_for_second(config, second),
                sent: 0,
                suspicious: 0,
            };
        }
        self.suspicious = self.suspicious.saturating_add(1);
    }

    fn try_acquire(&mut self, now: Instant, config: &Settings) -> bool {
        self.count_suspicious(now, config);
        let allowed = self.sent < self.allowed;
        self.sent += u32::from(allowed);
        allowed
    }

    /// Returns whether the current second has seen enough suspicious segments for the guard to screen the rest.
    #[inline]
    pub(crate) fn is_flooded(&self, now: Instant, config: &Settings) -> bool {
        self.suspicious >= config.tcp.challenge_acks_per_second && self.second == second_of(now)
    }

    /// Returns whether the challenge ACK limit for the current second has been reached.
    pub(crate) fn is_exhausted(&self, now: Instant) -> bool {
        self.suspicious > 0 && self.sent >= self.allowed && self.second == second_of(now)
    }
}

fn second_of(now: Instant) -> u64 {
    now.as_micros() / 1_000_000
}

fn limit_for_second(config: &Settings, second: u64) -> u32 {
    let per_second = config.tcp.challenge_acks_per_second;
    if per_second < EXACT_BELOW {
        return per_second;
    }
    let jitter = isn::random_for_second(&config.isn_key, second) % u64::from(per_second);
    per_second / 2 + jitter as u32
}

/// Responds to a suspicious segment with a challenge ACK, subject to the rate limit (RFC 5961 3.2).
pub(crate) fn challenge(tcb: &mut Tcb, cx: &mut Context<'_>) {
    if cx.shared.challenges.try_acquire(cx.now, cx.config) {
        cx.shared.counters.challenge_acks += 1;
        tcb.ack_now();
    } else {
        cx.shared.counters.challenge_acks_limited += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acks_sent_in_second(second: u64, config: &Settings) -> u32 {
        let now = Instant::from_micros(second * 1_000_000);
        let mut limit = ChallengeLimit::default();
        let sent = (0..10_000).filter(|_| limit.try_acquire(now, config)).count();
        assert!(limit.is_exhausted(now) && limit.is_flooded(now, config));
        sent as u32
    }

    #[test]
    fn limit_varies_by_second_and_by_key() {
        let mut config = Settings::new(Settings::builder().with(|it| it.isn_key = [1; 16]));
        config.values.tcp.challenge_acks_per_second = 1000;
        let sent: Vec<u32> = (0..50).map(|second| acks_sent_in_second(second, &config)).collect();
        assert!(sent.iter().all(|sent| (500..1500).contains(sent)), "{sent:?}");
        let mut distinct = sent.clone();
        distinct.sort_unstable();
        distinct.dedup();
        assert!(distinct.len() > 40, "{sent:?}");
        config.values.isn_key = [2; 16];
        let other: Vec<u32> = (0..50).map(|second| acks_sent_in_second(second, &config)).collect();
        assert_ne!(sent, other);
        config.values.tcp.challenge_acks_per_second = 5;
        assert!((0..50).all(|second| acks_sent_in_second(second, &config) == 5));
    }
}
