//! The encoding of a shard's [`Input`]s as log records. Each record body starts with the shard time in
//! microseconds (u64). All integers are little-endian, and IPv4 addresses are stored in IPv4-mapped form.
//!
//! | input | rest of the body |
//! |---|---|
//! | segments | per segment: length u16, IP packet |
//! | kick | empty |
//! | ICMP error | local and remote endpoint (16 bytes, u16), sequence number u32, kind u8, MTU u16 |
//! | command | pool u16, backend u16, change u8, weight or port u16, address 16 bytes, terminate connections u8 |
//! | staleness | pool u16, backend u16, [`Staleness`] u32 |
//! | decisions | see [`engine::shard::Membership::take_decisions`] |
//! | pool update | pool u16, and optionally the writer (16 bytes, u16) or an overtaking client u32 |
//! | awaited or confirmed record | pool u16; u8: 0 awaited, 1 awaited with its writer, 2 confirmed |
//! | handshake | [`HandshakeResult`] |
//! | ticket key | 32 bytes |
//! | settings | settings number u64; one bit per backend, which is set until it has passed its check |
//! | frame loss | empty |
//! | expired or cleared sticky clients | per client: pool u16, address 16 bytes |
//! | end of downloads | retired service u16 |
//! | disconnect | per client: local and remote endpoint, time of its SYN u64 |
//! | forwarding changes | per change: connection u32, [`ForwardChange`] u8 |
//! | forwarding reports | per report: connection u32, bytes in and out u64, client and backend ACK u32, [`EndReason`] u8 |

