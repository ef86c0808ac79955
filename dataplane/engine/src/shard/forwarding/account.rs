//! What forwarded connections carry and why they end: for listings, the totals of servers, and the log.
//!
//! Only the node that serves sees their packets. Now and then it logs what has passed, as a [`ForwardReport`], so
//! the next primary goes on from there.

use super::super::Shard;
use super::super::ended::Ended;
use super::{ForwardChange, Forwarded, GONE};
use crate::addr::Flow;
use crate::seq::SeqNumber;
use crate::service::relay::Why;
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::time::Instant;

/// What the node that serves has seen of a forwarded connection since its last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForwardReport {
    /// Bytes from the client that its server has acknowledged.
    pub bytes_in: u64,
    /// Bytes to the client that this has acknowledged.
    pub bytes_out: u64,
    /// What each end has acknowledged by now, the client first; zero: nothing is known.
    pub acked: [SeqNumber; 2],
    /// Why it is over, if it is.
    pub why: Why,
}

/// What a shard knows of a forwarded connection beside how to forward it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::shard) struct Account {
    opened_us: u64,
    /// Until the client had answered a server.
    waited_ms: u32,
    /// All reports together.
    sum: ForwardReport,
}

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

impl Account {
    fn save(&self, out: &mut Writer<'_>) {
        let ForwardReport { bytes_in, bytes_out, acked, why } = self.sum;
        [self.opened_us, bytes_in, bytes_out].iter().for_each(|&value| out.u64(value));
        [self.waited_ms, acked[0].0, acked[1].0].iter().for_each(|&value| out.u32(value));
        out.u8(why as u8);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Account, SnapshotError> {
        let opened_us = input.total("start of a forwarded connection")?;
        let bytes_in = input.total("bytes of a forwarded connection")?;
        let bytes_out = input.total("bytes of a forwarded connection")?;
        let waited_ms = input.u32("time that a client waited")?;
        let mut acked = || Ok(SeqNumber(input.u32("number of a forwarded connection")?));
        let acked = [acked()?, acked()?];
        let why = input.u8("end of a forwarded connection")?;
        let why = Why::from_number(why)
            .ok_or_else(|| input.invalid("end of a forwarded connection", why.into()))?;
        let sum = ForwardReport { bytes_in, bytes_out, acked, why };
        Ok(Account { opened_us, waited_ms, sum })
    }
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
            let Some(Account { sum, .. }) = self.forwarding.accounts.get_mut(id as usize) else {
                continue;
            };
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
        let account = self.forwarding.accounts.get(id as usize);
        account.map_or([SeqNumber::default(); 2], |account| account.sum.acked)
    }

    /// Forwarded connections with numbers from `from` on, in order of these.
    pub fn forwarded_connections(&self, from: u32) -> impl Iterator<Item = ForwardedInfo> {
        let places = self.forwarding.connections.get(from as usize..).unwrap_or_default();
        (from..).zip(places).filter_map(|(id, connection)| {
            let connection = connection.as_ref()?;
            let account = self.account(id);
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

    fn account(&self, id: u32) -> Account {
        self.forwarding.accounts.get(id as usize).copied().unwrap_or_default()
    }

    /// A client has come.
    pub(super) fn open_account(&mut self, id: u32) {
        let (accounts, place) = (&mut self.forwarding.accounts, id as usize);
        if accounts.len() <= place {
            accounts.resize(place + 1, Account::default());
        }
        accounts[place] = Account { opened_us: self.now.as_micros(), ..Account::default() };
    }

    /// It has answered a server.
    pub(super) fn note_wait(&mut self, id: u32) {
        let now_us = self.now.as_micros();
        if let Some(account) = self.forwarding.accounts.get_mut(id as usize) {
            let waited_ms = now_us.saturating_sub(account.opened_us) / 1000;
            account.waited_ms = u32::try_from(waited_ms).unwrap_or(u32::MAX);
        }
    }

    /// An order ends the connection.
    pub(super) fn note_order(&mut self, id: u32) {
        if let Some(account) = self.forwarding.accounts.get_mut(id as usize) {
            account.sum.why = account.sum.why.or(Why::Ordered);
        }
    }

    /// Notes the end of a connection, if its service asks for that. Who has never answered a server has had none.
    pub(super) fn note_forwarded_end(&mut self, id: u32, old: &Forwarded, change: ForwardChange) {
        let Account { opened_us, waited_ms, sum } = self.account(id);
        let ForwardReport { bytes_in, bytes_out, .. } = sum;
        let why = match change {
            ForwardChange::Ended | ForwardChange::Closed if old.half_open => return,
            ForwardChange::Ended | ForwardChange::Closed => sum.why,
            ForwardChange::PortInUse => Why::NoPort,
            _ => Why::NoBackend,
        };
        let lasted_us = self.now.as_micros().saturating_sub(opened_us);
        self.keep_end(
            old.service,
            Ended {
                flow: old.client,
                behind: None,
                service: old.service,
                server: Some((old.pool, old.place)).filter(|_| old.place != GONE),
                bytes_in,
                bytes_out,
                lasted_us,
                waited_ms,
                why,
            },
        );
    }

    pub(in crate::shard) fn save_accounts(&self, out: &mut Writer<'_>) {
        let places = self.forwarding.connections.iter().enumerate();
        let ids = places.filter(|(_, connection)| connection.is_some()).map(|(id, _)| id as u32);
        ids.for_each(|id| self.account(id).save(out));
    }

    pub(in crate::shard) fn restore_accounts(
        &mut self,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        for id in 0..self.forwarding.connections.len() {
            let there = self.forwarding.connections[id].is_some();
            let account = if there { Account::restore(input)? } else { Account::default() };
            self.forwarding.accounts.push(account);
        }
        Ok(())
    }
}
