//! One forwarded connection.

use arrayvec::ArrayVec;

use crate::addr::Flow;
use crate::config::{Config, ProxyHeader};
use crate::seq::SeqNumber;
use crate::service::relay::Why;
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::time::Instant;
use crate::wire::proxy;

/// A service, pool or server that a reload has removed.
pub(super) const REMOVED: u16 = u16::MAX;

/// A forwarded connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forwarded {
    /// The flow to the client.
    pub client: Flow,
    /// The flow to the server.
    pub server: Flow,
    /// Index of the service.
    pub(super) service: u16,
    /// Index of the pool.
    pub(super) pool: u16,
    /// Indices of the current server and of the first one tried.
    pub(super) index: u16,
    pub(super) first: u16,
    /// Servers that were tried.
    pub(super) tries: u8,
    /// Its handshake is incomplete.
    pub(super) half_open: bool,
    /// It counts against no limit, but its packets are still forwarded. It is over, or it is direct and its client has
    /// sent a FIN.
    pub(super) closed: bool,
    /// Its server answers the client directly.
    pub(super) direct: bool,
    /// The PROXY header that the server has not acknowledged yet.
    pub(super) header: ProxyHeader,
    /// Sequence number of the client's first byte.
    pub(super) first_byte: SeqNumber,
}

impl Forwarded {
    /// Sequence number of the client's first byte, while a PROXY header is unacknowledged.
    #[must_use]
    pub fn introduced_at(&self) -> Option<SeqNumber> {
        (self.header != ProxyHeader::None).then_some(self.first_byte)
    }

    /// The sequence number of the client's first byte.
    #[must_use]
    pub fn first_byte(&self) -> SeqNumber {
        self.first_byte
    }

    /// The unacknowledged PROXY header; empty if there is none.
    #[must_use]
    pub fn header(&self) -> ArrayVec<u8, { proxy::MAX_LEN }> {
        proxy::header(self.header, &self.client)
    }

    /// Whether its handshake is incomplete.
    #[must_use]
    pub fn is_half_open(&self) -> bool {
        self.half_open
    }

    /// Whether it is closed, and lingers for late packets.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether its server answers the client directly. Then [`server`](Self::server) leads from the
    /// client to the server's own address, which selects the next hop.
    #[inline(always)]
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.direct
    }

    /// The ends of a packet on its way to the server.
    #[must_use]
    pub fn ends_at_server(&self) -> Flow {
        match self.direct {
            true => Flow { local: self.client.remote, remote: self.client.local },
            false => self.server,
        }
    }

    /// Its entries in the flow table. A direct connection has only the client's.
    pub(super) fn flow_entries(&self, id: u32) -> impl Iterator<Item = (u32, Flow)> {
        let both = [(2 * id, self.client), (2 * id + 1, self.server)];
        both.into_iter().take(if self.direct { 1 } else { 2 })
    }

    pub(super) fn save(&self, out: &mut Writer<'_>) {
        out.flow(&self.client);
        out.flow(&self.server);
        [self.service, self.pool, self.index, self.first].iter().for_each(|&index| out.u16(index));
        out.u8(self.tries);
        [self.half_open, self.closed, self.direct].iter().for_each(|&flag| out.bool(flag));
        out.u8(self.header as u8);
        out.u32(self.first_byte.0);
    }

    pub(super) fn restore(input: &mut Reader<'_>) -> Result<Forwarded, SnapshotError> {
        Ok(Forwarded {
            client: input.flow("address of a forwarded connection")?,
            server: input.flow("address of a forwarded connection")?,
            service: input.u16("service of a forwarded connection")?,
            pool: input.u16("pool of a forwarded connection")?,
            index: input.u16("server of a forwarded connection")?,
            first: input.u16("server of a forwarded connection")?,
            tries: input.u8("tries of a forwarded connection")?,
            half_open: input.bool("handshake of a forwarded connection")?,
            closed: input.bool("end of a forwarded connection")?,
            direct: input.bool("way of a forwarded connection")?,
            header: match input.u8("header of a forwarded connection")? {
                0 => ProxyHeader::None,
                1 => ProxyHeader::V1,
                2 => ProxyHeader::V2,
                other => return Err(input.invalid("header", other.into())),
            },
            first_byte: SeqNumber(input.u32("number of a forwarded connection")?),
        })
    }

    pub(super) fn is_valid(&self, config: &Config) -> bool {
        let Forwarded { client, server: backend, service, .. } = *self;
        let endpoints = [client.remote, backend.local, backend.remote];
        endpoints.iter().all(|endpoint| endpoint.addr.is_same_version(&client.local.addr))
            && (service == REMOVED || usize::from(service) < config.services.len())
            && client != backend
            && self.tries > 0
            && !(self.closed && self.half_open)
    }
}

/// The forwarded connection and direction of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The number of the connection, for as long as there is one.
    pub id: u32,
    /// It comes from the server.
    pub from_server: bool,
}

/// Traffic on a forwarded connection since the primary's last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForwardReport {
    /// Bytes from the client that its server has acknowledged.
    pub bytes_in: u64,
    /// Bytes that the client has acknowledged.
    pub bytes_out: u64,
    /// The latest ACK numbers of client and server; zero if unknown.
    pub acked: [SeqNumber; 2],
    /// Why it is over, if it is.
    pub why: Why,
}

/// The statistics of a forwarded connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Account {
    pub opened_us: u64,
    /// Duration of the handshake.
    pub waited_ms: u32,
    /// All reports together.
    pub sum: ForwardReport,
    /// When it last carried data or closed. No step depends on it, and snapshots omit it.
    pub active_at: Instant,
}

impl Account {
    pub fn save(&self, out: &mut Writer<'_>) {
        let ForwardReport { bytes_in, bytes_out, acked, why: reason } = self.sum;
        [self.opened_us, bytes_in, bytes_out].iter().for_each(|&value| out.u64(value));
        [self.waited_ms, acked[0].0, acked[1].0].iter().for_each(|&value| out.u32(value));
        out.u8(reason as u8);
    }

    pub fn restore(input: &mut Reader<'_>, now: Instant) -> Result<Account, SnapshotError> {
        let opened_us = input.total("start of a forwarded connection")?;
        let bytes_in = input.total("bytes of a forwarded connection")?;
        let bytes_out = input.total("bytes of a forwarded connection")?;
        let waited_ms = input.u32("time that a client waited")?;
        let mut acked = || Ok(SeqNumber(input.u32("number of a forwarded connection")?));
        let acked = [acked()?, acked()?];
        let reason = input.u8("end of a forwarded connection")?;
        let reason = Why::from_number(reason)
            .ok_or_else(|| input.invalid("end of a forwarded connection", reason.into()))?;
        let sum = ForwardReport { bytes_in, bytes_out, acked, why: reason };
        Ok(Account { opened_us, waited_ms, sum, active_at: now })
    }
}
