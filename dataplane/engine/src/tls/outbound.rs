//! Frames and encrypts the records that are sent to a client.
//!
//! TCP sends the *wire stream*, which consists of three parts:
//!
//! 1. The unacknowledged end of the handshake, which the send queue holds in wire format.
//! 2. The framed records. Their plaintext stays in the send queue until the whole record is acknowledged.
//! 3. The unframed tail: a KeyUpdate if one is due, the rest of the send queue, and a `close_notify` after a close.
//!
//! A record is framed when TCP first sends one of its bytes, and it normally ends with that segment. Each byte is then
//! encrypted only once, and the client can decrypt it without waiting for further round trips.

use arrayvec::ArrayVec;

use super::inbound::{CLOSE_NOTIFY, KEY_UPDATE, WARNING};
use super::keys::RecordKeys;
use super::record::{self, Input, MAX_PLAINTEXT_LEN, MAX_RECORD_LEN};
use super::{Cipher, TrafficKeys, Version};
use crate::buffer::{Buffers, MAX_PARTS, NONE, Part, SendQueue, Slab, pattern};
use crate::digest::Digest;
use crate::egress::MAX_GSO_BYTES;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::work;

/// The size of the buffer for the records that one GSO segment overlaps.
pub(super) const SCRATCH_BYTES: usize = MAX_GSO_BYTES as usize + 2 * MAX_RECORD_LEN;
/// The minimum length of a record's plaintext if more is queued. It limits the overhead with a tiny window.
const MIN_PLAINTEXT_LEN: u64 = 256;
/// The number of bytes to send with one key. It is below the limit of 2^24.5 full records for AES-GCM (RFC 8446 5.5),
/// and it includes the record overhead, which accounts for the extra cipher blocks of each record.
const KEY_LIMIT_BYTES: u64 = 256 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Data,
    KeyUpdate,
    CloseNotify,
}

impl Kind {
    const ALL: [Kind; 3] = [Kind::Data, Kind::KeyUpdate, Kind::CloseNotify];

    /// Returns the content type and, for a control message, its plaintext.
    fn message(self) -> (u8, &'static [u8]) {
        const UPDATE: [u8; 5] = [KEY_UPDATE[0], KEY_UPDATE[1], KEY_UPDATE[2], KEY_UPDATE[3], 0];
        match self {
            Kind::Data => (record::APPLICATION_DATA, &[]),
            Kind::KeyUpdate => (record::HANDSHAKE, &UPDATE),
            Kind::CloseNotify => (record::ALERT, &[WARNING, CLOSE_NOTIFY]),
        }
    }
}

/// A framed record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record {
    seq: u64,
    /// The number of bytes that the record takes from the send queue.
    data_len: u16,
    kind: Kind,
    /// The lowest bit of the number of KeyUpdates before this record.
    key_phase: bool,
}

/// The start of a record, relative to the first framed record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Offset {
    wire: u64,
    data: u64,
}

#[derive(Debug)]
pub(crate) struct Outbound {
    /// The keys for new records.
    keys: RecordKeys,
    key_phase: bool,
    /// The keys before the last KeyUpdate, until it is acknowledged. A further update has to wait for that.
    previous: Option<RecordKeys>,
    /// The number of bytes framed with the current keys.
    key_bytes: u64,
    /// Whether the next record should be a KeyUpdate.
    pub is_update_due: bool,
    is_closed: bool,
    /// The number of handshake bytes at the front of the send queue.
    handshake_len: u32,
    /// The first and last framed record.
    head: u32,
    tail: u32,
    /// The number of acknowledged bytes in the first record.
    acked: u16,
    /// The end of the last record.
    end: Offset,
    /// The record that was encrypted last, so that a series of retransmissions searches the records only once. It is
    /// not replicated.
    sealed: Bookmark,
}

