//! Checks that each client reaches only the service and pool that the [rules](crate::plan::Rules) allow, and that the
//! backend receives its address and ClientHello. A client that the rules admit is checked like any other.

use std::net::IpAddr;

use rustls::HandshakeKind;

use super::{CheckResult, World};
use crate::host::backend::BackendConnection;
use crate::host::preamble::Preamble;
use crate::host::work::{Job, Work};
use crate::plan::Verdict;
use crate::time::S;

/// How long a relay waits for a PROXY header or a ClientHello.
const FIRST_BYTES_NS: u64 = 5 * S;

impl World {
    /// Records when a host's preambles have reached the service.
    pub(in crate::world) fn note_preambles(&mut self, host: usize) {
        if self.plan.machines[0].rules.is_empty() {
            return;
        }
        for number in 0..self.hosts[host].jobs().len() {
            let (ip, port) = self.hosts[host].local_endpoint(number);
            let job = self.hosts[host].job_mut(number);
            let key = (ip, port, job.plan().work.port());
            // A node does not acknowledge the ClientHello of a connection that it binds late.
            if self.checker.bytes_acked(&key) >= job.preamble_len() || self.checker.is_bound(&key) {
                job.times.preamble_acked_ns.get_or_insert(self.now_ns);
            }
        }
    }

    /// Returns the valid verdicts for a connection. There are several if it opened after a reload had begun, or if its
    /// first bytes were late. A reload after the connection has opened changes nothing.
    pub(in crate::world) fn verdicts(&self, job: &Job) -> Vec<Verdict> {
        let Some(editions) = self.plan.machines[0].rules.get(&job.plan().work.port()) else {
            return vec![match job.plan().work {
                Work::Exchange(_) => Verdict::Pool(0),
                Work::Session(_) => self.plan.session_pool().map_or(Verdict::Served, Verdict::Pool),
                _ => Verdict::Served,
            }];
        };
        let (host, preamble) = (&self.hosts[job.host], job.plan().preamble);
        let mut preambles = vec![preamble];
        if self.may_time_out(job, job.times.preamble_acked_ns, FIRST_BYTES_NS) {
            preambles.push(Preamble { claim: None, ..preamble });
            preambles.extend(
                preamble.hello_record_len.map(|_| Preamble { server_name: None, ..preamble }),
            );
        }
        // With a SYN cookie, the service creates the connection at some time after the client does.
        let opened_ns = job.times.connected_ns.filter(|_| !self.plan.is_stateless());
        let editions = &editions[..=self.record.edition_at(opened_ns.unwrap_or(self.now_ns))];
        let (source, vip) = (host.local_endpoint(0).0, host.remote_endpoint(job).0);
        let verdicts = editions
            .iter()
            .flat_map(|rules| preambles.iter().map(|it| rules.verdict(source, vip, it)));
        verdicts.collect()
    }

    pub(in crate::world) fn may_be_denied(&self, job: &Job) -> bool {
        job.has_received_nothing() && self.verdicts(job).contains(&Verdict::Refused)
    }

    /// Returns the address in a client's PROXY header, or else its own.
    pub(super) fn client_of(&self, job: &Job) -> IpAddr {
        job.plan().preamble.claimed_address().unwrap_or(self.hosts[job.host].local_endpoint(0).0)
    }

    /// Returns the backend connections that have carried a client's data.
    pub(super) fn served_for(
        &self,
        job: &Job,
    ) -> impl Iterator<Item = (usize, &BackendConnection)> {
        let all = self.backends.served(&(0..self.plan.backends.len()));
        all.filter(|(_, served)| match &job.plan().work {
            Work::Exchange(exchange) => served.exchange == Some(*exchange),
            Work::Session(session) => session.requests.iter().any(|request| served.has(request)),
            _ => false,
        })
    }

    /// Checks all connections at the end. No fault excuses a violation.
    pub(in crate::world) fn validate_access(&self) -> CheckResult {
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let verdicts = self.verdicts(job);
            self.check_access(job, &verdicts).map_err(|error| {
                format!(
                    "access violation: client {} {error}; expected {verdicts:?}: {job:?}",
                    job.host
                )
            })?;
            if !self.plan.machines[0].rules.is_empty() {
                for name in self.access_coverage(job, &verdicts) {
                    self.coverage.count("access", name);
                }
            }
        }
        Ok(())
    }

    fn check_access(&self, job: &Job, verdicts: &[Verdict]) -> CheckResult {
        let preamble = job.plan().preamble;
        let client = self.client_of(job);
        for (backend, served) in self.served_for(job) {
            let pool = self.plan.backends[backend].pool;
            if !verdicts.contains(&Verdict::Pool(pool)) {
                return Err(format!("reached pool {pool}"));
            }
            if let Some(named) = served.client.filter(|named| *named != client) {
                return Err(format!("appeared as {named} in the PROXY header"));
            }
            if served.hello != preamble.hello() {
                return Err("reached its backend with a different ClientHello".to_owned());
            }
        }
        let is_resumed = job.tls().and_then(|tls| tls.handshake()) == Some(HandshakeKind::Resumed);
        if is_resumed && self.plan.machines[0].tls.disables_tickets {
            return Err("resumed a TLS session although tickets are disabled".to_owned());
        }
        let is_built_in = !matches!(job.plan().work, Work::Exchange(_) | Work::Session(_));
        if is_built_in && job.times.connected_ns.is_some() && !verdicts.contains(&Verdict::Served) {
            return Err("reached a built-in service".to_owned());
        }
        Ok(())
    }

    fn access_coverage(&self, job: &Job, verdicts: &[Verdict]) -> Vec<&'static str> {
        let preamble = job.plan().preamble;
        let pool = self.served_for(job).next().map(|(it, _)| self.plan.backends[it].pool);
        let is_routed = pool > Some(0) && pool != self.plan.session_pool();
        let is_refused = verdicts.iter().all(|it| *it == Verdict::Refused);
        let spans_reload = job.times.connected_ns.is_some_and(|at_ns| {
            self.record.edition_at(at_ns) < self.record.edition_at(at_ns + preamble.silence_ns)
        });
        let cases = [
            (is_routed && job.tls().is_some(), "routed after a TLS handshake"),
            (is_routed && job.tls().is_none(), "routed by a passed-through ClientHello"),
            (is_routed && spans_reload, "routed after being silent during a reload"),
            (pool.is_some() && preamble.claim.is_some(), "admitted through a proxy"),
            (is_refused && preamble.claim.is_some(), "refused through a proxy"),
            (is_refused && job.times.connected_ns.is_none(), "refused at the SYN"),
        ];
        cases.into_iter().filter_map(|(applies, name)| applies.then_some(name)).collect()
    }
}