use arrayvec::ArrayVec;
use engine::addr::{Addr, Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::shard::{
    Arrival, BackendChange, BackendUpdate, EndReason, ForwardChange, ForwardReport, Input, NO_SLOT,
    NewSettings, OpenClient, PoolUpdate, Staleness,
};
use engine::time::Instant;
use engine::tls::{HandshakeResult, Secret};
use engine::wire::icmp_error::{IcmpError, IcmpErrorKind};
use replication::RecordKind;

use crate::events::RefusedRecord;
use crate::loaded_settings::KnownSettings;
use crate::query::CLIENTS_PER_DISCONNECT;

pub(crate) const MAX_SEGMENTS: usize = 64;
/// Maximum number of changes or reports in one record.
pub(crate) const MAX_CHANGES: usize = 64;
/// Maximum size of a record body in bytes.
pub(crate) const MAX_BODY_BYTES: usize = 128 * 1024;
pub(crate) const TIME_BYTES: usize = 8;
pub(crate) const LENGTH_BYTES: usize = 2;
const CHANGE_BYTES: usize = 5;
const REPORT_BYTES: usize = 29;
const OPEN_CLIENT_BYTES: usize = 44;
/// The size of the buffer for a body that is not passed by reference.
const COPIED_BYTES: usize = MAX_CHANGES * REPORT_BYTES;
const _: () = assert!(CLIENTS_PER_DISCONNECT * OPEN_CLIENT_BYTES <= COPIED_BYTES);

/// The segments of one step.
pub(crate) type Arrivals<'a> = ArrayVec<Arrival<'a>, MAX_SEGMENTS>;

/// Encodes the input, and calls `append` with the record kind and the parts of the body.
#[inline(always)]
pub(crate) fn encode<R>(
    input: Input<'_>,
    now: Instant,
    append: impl FnOnce(RecordKind, &[&[u8]]) -> R,
) -> R {
    let now = now.as_micros().to_le_bytes();
    let segments = match input {
        Input::Segments(segments) => segments,
        Input::Decisions(bytes) => return append(RecordKind::Decisions, &[&now, bytes]),
        // Secrets must not be copied into a buffer that is not wiped.
        Input::Handshake(result) => {
            return append(RecordKind::Handshake, &[&now, &result.encode()]);
        }
        Input::TicketKey(secret) => return append(RecordKind::TicketKey, &[&now, &secret[..]]),
        Input::Settings(NewSettings { number, unchecked, .. }) => {
            return append(RecordKind::Settings, &[&now, &number.to_le_bytes(), unchecked]);
        }
        _ => {
            let mut body = ArrayVec::<u8, COPIED_BYTES>::new();
            let kind = write(input, |bytes| body.extend(bytes.iter().copied()));
            return append(kind, &[&now, &body]);
        }
    };
    // Pass the packets by reference to avoid an intermediate copy.
    let mut lengths = [[0; LENGTH_BYTES]; MAX_SEGMENTS];
    let mut parts: ArrayVec<&[u8], { 1 + 2 * MAX_SEGMENTS }> = ArrayVec::new();
    parts.push(&now);
    for (length, Arrival { packet, .. }) in lengths.iter_mut().zip(segments) {
        *length = (packet.len() as u16).to_le_bytes();
        parts.push(length);
        parts.push(packet);
    }
    append(RecordKind::Input, &parts)
}

/// Writes the body except for the time and the packets, and returns the record kind.
fn write(input: Input<'_>, mut sink: impl FnMut(&[u8])) -> RecordKind {
    let mut put = |parts: &[&[u8]]| {
        for part in parts {
            sink(part);
        }
    };

    match input {
        Input::Segments(_) => RecordKind::Input,
        Input::Kick => RecordKind::Kick,
        Input::FrameLoss => RecordKind::FrameLoss,
        Input::Icmp(error) => {
            let (kind, mtu) = match error.kind {
                IcmpErrorKind::TooBig { mtu } => (0, mtu),
                IcmpErrorKind::Hard => (1, 0),
                IcmpErrorKind::Soft => (2, 0),
            };
            for endpoint in [error.flow.local, error.flow.remote] {
                put(&[&endpoint.addr.octets(), &endpoint.port.to_le_bytes()]);
            }
            put(&[&error.seq.0.to_le_bytes(), &[kind], &mtu.to_le_bytes()]);
            RecordKind::Icmp
        }
        Input::Command(command) => {
            let (change, weight, addr) = match command.change {
                BackendChange::Weight(weight) => (0, weight, Addr::UNSPECIFIED_IPV4),
                BackendChange::Up => (1, 0, Addr::UNSPECIFIED_IPV4),
                BackendChange::Down => (2, 0, Addr::UNSPECIFIED_IPV4),
                BackendChange::Address(Endpoint { addr, port }) => (3, port, addr),
                BackendChange::Disabled => (4, 0, Addr::UNSPECIFIED_IPV4),
                BackendChange::Failing => (5, 0, Addr::UNSPECIFIED_IPV4),
            };
            put(&[&command.pool.to_le_bytes(), &command.backend.to_le_bytes(), &[change]]);
            put(&[&weight.to_le_bytes(), &addr.octets(), &[command.ends.into()]]);
            RecordKind::Command
        }
        Input::Staleness((pool, backend), staleness) => {
            put(&[&pool.to_le_bytes(), &backend.to_le_bytes(), &staleness.bits().to_le_bytes()]);
            RecordKind::Staleness
        }
        Input::Handshake(result) => {
            put(&[&result.encode()]);
            RecordKind::Handshake
        }
        Input::Decisions(bytes) => {
            put(&[bytes]);
            RecordKind::Decisions
        }
        Input::PoolUpdate(PoolUpdate { pool, writer, overtaker, .. }) => {
            put(&[&pool.to_le_bytes()]);
            if let Some(writer) = writer {
                put(&[&writer.addr.octets(), &writer.port.to_le_bytes()]);
            } else if let Some(client) = overtaker {
                put(&[&client.to_le_bytes()]);
            }
            RecordKind::PoolUpdate
        }
        Input::TicketKey(secret) => {
            put(&[&secret[..]]);
            RecordKind::TicketKey
        }
        Input::Settings(NewSettings { number, unchecked, .. }) => {
            put(&[&number.to_le_bytes(), unchecked]);
            RecordKind::Settings
        }
        Input::ExpireClients(clients) | Input::ClearClients(clients) => {
            for (pool, addr) in clients {
                put(&[&pool.to_le_bytes(), &addr.octets()]);
            }
            match input {
                Input::ExpireClients(_) => RecordKind::ExpireClients,
                _ => RecordKind::ClearClients,
            }
        }
        Input::AwaitRecord { pool, keeps_writer } => {
            put(&[&pool.to_le_bytes(), &[keeps_writer.into()]]);
            RecordKind::Recorded
        }
        Input::ConfirmRecord(pool) => {
            put(&[&pool.to_le_bytes(), &[2]]);
            RecordKind::Recorded
        }
        Input::EndDownloads(service) => {
            put(&[&service.to_le_bytes()]);
            RecordKind::EndDownloads
        }
        Input::Disconnect(clients) => {
            for OpenClient { flow, opened_at } in clients {
                for endpoint in [flow.local, flow.remote] {
                    put(&[&endpoint.addr.octets(), &endpoint.port.to_le_bytes()]);
                }
                put(&[&opened_at.as_micros().to_le_bytes()]);
            }
            RecordKind::Disconnect
        }
        Input::ForwardChanges(changes) => {
            for (id, change) in changes {
                put(&[&id.to_le_bytes(), &[*change as u8]]);
            }
            RecordKind::Forwarded
        }
        Input::ForwardReports(reports) => {
            for (id, ForwardReport { bytes_in, bytes_out, acked, reason }) in reports {
                put(&[&id.to_le_bytes(), &bytes_in.to_le_bytes(), &bytes_out.to_le_bytes()]);
                put(&[&acked[0].0.to_le_bytes(), &acked[1].0.to_le_bytes(), &[*reason as u8]]);
            }
            RecordKind::ForwardReports
        }
    }
}

pub(crate) fn body_len(input: Input<'_>) -> usize {
    let mut len = TIME_BYTES;
    write(input, |bytes| len += bytes.len());
    len
}

pub(crate) struct Body<'a>(pub &'a [u8]);

