//! Spent SYN cookies. A cookie can outlive its connection, so a retransmitted or duplicated first segment could open
//! the connection again and deliver its data twice. A shard therefore accepts each cookie only once.
//!
//! The table is set-associative, and a full set forgets its oldest cookie. A peer cannot predict a cookie's set.

use super::{cookie, isn};
use crate::settings::Settings;
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::time::Instant;
use crate::wire::segment::Segment;

const WAYS: usize = 8;
const MAX_SETS: usize = 1 << 15;

#[derive(Debug)]
pub(crate) struct SpentCookies {
    key: [u8; 16],
    /// The ID and the expiry in microseconds of each cookie, oldest first.
    sets: Vec<[(u64, u64); WAYS]>,
    /// The time at which all entries have expired, in microseconds.
    last_expiry: u64,
}

impl SpentCookies {
    pub fn new(config: &Settings) -> SpentCookies {
        // Up to four cookies per connection slot, so that small shards stay small.
        let sets = (config.max_connections as usize / 2).clamp(128, MAX_SETS);
        SpentCookies { key: config.isn_key, sets: vec![[(0, 0); WAYS]; sets], last_expiry: 0 }
    }

    /// Returns whether the cookie that `ack` returns has already opened a connection.
    pub fn contains(&self, ack: &Segment<'_>, now: Instant) -> bool {
        let id = self.id(ack);
        self.sets[self.set_of(id)].iter().any(|&(it, expiry)| it == id && expiry > now.as_micros())
    }

    pub fn spend(&mut self, ack: &Segment<'_>, now: Instant) {
        self.insert(self.id(ack), now.plus_us(cookie::LIFETIME_US).as_micros());
    }

    pub fn save(&self, now: Instant, out: &mut Writer<'_>) {
        if self.last_expiry <= now.as_micros() {
            return;
        }
        for &(id, expiry) in self.sets.iter().flatten().filter(|it| it.1 > now.as_micros()) {
            out.u64(id);
            out.u64(expiry);
        }
    }

    pub fn restore(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        while input.remaining() > 0 {
            self.insert(input.u64("spent cookie")?, input.total("cookie expiry")?);
        }
        Ok(())
    }

    fn id(&self, ack: &Segment<'_>) -> u64 {
        isn::cookie_id(&self.key, &ack.flow, ack.ack)
    }

    fn set_of(&self, id: u64) -> usize {
        (id % self.sets.len() as u64) as usize
    }

    fn insert(&mut self, id: u64, expiry: u64) {
        let set = self.set_of(id);
        self.sets[set].rotate_left(1);
        self.sets[set][WAYS - 1] = (id, expiry);
        self.last_expiry = self.last_expiry.max(expiry);
    }
}
