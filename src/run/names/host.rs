//! What is known of a name. Its IPv4 and IPv6 addresses are asked for at the same time, and each half is judged
//! by itself: one that fails is no news, and what was known of it before stays valid (RFC 2308 7.1, RFC 4074 4.1,
//! RFC 8767).

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use domain::base::{Rtype, iana::Rcode};
use engine::addr::Addr;

use super::question::Answer;
use crate::config::Misplaced;

/// Names are asked for at most and at least so often, whatever their time to live.
const SHORTEST: Duration = Duration::from_secs(2);
const LONGEST: Duration = Duration::from_secs(300);
/// Time until the next question after one that has led to no address.
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// A name.
#[derive(Debug)]
pub struct Host {
    /// IPv4 comes first where a name has both: a server may listen on IPv4 alone, whatever DNS says.
    halves: Vec<Half>,
    /// The faults logged since its addresses were last certain.
    logged_faults: BTreeSet<String>,
}

/// Its addresses of one IP version.
#[derive(Debug)]
struct Half {
    kind: Rtype,
    is_asked: bool,
    /// When the last question was settled, with success or without.
    tried: Option<Instant>,
    /// How long that holds. Nothing: there is no address.
    holds: Option<Duration>,
    /// The last ones that could be had.
    addresses: Option<BTreeSet<IpAddr>>,
    /// What is wrong, if anything is.
    fault: Option<String>,
}

impl Host {
    /// A name that is due, with the kinds of addresses that the service can use.
    pub fn new(kinds: &[Rtype]) -> Host {
        let half = |&kind: &Rtype| Half {
            kind,
            is_asked: false,
            tried: None,
            holds: None,
            addresses: None,
            fault: None,
        };
        Host { halves: kinds.iter().map(half).collect(), logged_faults: BTreeSet::new() }
    }

    /// What to ask for now, if one half is due. It counts as asked.
    pub fn questions(&mut self, now: Instant) -> Vec<Rtype> {
        let empty = if self.has_some() { LONGEST } else { AFTER_FAILURE };
        let is_due = |half: &Half| {
            let until = half.tried.map(|tried| tried + half.holds.unwrap_or(empty));
            !half.is_asked && until.is_none_or(|until| until <= now)
        };
        if !self.halves.iter().any(is_due) {
            return Vec::new();
        }
        let free = self.halves.iter_mut().filter(|half| !half.is_asked);
        free.map(|half| {
            half.is_asked = true;
            half.kind
        })
        .collect()
    }

    fn has_some(&self) -> bool {
        self.halves.iter().any(Half::has_some)
    }

    /// DNS has no address of it.
    pub fn is_unknown(&self) -> bool {
        self.halves.iter().all(|half| half.addresses == Some(BTreeSet::new()))
    }

    /// An answer has come, or none. `misplaced` says where no server can be.
    pub fn hear(
        &mut self,
        kind: Rtype,
        result: Result<Answer, String>,
        misplaced: impl Fn(IpAddr) -> Option<Misplaced>,
        now: Instant,
    ) {
        let Some(half) = self.halves.iter_mut().find(|half| half.kind == kind) else { return };
        (half.is_asked, half.tried) = (false, Some(now));
        match result {
            Ok(answer) => half.learn(answer, misplaced),
            Err(fault) => {
                (half.holds, half.fault) = (Some(AFTER_FAILURE), Some(fault));
            }
        }
    }

    /// Where servers of this name are. `known` is where they were: that holds for a half of which nothing was
    /// learned yet. Nothing: as before.
    pub fn addresses(&self, known: &[Addr]) -> BTreeSet<Addr> {
        for half in &self.halves {
            let is_ipv4 = half.kind == Rtype::A;
            let all: BTreeSet<Addr> = match &half.addresses {
                Some(addresses) => addresses.iter().copied().map(Addr::from).collect(),
                None => known.iter().copied().filter(|addr| addr.is_ipv4() == is_ipv4).collect(),
            };
            if !all.is_empty() || half.tried.is_none() {
                return all;
            }
        }
        BTreeSet::new()
    }

    /// What is wrong with the addresses that count, unless that is logged already.
    pub fn news(&mut self) -> Option<String> {
        let mut faults = Vec::new();
        for half in &self.halves {
            half.tried?;
            // Many names have addresses of one IP version alone.
            if half.addresses != Some(BTreeSet::new()) || self.is_unknown() {
                faults.extend(half.fault.clone());
            }
            if half.has_some() || self.is_unknown() {
                break;
            }
        }
        if faults.is_empty() {
            self.logged_faults.clear();
        }
        faults.dedup();
        let faults = Some(faults.join(", ")).filter(|faults| !faults.is_empty())?;
        self.logged_faults.insert(faults.clone()).then_some(faults)
    }
}

impl Half {
    fn has_some(&self) -> bool {
        self.addresses.as_ref().is_some_and(|addresses| !addresses.is_empty())
    }

    fn learn(&mut self, answer: Answer, misplaced: impl Fn(IpAddr) -> Option<Misplaced>) {
        let Answer { server, code, addresses, ttl } = answer;
        let wrong = addresses.iter().find_map(|&ip| Some((ip, misplaced(ip)?)));
        let good: BTreeSet<IpAddr> =
            addresses.into_iter().filter(|&ip| misplaced(ip).is_none()).collect();
        let fault = match wrong {
            Some((ip, why)) => Some(format!("answered {ip}, but {}", why.what("that"))),
            None if !good.is_empty() => None,
            None if code == Rcode::NOERROR => {
                Some("knows no address of an IP version of cluster.vip".into())
            }
            None => Some(format!("answered {code}")),
        };
        self.fault = fault.map(|fault| format!("the name server {server} {fault}"));
        self.holds = ttl.filter(|_| !good.is_empty()).map(|ttl| ttl.clamp(SHORTEST, LONGEST));
        // An unusable address does not locate the server.
        if wrong.is_none() || !good.is_empty() {
            self.addresses = Some(good);
        }
    }
}

#[cfg(test)]
mod tests;