/// The plaintext of a connection.
pub(crate) struct Plaintext<'a, F> {
    pub queue: &'a mut SendQueue,
    pub buffers: &'a Buffers,
    /// Returns a range of a file, or `None` if this node lacks the file.
    pub file: F,
}

impl Outbound {
    pub fn new(keys: TrafficKeys, handshake_len: u32) -> Outbound {
        Outbound {
            keys: RecordKeys::new(keys),
            key_phase: false,
            previous: None,
            key_bytes: 0,
            is_update_due: false,
            is_closed: false,
            handshake_len,
            head: NONE,
            tail: NONE,
            acked: 0,
            end: Offset::default(),
            sealed: Bookmark(None),
        }
    }

    /// Returns whether the keys have reached their usage limit and cannot be updated.
    pub fn is_exhausted(&self) -> bool {
        self.key_bytes >= KEY_LIMIT_BYTES
            && self.keys.version == Version::Tls12
            && self.keys.cipher != Cipher::ChaCha20Poly1305
    }

    fn size(&self, kind: Kind, data_len: u64) -> u64 {
        (self.keys.overhead() + kind.message().1.len()) as u64 + data_len
    }

    fn size_of(&self, record: &Record) -> u64 {
        self.size(record.kind, record.data_len.into())
    }

    fn starts_with_update(&self) -> bool {
        self.is_update_due && self.previous.is_none() && !self.is_closed
    }

    /// Returns the number of bytes in a send queue of length `queued` that have not been framed.
    fn unframed(&self, queued: u64) -> u64 {
        queued - u64::from(self.handshake_len) - self.end.data
    }

    /// Returns the length of the wire stream up to the end of the framed records.
    pub fn framed_len(&self) -> u64 {
        u64::from(self.handshake_len) + self.end.wire - u64::from(self.acked)
    }

    /// Returns the length of the wire stream if the tail is sent in records of the maximum size.
    pub fn wire_len(&self, queued: u64, is_closing: bool) -> u64 {
        let unframed = self.unframed(queued);
        let overhead = unframed.div_ceil(MAX_PLAINTEXT_LEN as u64) * self.size(Kind::Data, 0);
        let control = [
            (Kind::KeyUpdate, self.starts_with_update()),
            (Kind::CloseNotify, is_closing && !self.is_closed),
        ];
        let control =
            control.iter().filter(|(_, is_due)| *is_due).map(|(kind, _)| self.size(*kind, 0));
        (self.framed_len() + overhead + control.sum::<u64>()).saturating_add(unframed)
    }

    /// Requests a KeyUpdate if the keys have reached their usage limit. This lengthens the wire stream.
    pub fn schedule_update(&mut self) {
        self.is_update_due |=
            self.key_bytes >= KEY_LIMIT_BYTES && self.keys.version == Version::Tls13;
    }

    /// Frames records until they cover the first `len` bytes of the wire stream, which must be at least `len` bytes
    /// long.
    pub fn frame(&mut self, len: u64, queued: u64, slab: &mut Slab<Record>, digest: &mut Digest) {
        while let Some(missing) = len.checked_sub(self.framed_len()).filter(|&it| it > 0) {
            let fitting = missing.saturating_sub(self.size(Kind::Data, 0));
            let fitting = fitting.clamp(MIN_PLAINTEXT_LEN, MAX_PLAINTEXT_LEN as u64);
            let (kind, data_len) = match self.unframed(queued) {
                _ if self.starts_with_update() => (Kind::KeyUpdate, 0),
                0 => (Kind::CloseNotify, 0),
                unframed => (Kind::Data, unframed.min(fitting) as u16),
            };
            let record = Record { seq: self.keys.seq, data_len, kind, key_phase: self.key_phase };
            digest.fold_all(&[record.seq, u64::from_le_bytes(record.fields())]);
            self.link(record, slab).expect("the caller has checked for free records");
            self.keys.advance();
            self.key_bytes += self.size_of(&record);
            self.is_closed |= kind == Kind::CloseNotify;
            if kind == Kind::KeyUpdate {
                self.previous = Some(RecordKeys::new(self.keys.clone()));
                self.keys.update();
                (self.key_phase, self.key_bytes, self.is_update_due) = (!self.key_phase, 0, false);
            }
        }
    }

