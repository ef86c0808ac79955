//! The standby state of a shard's connections, by slot.

use super::comparison::{Comparison, SCRATCH_BYTES};
use super::missed::Twin;
use super::{Protection, Role};
use crate::buffer::{BufferUsage, Pool};
use crate::connections::Slots;
use crate::digest::Digest;
use crate::relay::replay::ReplayCause;
use crate::service::relay::{EndReason, Side};
use crate::snapshot::{Reader, SnapshotError, Writer, ensure};
use crate::tcp::tcb::TcbFlags;
use crate::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct Standbys {
    entries: Vec<Entry>,
    pub(super) scratch: Vec<u8>,
}

/// The state of a client. If a client has ended while its standby was behind, the standby's leg holds the mirror.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub protection: Option<Protection>,
    /// `None` once the relay has become an ordinary relay.
    pub mirror: Option<Mirror>,
    pub twin: Option<Twin>,
}

/// The two backend connections of a client.
#[derive(Debug)]
pub(in crate::relay) struct Mirror {
    pub(super) legs: [Leg; 2],
    pub(super) comparison: Comparison,
    /// Whether both backends have accepted the connection. No data is forwarded before then.
    pub(super) started: bool,
    /// Whether any client data has been forwarded.
    pub(super) has_input: bool,
    /// Whether the active backend has been dropped, and the standby is catching up with the client.
    pub(super) promoted: bool,
    /// Whether the client is paused because the standby has exceeded its maximum lag.
    pub(super) throttled: bool,
    /// The backend that is delaying the client, and since when.
    pub(super) awaited: Option<(Role, Instant)>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Leg {
    /// The slot of the backend connection, or `None` once it has closed.
    pub id: Option<u32>,
    /// The index of the backend in its pool. It is out of range if the backend was removed.
    pub backend: u16,
    /// Whether all output up to a FIN has been moved to the comparison.
    pub fin: bool,
    /// Why the connection closed, unless it closed normally.
    pub failure: Option<EndReason>,
    /// Whether the connection has closed, and the backend has not acknowledged all data that was forwarded.
    pub lacks_input: bool,
}

impl Leg {
    pub fn has_ended(&self) -> bool {
        self.fin || self.id.is_none()
    }
}

impl Standbys {
    pub fn reserve(&mut self, connections: usize) {
        self.entries.reserve_exact(connections - self.entries.len());
        self.scratch.resize(SCRATCH_BYTES, 0);
    }

    pub fn memory_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<Entry>() + self.scratch.len()
    }

    pub fn is_empty(&self) -> bool {
        self.live().next().is_none() && self.twins().next().is_none()
    }

    pub fn protection(&self, client: u32) -> Option<Protection> {
        self.entries.get(client as usize)?.protection
    }

    /// Returns the index of a protected client's standby in its pool.
    pub fn backend_of(&self, client: u32) -> Option<u16> {
        Some(self.mirror(client).filter(|mirror| !mirror.promoted)?.leg(Role::Standby).backend)
    }

    /// Returns the slot of a protected client's connection to its standby.
    pub fn leg_of(&self, client: u32) -> Option<u32> {
        self.mirror(client).filter(|mirror| !mirror.promoted)?.leg(Role::Standby).id
    }

    pub fn has_mirror(&self, id: u32) -> bool {
        self.mirror(id).is_some()
    }

    /// Returns whether both backends have accepted a client, or `None` if it has no mirror.
    pub fn has_started(&self, client: u32) -> Option<bool> {
        self.mirror(client).map(|mirror| mirror.started)
    }

    pub(super) fn mirror(&self, id: u32) -> Option<&Mirror> {
        self.entries.get(id as usize)?.mirror.as_ref()
    }

    /// Stores a new mirror, or one that was taken for processing.
    pub(in crate::relay) fn put_mirror(&mut self, id: u32, mirror: Mirror) {
        self.entry(id).mirror = Some(mirror);
    }

    pub(super) fn take_mirror(&mut self, id: u32) -> Option<Mirror> {
        self.entries.get_mut(id as usize)?.mirror.take()
    }

    pub(super) fn take_twin(&mut self, id: u32) -> Option<Twin> {
        self.entries.get_mut(id as usize)?.twin.take()
    }

    fn twins(&self) -> impl Iterator<Item = (u32, Twin)> {
        (0..).zip(&self.entries).filter_map(|(id, entry)| Some((id, entry.twin?)))
    }

