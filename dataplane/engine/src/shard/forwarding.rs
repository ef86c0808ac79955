//! The public queries and commands for [forwarded connections](crate::forwarded).

mod account;
mod lookup;
mod view;

pub use account::ForwardedInfo;
pub use view::ForwardedView;

use super::{BackendUpdate, Shard};
use crate::addr::Addr;
use crate::connections::connections;
use crate::forwarded::{ForwardContext, Forwarded, max_segment};
use crate::settings::Keepalive;

const DEFAULT_KEEPALIVE: Keepalive =
    Keepalive { idle_us: 300_000_000, interval_us: 60_000_000, probes: 5 };

impl Shard {
    #[inline(always)]
    pub(super) fn forwarding(&mut self) -> ForwardContext<'_> {
        self.forwarding.context(connections!(self), &mut self.pools, &mut self.relays, self.index)
    }

    /// Returns a forwarded connection's idle timeout in microseconds, if any, and its keepalive settings.
    #[must_use]
    pub fn forwarded_timeouts(&self, id: u32) -> (Option<u64>, Keepalive) {
        let service = self.forwarded(id).map(|connection| usize::from(connection.service));
        let service = service.and_then(|service| self.config.services.get(service));
        let keepalive = service.and_then(|service| service.keepalive);
        (
            service.and_then(|service| service.idle_timeout_us),
            keepalive.unwrap_or(DEFAULT_KEEPALIVE),
        )
    }

    /// Returns how many closed connections may linger without exhausting table entries or ports.
    #[must_use]
    pub fn max_lingering(&self) -> usize {
        let ports = usize::from(u16::MAX / self.config.shards);
        (self.forwarding.capacity() - self.forwarded_count()).min(ports / 8)
    }

    /// Returns whether `command` terminates this forwarded connection.
    #[must_use]
    pub fn is_forwarded_to(&self, id: u32, command: &BackendUpdate) -> bool {
        self.forwarded(id).is_some_and(|entry| entry.is_ended_by(command, &self.pools))
    }

    /// Returns the maximum segment size that can be forwarded to or from `addr`.
    #[must_use]
    pub fn largest_forwarded(&self, addr: &Addr) -> u16 {
        max_segment(&self.config, *addr)
    }
}

const _: () = assert!(size_of::<Option<Forwarded>>() <= 100 && super::NONE == u32::MAX);