    fn link(&mut self, record: Record, slab: &mut Slab<Record>) -> Option<()> {
        let id = slab.insert(record)?;
        if self.tail == NONE {
            self.head = id
        } else {
            slab.link(self.tail, id)
        }
        self.tail = id;
        self.end.wire += self.size_of(&record);
        self.end.data += u64::from(record.data_len);
        Some(())
    }

    /// Frees the records within the next `len` bytes of the wire stream. Returns how much of the send queue they cover.
    pub fn acknowledge(&mut self, len: u64, slab: &mut Slab<Record>) -> u64 {
        self.sealed = Bookmark(None);
        let mut freed = len.min(self.handshake_len.into());
        self.handshake_len -= freed as u32;
        let mut acked = u64::from(self.acked) + len - freed;
        while self.head != NONE && self.size_of(slab.get(self.head)) <= acked {
            let record = *slab.get(self.head);
            let (size, data_len) = (self.size_of(&record), u64::from(record.data_len));
            self.end = Offset { wire: self.end.wire - size, data: self.end.data - data_len };
            (acked, freed) = (acked - size, freed + data_len);
            if record.kind == Kind::KeyUpdate {
                self.previous = None;
            }
            self.head = slab.remove(self.head);
        }
        if self.head == NONE {
            self.tail = NONE;
        }
        self.acked = acked as u16;
        freed
    }

    /// Returns the last framed record and its start, from which new data can be found without a search.
    pub fn bookmark(&self, slab: &Slab<Record>) -> Bookmark {
        Bookmark((self.tail != NONE).then(|| {
            let record = slab.get(self.tail);
            let data = self.end.data - u64::from(record.data_len);
            (self.tail, Offset { wire: self.end.wire - self.size_of(record), data })
        }))
    }

    /// Returns the work of sending `len` bytes at `offset`, before they are framed. A record that has already been
    /// framed is encrypted in full, however little of it is sent.
    pub fn cost(&self, (offset, len): (u64, usize)) -> u64 {
        let repeated = if offset < self.framed_len() { self.end.wire } else { 0 };
        work::MESSAGE + work::bytes(len + repeated.min(MAX_RECORD_LEN as u64) as usize)
    }

    /// Returns `len` framed bytes of the wire stream, starting at `offset`. This changes no replicated state.
    pub fn seal<'s, 'f>(
        &mut self,
        (offset, len): (u64, usize),
        (slab, Bookmark(bookmark)): (&Slab<Record>, Bookmark),
        mut plaintext: Plaintext<'_, impl Fn(u32, u64, usize) -> Option<&'f [u8]>>,
        scratch: &'s mut [u8],
    ) -> &'s [u8] {
        // The handshake bytes at the front of the send queue are already in their wire format.
        let handshake_len = u64::from(self.handshake_len);
        let mut filled = (handshake_len.saturating_sub(offset) as usize).min(len);
        plaintext.copy(offset, &mut scratch[..filled]);

        // `first` is the first requested byte, relative to the first record. A bookmark at or
        // before it saves searching from the head of the list.
        let first = offset.saturating_sub(handshake_len) + u64::from(self.acked);
        let bookmark =
            [bookmark, self.sealed.0].into_iter().flatten().find(|(_, start)| start.wire <= first);
        let (mut id, mut start) = bookmark.unwrap_or((self.head, Offset::default()));

