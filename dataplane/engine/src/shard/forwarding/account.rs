//! What forwarded connections carry and why they end: for listings, the totals of servers, and the log.
//!
//! Only the node that serves sees their packets. Now and then it logs what has passed, as a [`ForwardReport`], so
//! the next primary goes on from there.

use super::super::Shard;
use super::super::ended::Ended;
use super::ForwardChange;
use super::connection::{Account, ForwardReport, Forwarded, GONE};
use crate::addr::Flow;
use crate::seq::SeqNumber;
use crate::service::relay::Why;
use crate::time::Instant;

/// A forwarded connection, as a listing shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedInfo {
    /// Its number in the shard.
    pub id: u32,
    /// As its client has it.
    pub client: Flow,
    /// As its server has it.
    pub server: Flow,
    /// Name of its service; empty if that is there no more.
    pub service_name: String,
    /// Places of its pool, and of the server in it.
    pub server_place: (u16, u16),
    /// Its client has not answered a server yet.
    pub half_open: bool,
    /// It is over, and only kept for late packets.
    pub closed: bool,
    /// What it has carried up to the last report.
    pub reported: ForwardReport,
    /// Since the SYN, in microseconds.
    pub age_us: u64,
}

impl Shard {
    /// Takes in what has passed over some connections. The same rules hold as for a [`step`](Self::step), but nothing
    /// is sent.
    pub fn take_forward_reports(
        &mut self,
        now: Instant,
        reports: impl Iterator<Item = (u32, ForwardReport)>,
    ) {
        self.now = self.now.max(now);
        for (id, report) in reports {
            let ForwardReport { bytes_in, bytes_out, acked, why } = report;
            let numbers = u64::from(acked[0].0) << 32 | u64::from(acked[1].0);
            self.shared.digest.fold_all(&[id.into(), bytes_in, bytes_out, numbers, why as u64]);
            let Some(&Forwarded { pool, place, .. }) = self.forwarded(id) else { continue };
            let sum = &mut self.forwarding.account_mut(id).sum;
            *sum = ForwardReport {
                bytes_in: sum.bytes_in.saturating_add(bytes_in),
                bytes_out: sum.bytes_out.saturating_add(bytes_out),
                acked,
                why: sum.why.or(why),
            };
            let pool = self.pools.get_mut(usize::from(pool));
            if let Some(server) = pool.and_then(|pool| pool.backend(place)) {
                server.bytes_to = server.bytes_to.saturating_add(bytes_in);
                server.bytes_from = server.bytes_from.saturating_add(bytes_out);
            }
        }
    }

    /// What each end had acknowledged at the last report, the client first; zero: nothing is known.
    #[must_use]
    pub fn forwarded_acked(&self, id: u32) -> [SeqNumber; 2] {
        self.forwarding.account(id).sum.acked
    }

    /// Forwarded connections with numbers from `from` on, in order of these.
    pub fn forwarded_connections(&self, from: u32) -> impl Iterator<Item = ForwardedInfo> {
        let places = self.forwarding.all().get(from as usize..).unwrap_or_default();
        (from..).zip(places).filter_map(|(id, connection)| {
            let connection = connection.as_ref()?;
            let account = self.forwarding.account(id);
            let service = self.config.services.get(usize::from(connection.service));
            Some(ForwardedInfo {
                id,
                client: connection.client,
                server: connection.server,
                service_name: service.map(|service| service.name.clone()).unwrap_or_default(),
                server_place: (connection.pool, connection.place),
                half_open: connection.half_open,
                closed: connection.closed,
                reported: account.sum,
                age_us: self.now.as_micros().saturating_sub(account.opened_us),
            })
        })
    }

    /// Notes the end of a connection, if its service asks for that. Who has never answered a server has had none.
    pub(super) fn note_forwarded_end(&mut self, id: u32, old: &Forwarded, change: ForwardChange) {
        let Account { opened_us, waited_ms, sum } = self.forwarding.account(id);
        let ForwardReport { bytes_in, bytes_out, .. } = sum;
        let why = match change {
            ForwardChange::Ended | ForwardChange::Closed if old.half_open => return,
            ForwardChange::Ended | ForwardChange::Closed => sum.why,
            ForwardChange::PortInUse => Why::NoPort,
            _ => Why::NoBackend,
        };
        let lasted_us = self.now.as_micros().saturating_sub(opened_us);
        let ended = Ended {
            flow: old.client,
            behind: None,
            service: old.service,
            server: Some((old.pool, old.place)).filter(|_| old.place != GONE),
            bytes_in,
            bytes_out,
            lasted_us,
            waited_ms,
            why,
        };
        self.ends.record(&self.config, old.service, ended);
    }
}
