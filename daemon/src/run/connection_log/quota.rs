//! Limits the lines that clients can cause without `log_connections`. A busy client or cause uses up
//! only its own share, so it does not hide the others.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use engine::addr::{Addr, Flow};
use engine::shard::{ConnectionRecord, Stage};

/// The limits apply to this interval. The total is far below journald's, beyond which it would drop any line.
pub const INTERVAL: Duration = Duration::from_secs(10);
const PER_CLIENT: u32 = 10;
const PER_CAUSE: u32 = 100;
const TOTAL: u32 = 500;

/// The index of a service, and the name of a reason.
pub type Cause = (u16, &'static str);

/// The lines of one interval.
#[derive(Debug, Default)]
pub struct Quota {
    total: u32,
    causes: HashMap<Cause, u32>,
    clients: HashMap<(Cause, Addr), u32>,
    /// The refused flows that were logged in this interval and in the one before.
    refused: [HashSet<Flow>; 2],
    omitted: BTreeMap<Cause, u64>,
}

impl Quota {
    /// Returns whether to write a line, and counts it in either case.
    pub fn admits(&mut self, record: &ConnectionRecord, reason: &'static str) -> bool {
        // A client that gets no response retransmits its SYN.
        let is_refusal = matches!(record.stage, Stage::Refused(_));
        if is_refusal && self.refused.iter().any(|flows| flows.contains(&record.flow)) {
            return false;
        }

        let cause = (record.service, reason);
        let client = (cause, record.behind.unwrap_or(record.flow.remote).addr);
        let is_spent = self.total >= TOTAL
            || self.causes.get(&cause).is_some_and(|lines| *lines >= PER_CAUSE)
            || self.clients.get(&client).is_some_and(|lines| *lines >= PER_CLIENT);
        if is_spent {
            *self.omitted.entry(cause).or_default() += 1;
            return false;
        }

        self.total += 1;
        *self.causes.entry(cause).or_default() += 1;
        *self.clients.entry(client).or_default() += 1;
        self.refused[0].extend(is_refusal.then_some(record.flow));
        true
    }

    /// Begins the next interval, and returns the numbers of lines that the last one has omitted.
    pub fn renew(&mut self) -> BTreeMap<Cause, u64> {
        let Quota { refused: [refused, _], omitted, .. } = std::mem::take(self);
        self.refused[1] = refused;
        omitted
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use engine::addr::Endpoint;
    use engine::shard::Rejection;

    use super::*;

    fn denied(service: u16, client: u32, port: u16) -> ConnectionRecord {
        let remote = Endpoint::new(Ipv4Addr::from(client), port);
        let flow = Flow { local: Endpoint::new(Ipv4Addr::LOCALHOST, service), remote };
        ConnectionRecord::new(Stage::Refused(Rejection::Denied), flow, service)
    }

    fn lines(quota: &mut Quota, records: impl Iterator<Item = ConnectionRecord>) -> u32 {
        records.filter(|record| quota.admits(record, "denied")).count() as u32
    }

    #[test]
    fn noisy_client_or_service_leaves_room_for_others() {
        let quota = &mut Quota::default();
        assert_eq!(lines(quota, (0..1000).map(|port| denied(0, 1, port))), PER_CLIENT);
        assert_eq!(lines(quota, (2..1002).map(|at| denied(0, at, 1))), PER_CAUSE - PER_CLIENT);
        assert_eq!(lines(quota, (1..1001).map(|service| denied(service, 1, 1))), TOTAL - PER_CAUSE);
        assert_eq!(quota.omitted.values().sum::<u64>(), 3000 - u64::from(TOTAL));
    }

    #[test]
    fn retransmitted_syn_is_neither_logged_nor_omitted() {
        let quota = &mut Quota::default();
        assert_eq!(lines(quota, (0..3).map(|_| denied(0, 1, 1))), 1);
        assert!(quota.renew().is_empty());
        assert_eq!(lines(quota, (0..3).map(|_| denied(0, 1, 1))), 0);
    }
}