        // A record can only be encrypted whole, so `scratch` may start with `skipped` bytes that
        // precede the requested range.
        let mut skipped = 0;
        while filled < skipped + len {
            let record = slab.get(id);
            let size = self.size_of(record);
            if start.wire + size > first {
                self.sealed = Bookmark(Some((id, start)));
                skipped += first.saturating_sub(start.wire) as usize;
                let out = &mut scratch[filled..][..size as usize];
                filled += out.len();

                // A record that was framed before the last KeyUpdate still needs the old keys.
                let keys = match &mut self.previous {
                    Some(previous) if record.key_phase != self.key_phase => previous,
                    _ => &mut self.keys,
                };
                let (content_type, message) = record.kind.message();
                let body = &mut out[keys.prefix_len()..][..record.data_len.into()];
                let input = match record.kind {
                    Kind::Data => plaintext.borrow_or_copy(handshake_len + start.data, body),
                    Kind::KeyUpdate | Kind::CloseNotify => Some(Input::Slice(message)),
                };
                match input {
                    Some(input) => record::seal(keys, record.seq, content_type, input, out),
                    // Encrypting anything but the original plaintext would reuse the nonce.
                    None => out.fill(0),
                }
            }

            start =
                Offset { wire: start.wire + size, data: start.data + u64::from(record.data_len) };
            id = slab.next(id);
        }

        &scratch[skipped..skipped + len]
    }

    pub fn records<'a>(
        &self,
        slab: &'a Slab<Record>,
    ) -> impl Iterator<Item = &'a Record> + use<'a> {
        let first = Some(self.head).filter(|&id| id != NONE);
        let ids = std::iter::successors(first, |&id| Some(slab.next(id)).filter(|&id| id != NONE));
        ids.map(|id| slab.get(id))
    }

    /// Frees all records.
    pub fn clear(&mut self, slab: &mut Slab<Record>) {
        self.acknowledge(self.framed_len(), slab);
    }

    /// Returns whether the state is consistent with the length of the send queue and with the bytes sent from it.
    pub fn matches(&self, queued: u64, sent: u64) -> bool {
        u64::from(self.handshake_len) + self.end.data <= queued
            && sent <= self.framed_len()
            && (self.handshake_len == 0 || self.acked == 0)
            && (!self.is_closed || self.unframed(queued) == 0)
    }

    pub fn save(&self, slab: &Slab<Record>, out: &mut Writer<'_>) {
        self.keys.save(out);
        out.bool(self.previous.is_some());
        self.previous.iter().for_each(|keys| keys.save(out));
        [self.key_phase, self.is_update_due, self.is_closed]
            .into_iter()
            .for_each(|it| out.bool(it));
        out.u64(self.key_bytes);
        out.u32(self.handshake_len);
        out.u32(self.records(slab).count() as u32);
        for record in self.records(slab) {
            out.u64(record.seq);
            out.raw(&record.fields()[..4]);
        }
        out.u16(self.acked);
    }

    pub fn restore(
        slab: &mut Slab<Record>,
        input: &mut Reader<'_>,
    ) -> Result<Outbound, SnapshotError> {
        let mut own = Outbound::new(TrafficKeys::restore(input)?, 0);
        if input.bool("TLS key flag")? {
            own.previous = Some(RecordKeys::new(TrafficKeys::restore(input)?));
        }
        own.key_phase = input.bool("TLS key phase")?;
        own.is_update_due = input.bool("KeyUpdate flag")?;
        own.is_closed = input.bool("close_notify flag")?;
        own.key_bytes = input.total("TLS key usage")?;
        own.handshake_len = input.u32("TLS handshake length")?;
        for _ in 0..input.u32("TLS record count")? {
            let record = Record {
                seq: input.total("TLS sequence number")?,
                data_len: input.u16("TLS record length")?,
                kind: input.one_of(&Kind::ALL, "TLS record type")?,
                key_phase: input.bool("TLS key phase")?,
            };
            own.link(record, slab).ok_or(SnapshotError::Capacity { what: "TLS records" })?;
        }
        own.acked = input.u16("TLS record offset")?;
        if own.has_valid_records(slab) {
            Ok(own)
        } else {
            Err(input.invalid("TLS records", own.end.wire))
        }
    }

    /// Returns whether the records have valid lengths, and sequence numbers that lead up to those of the keys.
    fn has_valid_records(&self, slab: &Slab<Record>) -> bool {
        let records: Vec<_> = self.records(slab).collect();
        let old_len =
            records.iter().position(|it| it.kind == Kind::KeyUpdate).map_or(0, |it| it + 1);
        let (old, new) = records.split_at(old_len);
        let lead_up_to = |records: &[&Record], keys: &TrafficKeys, key_phase| {
            let has_valid_len = |record: &Record| match record.kind {
                Kind::Data => (1..=MAX_PLAINTEXT_LEN).contains(&record.data_len.into()),
                _ => record.data_len == 0,
            };
            (keys.version, keys.cipher) == (self.keys.version, self.keys.cipher)
                && records.iter().rev().zip(1..).all(|(record, age)| {
                    record.seq + age == keys.seq
                        && record.key_phase == key_phase
                        && has_valid_len(record)
                })
        };
        let first_size = records.first().map_or(1, |first| self.size_of(first));
        u64::from(self.acked) < first_size
            && lead_up_to(new, &self.keys, self.key_phase)
            && new.iter().all(|record| record.kind != Kind::KeyUpdate)
            && self.previous.as_ref().map_or(old.is_empty(), |keys| {
                !old.is_empty() && lead_up_to(old, keys, !self.key_phase)
            })
    }
}

