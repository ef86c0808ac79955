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

use super::query::Response;
use crate::config::InvalidBackend;

/// Names are asked for at most and at least so often, whatever their time to live.
const MIN_TTL: Duration = Duration::from_secs(2);
const MAX_TTL: Duration = Duration::from_secs(300);
/// Time until the next question after one that has led to no address.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A name.
#[derive(Debug)]
pub struct Host {
    /// IPv4 comes first where a name has both: a server may listen on IPv4 alone, whatever DNS says.
    families: Vec<Family>,
    /// The faults logged since its addresses were last certain.
    logged_faults: BTreeSet<String>,
}

/// Its addresses of one IP version.
#[derive(Debug)]
struct Family {
    kind: Rtype,
    is_pending: bool,
    /// When the last question was settled, with success or without.
    completed_at: Option<Instant>,
    /// How long that holds. Nothing: there is no address.
    valid_for: Option<Duration>,
    /// The last ones that could be had.
    addresses: Option<BTreeSet<IpAddr>>,
    /// What is wrong, if anything is.
    fault: Option<String>,
}

impl Host {
    /// A name that is due, with the kinds of addresses that the service can use.
    pub fn new(kinds: &[Rtype]) -> Host {
        let family = |&kind: &Rtype| Family {
            kind,
            is_pending: false,
            completed_at: None,
            valid_for: None,
            addresses: None,
            fault: None,
        };
        Host { families: kinds.iter().map(family).collect(), logged_faults: BTreeSet::new() }
    }

    /// What to ask for now, if one half is due. It counts as asked.
    pub fn queries(&mut self, now: Instant) -> Vec<Rtype> {
        let negative_ttl = if self.has_addresses() { MAX_TTL } else { RETRY_DELAY };
        let is_due = |family: &Family| {
            let until = family
                .completed_at
                .map(|completed_at| completed_at + family.valid_for.unwrap_or(negative_ttl));
            !family.is_pending && until.is_none_or(|until| until <= now)
        };
        if !self.families.iter().any(is_due) {
            return Vec::new();
        }
        let free = self.families.iter_mut().filter(|family| !family.is_pending);
        free.map(|family| {
            family.is_pending = true;
            family.kind
        })
        .collect()
    }

    fn has_addresses(&self) -> bool {
        self.families.iter().any(Family::has_addresses)
    }

    /// DNS has no address of it.
    pub fn is_unknown(&self) -> bool {
        self.families.iter().all(|family| family.addresses == Some(BTreeSet::new()))
    }

    /// An answer has come, or none. `misplaced` says where no server can be.
    pub fn record(
        &mut self,
        kind: Rtype,
        result: Result<Response, String>,
        misplaced: impl Fn(IpAddr) -> Option<InvalidBackend>,
        now: Instant,
    ) {
        let Some(family) = self.families.iter_mut().find(|family| family.kind == kind) else {
            return;
        };
        (family.is_pending, family.completed_at) = (false, Some(now));
        match result {
            Ok(response) => family.learn(response, misplaced),
            Err(fault) => {
                (family.valid_for, family.fault) = (Some(RETRY_DELAY), Some(fault));
            }
        }
    }

    /// Where servers of this name are. `known` is where they were: that holds for a half of which nothing was
    /// learned yet. Nothing: as before.
    pub fn addresses(&self, known: &[Addr]) -> BTreeSet<Addr> {
        for family in &self.families {
            let is_ipv4 = family.kind == Rtype::A;
            let all: BTreeSet<Addr> = match &family.addresses {
                Some(addresses) => addresses.iter().copied().map(Addr::from).collect(),
                None => known.iter().copied().filter(|addr| addr.is_ipv4() == is_ipv4).collect(),
            };
            if !all.is_empty() || family.completed_at.is_none() {
                return all;
            }
        }
        BTreeSet::new()
    }

    /// What is wrong with the addresses that count, unless that is logged already.
    pub fn new_fault(&mut self) -> Option<String> {
        let mut faults = Vec::new();
        for family in &self.families {
            family.completed_at?;
            // Many names have addresses of one IP version alone.
            if family.addresses != Some(BTreeSet::new()) || self.is_unknown() {
                faults.extend(family.fault.clone());
            }
            if family.has_addresses() || self.is_unknown() {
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

impl Family {
    fn has_addresses(&self) -> bool {
        self.addresses.as_ref().is_some_and(|addresses| !addresses.is_empty())
    }

    fn learn(&mut self, response: Response, misplaced: impl Fn(IpAddr) -> Option<InvalidBackend>) {
        let Response { server, code, addresses, ttl } = response;
        let invalid = addresses.iter().find_map(|&ip| Some((ip, misplaced(ip)?)));
        let valid: BTreeSet<IpAddr> =
            addresses.into_iter().filter(|&ip| misplaced(ip).is_none()).collect();
        let fault = match invalid {
            Some((ip, reason)) => Some(format!("answered {ip}, but {}", reason.message("that"))),
            None if !valid.is_empty() => None,
            None if code == Rcode::NOERROR => {
                Some("knows no address of an IP version of cluster.vip".into())
            }
            None => Some(format!("answered {code}")),
        };
        self.fault = fault.map(|fault| format!("the name server {server} {fault}"));
        self.valid_for = ttl.filter(|_| !valid.is_empty()).map(|ttl| ttl.clamp(MIN_TTL, MAX_TTL));
        // An unusable address does not locate the server.
        if invalid.is_none() || !valid.is_empty() {
            self.addresses = Some(valid);
        }
    }
}

#[cfg(test)]
mod tests;
