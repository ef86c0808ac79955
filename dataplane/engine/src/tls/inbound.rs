//! Decrypts the records that a client sends after the handshake.
//!
//! A record is decrypted as soon as it is complete, if the work budget allows it. An incomplete record does not count
//! against the receive window, so a connection makes progress with a receive buffer of any size.

use arrayvec::ArrayVec;

use super::keys::RecordKeys;
use super::record::{self, HEADER_LEN, Input, MAX_RECORD_LEN};
use super::{TlsFailure, TrafficKeys, Version};
use crate::buffer::{Chain, Pool};
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::time::Instant;
use crate::work::{self, Work};

/// A KeyUpdate message without its last byte, `request_update` (RFC 8446 4.6.3).
pub(super) const KEY_UPDATE: [u8; 4] = [24, 0, 0, 1];
pub(super) const WARNING: u8 = 1;
pub(super) const CLOSE_NOTIFY: u8 = 0;
const USER_CANCELED: u8 = 90;
/// The maximum number of consecutive records without data. The count restarts after a pause.
const MAX_EMPTY_RECORDS: u8 = 32;
const EMPTY_RECORDS_PAUSE_US: u64 = 1_000_000;

#[derive(Debug)]
pub(crate) struct Inbound {
    keys: RecordKeys,
    /// The bytes that have not been decrypted: any deferred records, and the received part of an incomplete one.
    pub partial: Chain,
    /// The time when the first byte of the latest record arrived.
    pub record_at: Instant,
    /// The received part of a KeyUpdate that spans several records.
    message: ArrayVec<u8, { KEY_UPDATE.len() + 1 }>,
    empty_records: u8,
}

/// The control messages that a call to [`Inbound::receive`] found.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Received {
    pub close_notify: bool,
    pub key_updates: u64,
    /// Whether the client requested an update of our keys.
    pub update_requested: bool,
    /// Whether a complete record remains for a later call.
    pub is_deferred: bool,
}

impl Inbound {
    pub fn new(keys: TrafficKeys, now: Instant) -> Inbound {
        let (keys, partial, message) = (RecordKeys::new(keys), Chain::new(), ArrayVec::new());
        Inbound { keys, partial, record_at: now, message, empty_records: 0 }
    }

    pub fn version(&self) -> Version {
        self.keys.version
    }

    /// Stores the next bytes from the client for a later call to [`receive`](Self::receive).
    pub fn defer(&mut self, bytes: &[u8], pool: &mut Pool) -> Result<Received, TlsFailure> {
        store(&mut self.partial, bytes, pool)?;
        Ok(Received { is_deferred: true, ..Received::default() })
    }

    /// Processes the stored bytes and then `bytes`, and appends their data to `plaintext`. This needs no more free
    /// blocks than storing `bytes` would. Bytes after a `close_notify` are ignored (RFC 8446 6.1).
    pub fn receive(
        &mut self,
        now: Instant,
        mut bytes: &[u8],
        plaintext: &mut Chain,
        (pool, scratch, work): (&mut Pool, &mut [u8], &mut Work),
    ) -> Result<Received, TlsFailure> {
        let mut received = Received::default();
        while !bytes.is_empty() || !self.partial.is_empty() {
            let held = self.partial.len();
            if held == 0 {
                self.start_record(now);
            }

            let Some(len) = self.complete_len(bytes, pool)? else {
                store(&mut self.partial, bytes, pool)?;
                return Ok(received);
            };
            // No memory has been reserved for a deferred record, whose data can need one more block
            // than it frees.
            let was_deferred = held >= len;
            if work.is_spent() || (was_deferred && pool.free() == 0) {
                received.is_deferred = true;
                store(&mut self.partial, bytes, pool)?;
                return Ok(received);
            }
            work.charge(work::MESSAGE + work::bytes(len));
            if held > len {
                self.record_at = now;
            }

            // A contiguous record is read where it is. Any other is assembled in `scratch` first.
            let held = held.min(len);
            let out = &mut scratch[..len];
            let (last_part, rest) = bytes.split_at(len - held);
            let front = if held == 0 { last_part } else { self.partial.front(pool) };
            let input = if let Some(record) = front.get(..len) {
                Input::Slice(record)
            } else {
                self.partial.peek(pool, 0, &mut out[..held]);
                out[held..].copy_from_slice(last_part);
                Input::InPlace
            };
            let opened = record::open(&mut self.keys, input, out);
            self.partial.consume(pool, held);
            bytes = rest;

            let (content_type, content) = opened?;
            let has_data = content_type == record::APPLICATION_DATA && !content.is_empty();
            // Data must not interrupt a KeyUpdate that spans several records (RFC 8446 5.1).
            if has_data && self.message.is_empty() {
                self.empty_records = 0;
                store(plaintext, content, pool)?;
            } else {
                self.handle_control(content_type, content, &mut received)?;
                if content_type == record::HANDSHAKE {
                    work.charge(work::KEY_UPDATE);
                }
            }
            // Padding is searched byte by byte.
            work.charge(work::bytes(len - content.len()));
            if received.close_notify {
                self.partial.clear(pool);
                break;
            }
        }
        Ok(received)
    }