/// The result of [`Outbound::bookmark`]. It is valid until the next acknowledgment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bookmark(Option<(u32, Offset)>);

impl Record {
    /// Returns all fields except the sequence number, as they are saved.
    fn fields(&self) -> [u8; 8] {
        let [low, high] = self.data_len.to_le_bytes();
        [low, high, self.kind as u8, self.key_phase.into(), 0, 0, 0, 0]
    }
}

impl<'f, F: Fn(u32, u64, usize) -> Option<&'f [u8]>> Plaintext<'_, F> {
    /// Returns `out.len()` bytes of the send queue at `offset`, or `None` if a file is missing. The bytes are copied to
    /// `out` only if they are not contiguous.
    fn borrow_or_copy<'s>(&'s mut self, offset: u64, out: &mut [u8]) -> Option<Input<'s>>
    where
        'f: 's,
    {
        let mut first = ArrayVec::<_, 1>::new();
        let gathered = self.queue.gather_up_to(self.buffers, offset, out.len(), &mut first);
        match first.pop().filter(|_| gathered == out.len()) {
            Some(Part::Bytes(bytes)) => Some(Input::Slice(bytes)),
            Some(Part::Content { file, offset, len }) => {
                (self.file)(file, offset, len).map(Input::Slice)
            }
            Some(Part::Pattern { .. }) | None => self.copy(offset, out).then_some(Input::InPlace),
        }
    }

    /// Fills `out` from the send queue, starting at `offset`. Returns false if a file is missing.
    fn copy(&mut self, mut offset: u64, mut out: &mut [u8]) -> bool {
        while !out.is_empty() {
            let mut parts = ArrayVec::<_, MAX_PARTS>::new();
            let gathered = self.queue.gather(self.buffers, offset, out.len(), &mut parts);
            assert!(gathered > 0, "the plaintext of a framed record stays in the send queue");
            offset += gathered as u64;
            for part in parts {
                let len = match part {
                    Part::Bytes(bytes) => bytes.len(),
                    Part::Content { len, .. } | Part::Pattern { len, .. } => len,
                };
                let target;
                (target, out) = out.split_at_mut(len);
                match part {
                    Part::Bytes(bytes) => target.copy_from_slice(bytes),
                    Part::Pattern { offset, .. } => pattern::fill(offset, target),
                    Part::Content { file, offset, .. } => match (self.file)(file, offset, len) {
                        Some(bytes) => target.copy_from_slice(bytes),
                        None => return false,
                    },
                }
            }
        }
        true
    }
}
