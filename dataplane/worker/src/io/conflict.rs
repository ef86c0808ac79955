//! Detects another host that claims a service address (RFC 5227, RFC 4862 5.4.4): a forgotten
//! machine, a printer, or a node of the cluster that is not received otherwise. Clients that follow
//! such a claim reach nothing, and no other log would show why.

use engine::addr::Addr;
use engine::wire::ethernet::Mac;

/// Time between two questions of a node that does not serve, and of one that does.
const ASK_US: u64 = 3_000_000;
const ASK_SERVING_US: u64 = 10_000_000;
/// A rival counts as gone after this much silence.
const GONE_US: u64 = 30_000_000;

/// Another host with a service address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rival {
    /// The service's address.
    pub address: Addr,
    /// Where that host says that it is.
    pub mac: Mac,
    heard_us: u64,
}

/// What the lead knows.
#[derive(Debug, Default)]
pub(crate) struct Conflict {
    asked_us: u64,
    rival: Option<Rival>,
    /// When another node of the cluster was last heard to have a service address.
    pub served_elsewhere_us: Option<u64>,
}

impl Conflict {
    /// Whoever claims a service address now.
    pub fn rival(&self, now_us: u64) -> Option<Rival> {
        self.rival.filter(|rival| now_us.saturating_sub(rival.heard_us) < GONE_US)
    }

    /// Records a claim that `address` is at `mac`. Returns whether it is new.
    pub fn note(&mut self, now_us: u64, address: Addr, mac: Mac) -> bool {
        let known = self.rival(now_us).is_some_and(|rival| rival.mac == mac);
        self.rival = Some(Rival { address, mac, heard_us: now_us });
        !known
    }

    /// The service addresses are asked for now.
    pub fn asked(&mut self, now_us: u64) {
        self.asked_us = now_us;
    }

    /// When to ask again, in microseconds.
    pub fn next_deadline_us(&self, serves: bool) -> u64 {
        self.asked_us + if serves { ASK_SERVING_US } else { ASK_US }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: Addr = Addr::from_ipv4_octets([10, 77, 0, 100]);

    #[test]
    fn rival_is_news_once_and_again_after_it_was_gone() {
        let (printer, other) = (Mac([2, 0, 0, 0, 0, 1]), Mac([2, 0, 0, 0, 0, 2]));
        let mut conflict = Conflict::default();
        assert!(conflict.note(0, VIP, printer) && !conflict.note(1, VIP, printer));
        assert!(conflict.note(2, VIP, other));
        assert_eq!(conflict.rival(3).map(|rival| rival.mac), Some(other));
        assert_eq!(conflict.rival(GONE_US + 2), None);
        assert!(conflict.note(GONE_US + 2, VIP, other));
    }
}