impl<'a> Body<'a> {
    /// Reads the shard time, which is the first field.
    #[inline]
    pub fn time(&mut self) -> Result<Instant, RefusedRecord> {
        self.u64().map(Instant::from_micros)
    }

    /// Reads the packets of an [`Input::Segments`] record into an empty list. They are parsed later by the shard.
    #[inline]
    pub fn packets(mut self, arrivals: &mut Arrivals<'a>) -> Result<(), RefusedRecord> {
        while !self.0.is_empty() {
            let length = usize::from(self.u16()?);
            let (packet, rest) = self.0.split_at_checked(length).ok_or(RefusedRecord::Malformed)?;
            let arrival = Arrival { packet, slot: NO_SLOT };
            arrivals.try_push(arrival).map_err(|_| RefusedRecord::TooMany)?;
            self.0 = rest;
        }
        Ok(())
    }

    /// Decodes an input other than segments, and passes it to `handle`.
    #[inline(never)]
    pub fn input<R>(
        mut self,
        kind: RecordKind,
        known: &KnownSettings,
        handle: impl FnOnce(Input<'_>) -> R,
    ) -> Result<R, RefusedRecord> {
        let input = match kind {
            RecordKind::Kick => Input::Kick,
            RecordKind::FrameLoss => Input::FrameLoss,
            RecordKind::Icmp => Input::Icmp(&self.error()?),
            RecordKind::Command => Input::Command(&self.command()?),
            RecordKind::Staleness => {
                Input::Staleness((self.u16()?, self.u16()?), Staleness::from_bits(self.u32()?))
            }
            RecordKind::Decisions => Input::Decisions(std::mem::take(&mut self.0)),
            RecordKind::PoolUpdate => {
                let pool = self.u16()?;
                Input::PoolUpdate(match self.0.len() {
                    0 => PoolUpdate::new(pool, None),
                    4 => PoolUpdate::overtaking(pool, self.u32()?),
                    _ => PoolUpdate::new(pool, Some(self.endpoint()?)),
                })
            }
            RecordKind::Handshake => {
                let result = HandshakeResult::decode(std::mem::take(&mut self.0));
                Input::Handshake(&result.map_err(|_| RefusedRecord::Malformed)?)
            }
            RecordKind::TicketKey => Input::TicketKey(&Secret::new(self.bytes()?)),
            RecordKind::Settings => {
                let settings = known.find(self.u64()?).ok_or(RefusedRecord::Settings)?;
                settings.as_input(std::mem::take(&mut self.0))
            }
            RecordKind::ExpireClients => Input::ExpireClients(&self.clients()?),
            RecordKind::ClearClients => Input::ClearClients(&self.clients()?),
            RecordKind::Recorded => match (self.u16()?, self.bytes()?) {
                (pool, [keeps @ (0 | 1)]) => Input::AwaitRecord { pool, keeps_writer: keeps == 1 },
                (pool, [2]) => Input::ConfirmRecord(pool),
                _ => return Err(RefusedRecord::Malformed),
            },
            RecordKind::EndDownloads => Input::EndDownloads(self.u16()?),
            RecordKind::Disconnect => Input::Disconnect(&self.open_clients()?),
            RecordKind::Forwarded => Input::ForwardChanges(&self.list(CHANGE_BYTES, Self::change)?),
            RecordKind::ForwardReports => {
                Input::ForwardReports(&self.list(REPORT_BYTES, Self::report)?)
            }
            _ => return Err(RefusedRecord::Malformed),
        };
        if self.0.is_empty() { Ok(handle(input)) } else { Err(RefusedRecord::Malformed) }
    }

    fn endpoint(&mut self) -> Result<Endpoint, RefusedRecord> {
        Ok(Endpoint { addr: Addr::from_octets(self.bytes()?), port: self.u16()? })
    }

    fn clients(&mut self) -> Result<ArrayVec<(u16, Addr), MAX_CHANGES>, RefusedRecord> {
        let mut clients = ArrayVec::new();
        while !self.0.is_empty() {
            let client = (self.u16()?, Addr::from_octets(self.bytes()?));
            clients.try_push(client).map_err(|_| RefusedRecord::TooMany)?;
        }
        Ok(clients)
    }

    fn open_clients(
        &mut self,
    ) -> Result<ArrayVec<OpenClient, CLIENTS_PER_DISCONNECT>, RefusedRecord> {
        let mut clients = ArrayVec::new();
        while !self.0.is_empty() {
            let flow = Flow { local: self.endpoint()?, remote: self.endpoint()? };
            let client = OpenClient { flow, opened_at: self.time()? };
            clients.try_push(client).map_err(|_| RefusedRecord::TooMany)?;
        }
        Ok(clients)
    }

    fn error(&mut self) -> Result<IcmpError, RefusedRecord> {
        let flow = Flow { local: self.endpoint()?, remote: self.endpoint()? };
        let seq = SeqNumber(self.u32()?);
        let kind = match (self.bytes()?, self.u16()?) {
            ([0], mtu) => IcmpErrorKind::TooBig { mtu },
            ([1], _) => IcmpErrorKind::Hard,
            ([2], _) => IcmpErrorKind::Soft,
            _ => return Err(RefusedRecord::Malformed),
        };
        Ok(IcmpError { flow, seq, kind })
    }

    fn command(&mut self) -> Result<BackendUpdate, RefusedRecord> {
        let (pool, backend) = (self.u16()?, self.u16()?);
        let change = match (self.bytes()?, self.u16()?, self.bytes()?) {
            ([0], weight, _) => BackendChange::Weight(weight),
            ([1], ..) => BackendChange::Up,
            ([2], ..) => BackendChange::Down,
            ([3], port, addr) => {
                BackendChange::Address(Endpoint::new(Addr::from_octets(addr), port))
            }
            ([4], ..) => BackendChange::Disabled,
            ([5], ..) => BackendChange::Failing,
            _ => return Err(RefusedRecord::Malformed),
        };
        let [terminate @ (0 | 1)] = self.bytes()? else { return Err(RefusedRecord::Malformed) };
        Ok(BackendUpdate { pool, backend, change, ends: terminate == 1 })
    }

    fn change(&mut self) -> Result<ForwardChange, RefusedRecord> {
        ForwardChange::from_number(self.bytes::<1>()?[0]).ok_or(RefusedRecord::Malformed)
    }

    fn report(&mut self) -> Result<ForwardReport, RefusedRecord> {
        Ok(ForwardReport {
            bytes_in: self.u64()?,
            bytes_out: self.u64()?,
            acked: [SeqNumber(self.u32()?), SeqNumber(self.u32()?)],
            reason: EndReason::from_number(self.bytes::<1>()?[0])
                .ok_or(RefusedRecord::Malformed)?,
        })
    }

    /// Reads a list of `len`-byte entries, each consisting of a connection ID and a value that `read` decodes.
    fn list<T>(
        &mut self,
        len: usize,
        read: impl Fn(&mut Self) -> Result<T, RefusedRecord>,
    ) -> Result<ArrayVec<(u32, T), MAX_CHANGES>, RefusedRecord> {
        let count = self.0.len() / len;
        if count > MAX_CHANGES {
            return Err(RefusedRecord::TooMany);
        }
        (0..count).map(|_| Ok((self.u32()?, read(self)?))).collect()
    }

    #[inline]
    fn bytes<const N: usize>(&mut self) -> Result<[u8; N], RefusedRecord> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(RefusedRecord::Malformed)?;
        self.0 = rest;
        Ok(*bytes)
    }