    /// Notes the arrival of a record's first byte.
    #[inline(always)]
    fn start_record(&mut self, now: Instant) {
        if now.since_us(self.record_at) >= EMPTY_RECORDS_PAUSE_US {
            self.empty_records = 0;
        }
        self.record_at = now;
    }

    /// Returns the length of the next record if it is complete once `bytes` is added.
    fn complete_len(&self, bytes: &[u8], pool: &Pool) -> Result<Option<usize>, TlsFailure> {
        let mut header = [0; HEADER_LEN];
        let held = self.partial.peek(pool, 0, &mut header);
        let Some(rest) = bytes.get(..HEADER_LEN - held) else { return Ok(None) };
        header[held..].copy_from_slice(rest);
        let len = record::record_len(&header);
        if len > MAX_RECORD_LEN {
            return Err(TlsFailure::Protocol);
        }
        Ok((len <= self.partial.len() + bytes.len()).then_some(len))
    }

    /// Handles a record that carries no application data.
    fn handle_control(
        &mut self,
        content_type: u8,
        content: &[u8],
        received: &mut Received,
    ) -> Result<(), TlsFailure> {
        self.empty_records = self.empty_records.saturating_add(1);
        match (content_type, self.keys.version, content) {
            _ if self.empty_records > MAX_EMPTY_RECORDS => return Err(TlsFailure::EmptyRecords),
            (record::HANDSHAKE, Version::Tls12, _) => return Err(TlsFailure::Renegotiation),
            (record::HANDSHAKE, _, [_, ..]) => return self.handle_key_update(content, received),
            // RFC 8446 5.1: other records must not interrupt a handshake message.
            _ if !self.message.is_empty() => return Err(TlsFailure::Protocol),
            (record::ALERT, _, [_, CLOSE_NOTIFY]) => received.close_notify = true,
            (record::ALERT, Version::Tls13, [_, USER_CANCELED])
            | (record::ALERT, Version::Tls12, [WARNING, _])
            | (record::APPLICATION_DATA, ..) => {}
            (record::ALERT, _, [_, _]) => return Err(TlsFailure::Alert),
            _ => return Err(TlsFailure::Protocol),
        }
        Ok(())
    }

    /// Handles part of a handshake message. Only a KeyUpdate is valid, and it must end its record (RFC 8446 5.1).
    fn handle_key_update(
        &mut self,
        part: &[u8],
        received: &mut Received,
    ) -> Result<(), TlsFailure> {
        self.message.try_extend_from_slice(part).map_err(|_| TlsFailure::Protocol)?;
        match self.message.strip_prefix(&KEY_UPDATE) {
            Some(&[requested @ (0 | 1)]) => {
                received.update_requested |= requested == 1;
                received.key_updates += 1;
                self.message.clear();
                self.keys.update();
                Ok(())
            }
            _ if KEY_UPDATE.starts_with(&self.message) => Ok(()),
            _ => Err(TlsFailure::Protocol),
        }
    }

    pub fn save(&self, pool: &Pool, out: &mut Writer<'_>) {
        self.keys.save(out);
        self.partial.save(pool, out);
        out.u64(self.record_at.as_micros());
        out.bytes(&self.message);
        out.u8(self.empty_records);
    }

    pub fn restore(pool: &mut Pool, input: &mut Reader<'_>) -> Result<Inbound, SnapshotError> {
        Ok(Inbound {
            keys: RecordKeys::new(TrafficKeys::restore(input)?),
            partial: Chain::restore(pool, input)?,
            record_at: Instant::from_micros(input.u64("TLS record time")?),
            message: input
                .bytes("KeyUpdate")?
                .try_into()
                .map_err(|_| input.invalid("KeyUpdate", 0))?,
            empty_records: input.u8("empty TLS record count")?,
        })
    }
}

fn store(chain: &mut Chain, bytes: &[u8], pool: &mut Pool) -> Result<(), TlsFailure> {
    if chain.push(pool, bytes) == bytes.len() { Ok(()) } else { Err(TlsFailure::Memory) }
}