    pub(super) fn entry(&mut self, id: u32) -> &mut Entry {
        self.entries.resize_with(self.entries.len().max(id as usize + 1), Entry::default);
        &mut self.entries[id as usize]
    }

    fn live(&self) -> impl Iterator<Item = (u32, &Entry)> {
        let is_live =
            |(_, entry): &(u32, &Entry)| entry.protection.is_some() || entry.mirror.is_some();
        (0..).zip(&self.entries).filter(is_live)
    }

    /// Adds the blocks of a connection's mirror to `held`.
    pub fn count(&self, id: u32, pool: &Pool, held: &mut BufferUsage) {
        let chains = self.mirror(id).into_iter().flat_map(|mirror| mirror.comparison.chains());
        chains.for_each(|chain| chain.count(pool, held));
    }

    /// Checks that each mirror and its legs refer to each other.
    pub fn check(&self, slots: &Slots) -> Result<(), &'static str> {
        let what = "standby connection";
        for (id, twin) in self.twins() {
            let is_leg = slots.relay(id).is_some() && slots.has(id, TcbFlags::ACTIVE);
            let is_valid = match twin {
                Twin::Idle => self.protection(id).is_some(),
                Twin::Failed => is_leg,
                Twin::Draining(other) => {
                    let back = self.entries.get(other as usize).and_then(|entry| entry.twin);
                    is_leg && other != id && back == Some(Twin::Draining(id))
                }
            };
            ensure(is_valid, what)?;
        }
        for (id, Entry { protection, mirror, .. }) in self.live() {
            let (owner, tcb) = slots.relay(id).zip(slots.tcb(id)).ok_or(what)?;
            let is_client = !tcb.has(TcbFlags::ACTIVE);
            ensure(protection.is_some() == is_client, what)?;
            let Some(mirror) = mirror else { continue };
            let [active, standby] = mirror.legs.map(|leg| leg.id);
            let is_linked = match is_client {
                true => owner.is_attached(Side::Client) && owner.other() == active.or(standby),
                false => (active, standby) == (None, Some(id)),
            };
            ensure(is_linked && (active.is_none() || active != standby && !mirror.promoted), what)?;
            for leg in [active, standby].into_iter().flatten() {
                let (relay, own) = slots.relay(leg).zip(slots.tcb(leg)).ok_or(what)?;
                let is_owned =
                    relay.other() == is_client.then_some(id) && own.service == tcb.service;
                ensure(relay.is_attached(Side::Backend) && is_owned, what)?;
            }
        }
        Ok(())
    }

    /// Returns whether connection `id` is `owner` or one of the legs of its mirror.
    pub fn mirrors(&self, owner: u32, id: u32) -> bool {
        let has_leg = |mirror: &Mirror| mirror.legs.iter().any(|leg| leg.id == Some(id));
        self.mirror(owner).is_some_and(|mirror| owner == id || has_leg(mirror))
    }

    pub fn save_ids(&self, out: &mut Writer<'_>) {
        out.u32(self.live().count() as u32);
        self.live().for_each(|(id, _)| out.u32(id));
    }

    pub fn save_entry(&self, id: u32, pool: &Pool, out: &mut Writer<'_>) {
        let Some(Entry { protection, mirror, .. }) = self.entries.get(id as usize) else { return };
        if protection.is_none() && mirror.is_none() {
            return;
        }

        out.bool(protection.is_some());
        out.bool(protection.is_some_and(Protection::is_protected));
        protection.and_then(Protection::cause).into_iter().for_each(|cause| out.u8(cause as u8));
        out.bool(mirror.is_some());
        mirror.iter().for_each(|mirror| mirror.save(pool, out));
    }

    /// Writes the state of the staleness rule, for the connections in which it differs from the default.
    pub fn save_section(&self, out: &mut Writer<'_>) {
        for (id, Entry { mirror, twin, .. }) in (0..).zip(&self.entries) {
            let flags = mirror.as_ref().map_or([false; 3], |mirror| {
                [
                    mirror.started && !mirror.has_input,
                    mirror.legs[0].lacks_input,
                    mirror.legs[1].lacks_input,
                ]
            });
            if flags == [false; 3] && twin.is_none() {
                continue;
            }
            out.u32(id);
            flags.into_iter().for_each(|flag| out.bool(flag));
            match *twin {
                None => out.u8(0),
                Some(Twin::Idle) => out.u8(1),
                Some(Twin::Failed) => out.u8(2),
                Some(Twin::Draining(other)) => {
                    out.u8(3);
                    out.u32(other);
                }
            }
        }
    }

    pub fn restore_section(&mut self, slots: &Slots, body: &[u8]) -> Result<(), SnapshotError> {
        let (input, what) = (&mut Reader::new(body), "standby input state");
        while input.remaining() > 0 {
            let id = input.u32(what)?;
            slots.relay(id).ok_or_else(|| input.invalid(what, id.into()))?;
            let flags = [!input.bool(what)?, input.bool(what)?, input.bool(what)?];
            let Entry { mirror, twin, .. } = self.entry(id);
            if let Some(mirror) = mirror {
                [mirror.has_input, mirror.legs[0].lacks_input, mirror.legs[1].lacks_input] = flags;
                mirror.has_input &= mirror.started;
            }
            *twin = match input.u8(what)? {
                0 => None,
                1 => Some(Twin::Idle),
                2 => Some(Twin::Failed),
                3 => Some(Twin::Draining(input.u32(what)?)),
                other => return Err(input.invalid(what, other.into())),
            };
        }
        Ok(())
    }

    /// Restores an entry, after the connections.
    pub fn restore_entry(
        &mut self,
        id: u32,
        slots: &Slots,
        pool: &mut Pool,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        let what = "standby state";
        pool.charge_to(slots.tcb(id).ok_or_else(|| input.invalid(what, id.into()))?.service);
        let protection = match (input.bool(what)?, input.bool(what)?) {
            (false, _) => None,
            (true, true) => Some(Protection::Protected),
            (true, false) => Some(Protection::Unprotected(input.one_of(ReplayCause::ALL, what)?)),
        };
        let mirror = input.bool(what)?.then(|| Mirror::restore(pool, input)).transpose()?;
        *self.entry(id) = Entry { protection, mirror, twin: None };
        Ok(())
    }
}

