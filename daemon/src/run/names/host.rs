//! The cached DNS state of a hostname. Its IPv4 and IPv6 addresses are queried together but tracked separately. If a
//! lookup fails, the previous result for that family remains valid (RFC 2308 7.1, RFC 4074 4.1, RFC 8767).

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use engine::addr::Endpoint;
use hickory_resolver::proto::rr::RecordType;

use super::resolver::Response;
use config::InvalidBackend;

/// Lower and upper bounds on the refresh interval, regardless of a record's TTL.
const MIN_TTL: Duration = Duration::from_secs(2);
const MAX_TTL: Duration = Duration::from_secs(300);
/// Delay before retrying a lookup that produced no address.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long addresses stay in use after they have left DNS without a working replacement. That covers a record that is
/// deleted and created again, but the addresses may soon belong to someone else.
pub const GRACE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Host {
    /// IPv4 is preferred if a name has both families, because a backend may listen only on IPv4 despite its records.
    families: Vec<Family>,
    /// The full name under which an address was last found.
    pub found_as: String,
    /// When DNS first reported that the name has no address.
    missing_since: Option<Instant>,
    /// The errors logged since the name last resolved without errors.
    logged_faults: BTreeSet<String>,
}

/// The DNS state of a hostname for one address family.
#[derive(Debug)]
struct Family {
    kind: RecordType,
    is_pending: bool,
    /// When the last lookup completed, whether or not it succeeded.
    completed_at: Option<Instant>,
    /// How long the last result remains valid, or `None` if it contained no address.
    valid_for: Option<Duration>,
    /// The most recent addresses that were resolved.
    addresses: Option<BTreeSet<SocketAddr>>,
    fault: Option<String>,
}

impl Host {
    /// Creates an entry that is due for a lookup. `kinds` are the record types that the service can use.
    pub fn new(kinds: &[RecordType]) -> Host {
        let family = |&kind: &RecordType| Family {
            kind,
            is_pending: false,
            completed_at: None,
            valid_for: None,
            addresses: None,
            fault: None,
        };
        Host {
            found_as: String::new(),
            missing_since: None,
            families: kinds.iter().map(family).collect(),
            logged_faults: BTreeSet::new(),
        }
    }

    /// Returns the record types to query now if any family is due, and marks them as pending.
    pub fn queries(&mut self, now: Instant) -> Vec<RecordType> {
        let negative_ttl = if self.has_addresses() { MAX_TTL } else { RETRY_DELAY };
        let is_due = |family: &Family| {
            let ttl = family.valid_for.unwrap_or(negative_ttl);
            let until = family.completed_at.map(|completed_at| completed_at + ttl);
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

    /// Returns whether DNS has no address for this name.
    pub fn is_unknown(&self) -> bool {
        self.families.iter().all(|family| family.addresses == Some(BTreeSet::new()))
    }

    /// Records the result of a lookup. `misplaced` identifies addresses that are invalid for a backend.
    pub fn record(
        &mut self,
        kind: RecordType,
        result: Result<Response, String>,
        misplaced: impl Fn(IpAddr) -> Option<InvalidBackend>,
        now: Instant,
    ) {
        let Some(family) = self.families.iter_mut().find(|family| family.kind == kind) else {
            return;
        };
        (family.is_pending, family.completed_at) = (false, Some(now));
        if let Ok(response) = &result
            && !response.addresses.is_empty()
        {
            self.found_as.clone_from(&response.name);
        }
        let is_empty = result.as_ref().is_ok_and(|response| response.addresses.is_empty());
        match result {
            Ok(response) => family.learn(response, misplaced),
            Err(fault) => (family.valid_for, family.fault) = (Some(RETRY_DELAY), Some(fault)),
        }

        if self.has_addresses() {
            self.missing_since = None;
        } else if is_empty {
            self.missing_since.get_or_insert(now);
        }
    }

    /// Returns the addresses for this name's backends, which currently have the `known` ones. Those remain in effect for
    /// a family that has not been resolved yet. `only` restricts the result to one type of record.
    pub fn addresses(
        &self,
        known: &[Endpoint],
        only: Option<RecordType>,
        now: Instant,
    ) -> BTreeSet<Endpoint> {
        let known = || known.iter().copied();
        for family in
            self.families.iter().filter(|family| only.is_none_or(|kind| kind == family.kind))
        {
            let is_ipv4 = family.kind == RecordType::A;
            let endpoint = |address: &SocketAddr| Endpoint::new(address.ip(), address.port());
            let all: BTreeSet<Endpoint> = match &family.addresses {
                Some(addresses) => addresses.iter().map(endpoint).collect(),
                None => known().filter(|known| known.addr.is_ipv4() == is_ipv4).collect(),
            };

            if !all.is_empty() {
                return all;
            }
            if family.completed_at.is_none() {
                return known().collect();
            }
        }

        let is_deleted = self.missing_since.is_some_and(|since| now >= since + GRACE);
        known().filter(|_| !is_deleted).collect()
    }

    /// Returns the errors that affect the addresses in use, unless they have already been logged.
    pub fn new_fault(&mut self) -> Option<String> {
        let mut faults = Vec::new();
        for family in &self.families {
            family.completed_at?;
            // Many names have addresses in only one family, so an empty family is not an error.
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
        let Response { exists, addresses, ttl, .. } = response;
        let invalid =
            addresses.iter().find_map(|address| Some((address.ip(), misplaced(address.ip())?)));
        let valid: BTreeSet<_> =
            addresses.into_iter().filter(|address| misplaced(address.ip()).is_none()).collect();
        self.fault = match invalid {
            Some((ip, reason)) => {
                Some(format!("it has the address {ip}, but {}", reason.message("that")))
            }
            None if !valid.is_empty() => None,
            None if exists => Some("it has no address in the IP version of cluster.vip".into()),
            None => Some("the name does not exist (NXDOMAIN)".into()),
        };
        self.valid_for = ttl.filter(|_| !valid.is_empty()).map(|ttl| ttl.clamp(MIN_TTL, MAX_TTL));
        // Keep the previous addresses if the response contains only unusable ones.
        if invalid.is_none() || !valid.is_empty() {
            self.addresses = Some(valid);
        }
    }
}

#[cfg(test)]
mod tests;