    #[inline]
    fn u16(&mut self) -> Result<u16, RefusedRecord> {
        self.bytes().map(u16::from_le_bytes)
    }

    #[inline]
    fn u32(&mut self) -> Result<u32, RefusedRecord> {
        self.bytes().map(u32::from_le_bytes)
    }

    #[inline]
    fn u64(&mut self) -> Result<u64, RefusedRecord> {
        self.bytes().map(u64::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: Instant = Instant::from_micros(42);

    fn read(kind: RecordKind, bytes: &[u8]) -> Result<(Instant, String), RefusedRecord> {
        let (mut body, mut packets) = (Body(bytes), Arrivals::new());
        let now = body.time()?;
        let text = match kind {
            RecordKind::Input => body.packets(&mut packets).map(|()| format!("{packets:?}")),
            _ => body.input(kind, &KnownSettings::default(), |input| format!("{input:?}")),
        };
        Ok((now, text?))
    }

    fn assert_round_trip(input: Input<'_>, len: usize) {
        let (kind, body) = encode(input, NOW, |kind, parts| (kind, parts.concat()));
        assert_eq!((body.len(), body_len(input)), (len, len));
        assert_eq!(read(kind, &body), Ok((NOW, format!("{input:?}"))));
        assert!(read(kind, &body[..len - 1]).is_err());
        assert!(read(kind, &[&body[..], &[0]].concat()).is_err());
    }

    #[test]
    fn truncated_segment_is_rejected() {
        let packets = [&[1; 40][..], &[2; 41]].map(|packet| Arrival { packet, slot: NO_SLOT });
        let input = Input::Segments(&packets);
        let (kind, body) = encode(input, NOW, |kind, parts| (kind, parts.concat()));
        assert_eq!(read(kind, &body), Ok((NOW, format!("{packets:?}"))));
        for len in 0..body.len() {
            assert_eq!(read(kind, &body[..len]).is_ok(), [8, 50].contains(&len), "{len}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            use RecordKind as Kind;
            for kind in [Kind::Input, Kind::Icmp, Kind::Command, Kind::Forwarded, Kind::ForwardReports, Kind::Handshake, Kind::Disconnect] {
                let _ = read(kind, &bytes);
            }
        }

        #[test]
        fn each_input_round_trips(pool: u16, backend: u16, terminate: bool, ids: [u32; 3], bytes: u64) {
            let addr = Addr::from_octets([pool as u8; 16]);
            for change in [BackendChange::Weight(!pool), BackendChange::Disabled, BackendChange::Failing, BackendChange::Up, BackendChange::Down, BackendChange::Address(Endpoint::new(addr, pool))] {
                assert_round_trip(Input::Command(&BackendUpdate { pool, backend, change, ends: terminate }), 32);
            }
            let flow = Flow { local: Endpoint::new(addr, pool), remote: Endpoint::new(addr, backend) };
            for kind in [IcmpErrorKind::TooBig { mtu: !backend }, IcmpErrorKind::Hard, IcmpErrorKind::Soft] {
                assert_round_trip(Input::Icmp(&IcmpError { flow, seq: SeqNumber(ids[0]), kind }), 51);
            }
            let changes = ids.map(|id| (id, ForwardChange::from_number((id % 10) as u8).unwrap()));
            assert_round_trip(Input::ForwardChanges(&changes), 23);
            let reports = ids.map(|id| {
                let reason = EndReason::from_number((id % 15) as u8).unwrap();
                let acked = [SeqNumber(!id), SeqNumber(id)];
                (id, ForwardReport { bytes_in: bytes, bytes_out: !bytes, acked, reason })
            });
            assert_round_trip(Input::ForwardReports(&reports), 95);
            assert_round_trip(Input::Disconnect(&[OpenClient { flow, opened_at: Instant::from_micros(bytes) }; 2]), 96);
            assert_round_trip(Input::EndDownloads(pool), 10);
            assert_round_trip(Input::ExpireClients(&[(pool, addr), (backend, addr)]), 44);
            assert_round_trip(Input::ClearClients(&[(pool, addr)]), 26);
            assert_round_trip(Input::AwaitRecord { pool, keeps_writer: terminate }, 11);
            assert_round_trip(Input::ConfirmRecord(pool), 11);
            assert_round_trip(Input::Kick, 8);
            assert_round_trip(Input::FrameLoss, 8);
            assert_round_trip(Input::PoolUpdate(PoolUpdate::new(pool, None)), 10);
            assert_round_trip(Input::PoolUpdate(PoolUpdate::new(pool, Some(flow.remote))), 28);
            assert_round_trip(Input::PoolUpdate(PoolUpdate::overtaking(pool, ids[0])), 14);
            assert_round_trip(Input::TicketKey(&Secret::new([pool as u8; 32])), 40);
            let outcome = engine::tls::Outcome::Continue(Secret::new(vec![1; 3]));
            let result = engine::tls::HandshakeRequest::detached("web").result(9, vec![2; 5], outcome);
            assert_round_trip(Input::Handshake(&result), 50);
        }
    }
}