impl Mirror {
    /// Creates a mirror from the slot and backend index of the active leg and of the standby.
    pub fn new(legs: [(Option<u32>, u16); 2], is_http: bool) -> Mirror {
        Mirror {
            legs: legs.map(|(id, backend)| Leg { id, backend, ..Leg::default() }),
            comparison: Comparison::new(is_http),
            started: false,
            has_input: false,
            promoted: false,
            throttled: false,
            awaited: None,
        }
    }

    pub fn release(self, pool: &mut Pool) {
        self.comparison.release(pool);
    }

    pub(super) fn leg(&self, role: Role) -> &Leg {
        &self.legs[role as usize]
    }

    pub fn fold_into(&self, digest: &mut Digest) {
        self.comparison.chains().for_each(|chain| digest.fold(chain.len() as u64));
        digest.fold(self.awaited.map_or(0, |(role, since)| since.as_micros() ^ role as u64));
    }

    fn save(&self, pool: &Pool, out: &mut Writer<'_>) {
        for Leg { id, backend, fin, failure, .. } in self.legs {
            out.u32(id.unwrap_or(u32::MAX));
            out.u16(backend);
            out.bool(fin);
            out.u8(failure.unwrap_or(EndReason::Unknown) as u8);
        }
        self.comparison.save(pool, out);
        [self.started, self.promoted, self.throttled].iter().for_each(|flag| out.bool(*flag));
        out.option_u64(self.awaited.map(|(_, since)| since.as_micros()));
        self.awaited.iter().for_each(|(role, _)| out.u8(*role as u8));
    }

    fn restore(pool: &mut Pool, input: &mut Reader<'_>) -> Result<Mirror, SnapshotError> {
        let what = "standby connection";
        let mut leg = || -> Result<Leg, SnapshotError> {
            Ok(Leg {
                id: Some(input.u32(what)?).filter(|id| *id != u32::MAX),
                backend: input.u16(what)?,
                fin: input.bool(what)?,
                failure: EndReason::from_number(input.u8(what)?)
                    .filter(|reason| *reason != EndReason::Unknown),
                lacks_input: false,
            })
        };
        let legs = [leg()?, leg()?];
        let (comparison, started) = (Comparison::restore(pool, input)?, input.bool(what)?);
        Ok(Mirror {
            legs,
            comparison,
            started,
            // A section corrects this.
            has_input: started,
            promoted: input.bool(what)?,
            throttled: input.bool(what)?,
            awaited: match input.option_u64(what)? {
                Some(since) => {
                    Some((input.one_of(&Role::BOTH, what)?, Instant::from_micros(since)))
                }
                None => None,
            },
        })
    }
}
