//! Tagged sections at the end of a snapshot, which extend the format without a new version.
//!
//! A section is a 16-bit tag and a length-prefixed body. A reader skips sections with unknown tags, and uses defaults
//! for missing ones. Empty sections are omitted.
//!
//! For a rollback, the last release must accept a snapshot without its sections, and keep its open connections. State
//! for which that is impossible needs a new snapshot version.

use std::sync::Arc;

use super::Shard;
use super::recording::{restore_unrecorded, save_unrecorded};
use crate::connections::{connections, save_deferred};
use crate::group::{restore_writers, save_writers};
use crate::pool::{restore_ports, restore_removed, save_ports, save_removed};
use crate::settings::Settings;
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::sticky::SaveCursor;
use crate::tcp::tcb::TcbFlags;
use crate::time::Instant;

/// The section that holds the nonzero counters that the base format lacks, by name.
const COUNTERS: u16 = 1;
/// The section that holds the work budget and the connections with deferred work.
const DEFERRED: u16 = 6;
/// The section that holds the pool settings of retired services.
const KEPT_POOLS: u16 = 2;
/// The section that records which backends of a standby pool have taken a connection's data.
const STANDBY_INPUT: u16 = 8;
/// The section that holds the single writer of each pool that has one.
const WRITERS: u16 = 3;
/// The section that lists the backend legs that have outlived their clients.
const DRAINING: u16 = 4;
/// The section that lists the SYN cookies that have opened a connection and have not expired.
const SPENT_COOKIES: u16 = 5;
/// The section that holds cached HTTP request lengths.
const CACHES: u16 = 9;
/// The section that holds [`CURRENT_GENERATION`].
const GENERATION: u16 = 10;
/// The section that lists the connections whose idle timeout has expired.
const IDLE: u16 = 11;
/// The section that lists the connections that count toward the client in their PROXY header.
const FROM_PROXY: u16 = 12;
/// The section that lists the forwarded connections that are between two rounds of attempts.
const PAUSED: u16 = 13;
/// The section that holds the forwarded clients whose next SYN will join a queue.
const QUEUED: u16 = 14;
/// The section that holds the removed backends of each pool.
const REMOVED_BACKENDS: u16 = 15;
/// The section that holds the time of the last [frame loss](super::frame_loss).
const FRAME_LOSS: u16 = 16;
/// The section that holds the state of the [automatic windows](crate::tcp::sizing).
const WINDOWS: u16 = 17;
/// The section that lists the services whose buffers are fixed at the default sizes.
const FIXED_BUFFERS: u16 = 18;
/// The section that holds the queue of [slow readers](crate::connections::slow_readers).
const SLOW_READERS: u16 = 19;
/// The sections that hold the [sticky](crate::sticky) clients. They precede all others.
const STICKY: u16 = 20;
/// The section that lists the forwarded connections that are [unproven](super::outdated).
const UNPROVEN: u16 = 21;
/// The section that holds the ports from SRV records.
const PORTS: u16 = 22;
/// The section that lists the pools that [wait for the record](super::recording).
const UNRECORDED: u16 = 23;
/// The section that holds what connecting legs have [offered](crate::tcp::offer) their backends.
const OFFERS: u16 = 24;
/// The sections that hold the attempts and times of relayed and forwarded clients, for the connection log.
const RELAYED_SETUPS: u16 = 25;
const FORWARDED_SETUPS: u16 = 26;
/// The section that holds the time that takeovers have skipped.
const PAUSES: u16 = 27;
/// The sections that list the terminated and the forwarded connections that an operator has ended.
const DISCONNECTED: u16 = 30;
const DISCONNECTED_FORWARDED: u16 = 31;

/// Marks a snapshot of release 0.7.0 or later. Given a lower value, 0.7.0 turns features off.
const CURRENT_GENERATION: u8 = 3;

impl Shard {
    pub(super) fn save_sticky_section(&self, cursor: &mut SaveCursor, out: &mut Writer<'_>) {
        if let Some(table) = &self.group.sticky {
            save_section(STICKY, out, |out| table.save_section(cursor, out));
        }
    }

    /// Reads the next section if it holds sticky clients, and returns whether it did.
    pub(super) fn restore_sticky_section(
        &mut self,
        input: &mut Reader<'_>,
    ) -> Result<bool, SnapshotError> {
        let is_next = input.clone().u16("section tag") == Ok(STICKY);
        let Some(table) = self.group.sticky.as_mut().filter(|_| is_next) else { return Ok(false) };

        input.u16("section tag")?;
        table.restore_section(&mut Reader::new(input.bytes("section")?))?;
        Ok(true)
    }

    pub(super) fn save_sections(&self, out: &mut Writer<'_>) {
        save_counters(self.shared.counters.named(), out);
        save_section(DEFERRED, out, |out| save_deferred(&self.slots, &self.shared.work, out));
        save_section(KEPT_POOLS, out, |out| self.files.save_kept(&self.config, out));
        save_section(STANDBY_INPUT, out, |out| self.relays.tables().standbys.save_section(out));
        save_section(WRITERS, out, |out| save_writers(&self.pools, out));
        save_section(DRAINING, out, |out| self.slots.draining().for_each(|(id, _)| out.u32(id)));
        save_section(SPENT_COOKIES, out, |out| self.spent_cookies.save(self.now, out));
        save_section(CACHES, out, |out| self.slots.save_caches(out));
        save_section(PAUSED, out, |out| self.forwarding.save_flagged(|entry| entry.is_paused, out));
        save_section(UNPROVEN, out, |out| {
            self.forwarding.save_flagged(|entry| entry.is_unproven, out)
        });
        save_section(QUEUED, out, |out| self.forwarding.queued.save(out));
        save_section(REMOVED_BACKENDS, out, |out| save_removed(&self.pools, out));
        save_section(PORTS, out, |out| save_ports(&self.pools, out));
        save_section(UNRECORDED, out, |out| save_unrecorded(&self.pools, out));
        save_section(WINDOWS, out, |out| self.slots.save_windows(out));
        save_section(OFFERS, out, |out| self.slots.save_offers(out));
        save_section(RELAYED_SETUPS, out, |out| self.relays.save_setups(out));
        save_section(FORWARDED_SETUPS, out, |out| self.forwarding.save_setups(out));
        save_section(PAUSES, out, |out| self.log.pauses.save(out));
        save_section(SLOW_READERS, out, |out| self.scheduler.save_slow_readers(out));
        save_section(FIXED_BUFFERS, out, |out| save_fixed_buffers(&self.config, out));
        if let Some(at) = self.shared.frame_loss_at {
            save_section(FRAME_LOSS, out, |out| out.u64(at.as_micros()));
        }
        save_section(GENERATION, out, |out| out.u8(CURRENT_GENERATION));
        save_section(DISCONNECTED_FORWARDED, out, |out| self.forwarding.save_disconnected(out));
        for (tag, flag) in [
            (IDLE, TcbFlags::IDLE),
            (FROM_PROXY, TcbFlags::FROM_PROXY),
            (DISCONNECTED, TcbFlags::DISCONNECTED),
        ] {
            let flagged = self.slots.live().filter(|(_, tcb)| tcb.has(flag));
            save_section(tag, out, |out| flagged.for_each(|(id, _)| out.u32(id)));
        }
    }

    /// Reads sections up to the end of `input`.
    pub(super) fn restore_sections(&mut self, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        let mut generation = 0;
        while input.remaining() > 0 {
            let (tag, body) = (input.u16("section tag")?, input.bytes("section")?);
            match tag {
                COUNTERS => restore_counters(&mut self.shared.counters.named_mut(), body)?,
                KEPT_POOLS => self
                    .files
                    .restore_kept(Arc::make_mut(&mut self.config), &mut Reader::new(body))?,
                DEFERRED => connections!(self).restore_deferred(&mut Reader::new(body))?,
                STANDBY_INPUT => self.relays().restore_standby_input(body)?,
                WRITERS => restore_writers(&mut self.pools, &mut Reader::new(body))?,
                DRAINING => self.relays().restore_draining(&mut Reader::new(body))?,
                SPENT_COOKIES => self.spent_cookies.restore(&mut Reader::new(body))?,
                CACHES => self.slots.restore_caches(&mut Reader::new(body))?,
                GENERATION => generation = Reader::new(body).u8("generation")?,
                IDLE | FROM_PROXY | DISCONNECTED => {
                    self.restore_flags(tag, &mut Reader::new(body))?
                }
                DISCONNECTED_FORWARDED => {
                    self.forwarding.restore_disconnected(&mut Reader::new(body))?
                }
                PAUSED => self.forwarding.restore_flagged(|entry| entry.is_paused = true, body)?,
                UNPROVEN => {
                    self.forwarding.restore_flagged(|entry| entry.is_unproven = true, body)?
                }
                QUEUED => self.forwarding.queued.restore(&mut Reader::new(body))?,
                REMOVED_BACKENDS => restore_removed(&mut self.pools, &mut Reader::new(body))?,
                PORTS => restore_ports(&mut self.pools, &mut Reader::new(body))?,
                UNRECORDED => restore_unrecorded(&mut self.pools, body)?,
                WINDOWS => self.slots.restore_windows(&mut Reader::new(body))?,
                OFFERS => self.slots.restore_offers(&mut Reader::new(body))?,
                RELAYED_SETUPS => self.relays.restore_setups(&self.slots, body)?,
                FORWARDED_SETUPS => self.forwarding.restore_setups(body)?,
                PAUSES => self.log.pauses.restore(&mut Reader::new(body))?,
                FIXED_BUFFERS => {
                    restore_fixed_buffers(Arc::make_mut(&mut self.config), &mut Reader::new(body))?
                }
                SLOW_READERS => {
                    self.scheduler.restore_slow_readers(&mut self.slots, &mut Reader::new(body))?
                }
                FRAME_LOSS => {
                    let at_us = Reader::new(body).u64("time of frame loss")?;
                    self.shared.frame_loss_at = Some(Instant::from_micros(at_us));
                }
                _ => {}
            }
        }

        if generation < CURRENT_GENERATION {
            return Err(SnapshotError::Outdated);
        }
        Ok(())
    }

    fn restore_flags(&mut self, tag: u16, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        while input.remaining() > 0 {
            let id = input.u32("flagged connection")?;
            let is_relay = self.slots.relay(id).is_some();
            match self.slots.tcb_mut(id) {
                Some(tcb) if tag == IDLE => tcb.set(TcbFlags::IDLE),
                Some(tcb) if tag == DISCONNECTED => tcb.set(TcbFlags::DISCONNECTED),
                Some(_) if is_relay => self.relays().assign_source(id, true),
                _ => return Err(input.invalid("flagged connection", id.into())),
            }
        }
        Ok(())
    }
}

fn save_section(tag: u16, out: &mut Writer<'_>, save: impl FnOnce(&mut Writer<'_>)) {
    let mut body = Vec::new();
    save(&mut Writer::new(&mut body));
    if !body.is_empty() {
        out.u16(tag);
        out.bytes(&body);
    }
}

/// The last release rejects unknown fields in a stored service, so these are stored apart from it.
fn save_fixed_buffers(config: &Settings, out: &mut Writer<'_>) {
    for (index, service) in (0..=u16::MAX).zip(&config.services) {
        if service.fixes_send_buffer || service.fixes_recv_buffer {
            out.u16(index);
            out.bool(service.fixes_send_buffer);
            out.bool(service.fixes_recv_buffer);
        }
    }
}

fn restore_fixed_buffers(
    config: &mut Settings,
    input: &mut Reader<'_>,
) -> Result<(), SnapshotError> {
    let what = "service with fixed buffers";
    let services = &mut config.values.services;
    while input.remaining() > 0 {
        let index = input.u16(what)?;
        let Some(service) = services.get_mut(usize::from(index)) else {
            return Err(input.invalid(what, index.into()));
        };
        service.fixes_send_buffer = input.bool(what)?;
        service.fixes_recv_buffer = input.bool(what)?;
    }
    Ok(())
}

fn save_counters<'a>(counters: impl Iterator<Item = (&'a str, u64)>, out: &mut Writer<'_>) {
    save_section(COUNTERS, out, |out| {
        for (name, value) in counters.filter(|(_, value)| *value > 0) {
            out.bytes(name.as_bytes());
            out.u64(value);
        }
    });
}

fn restore_counters(counters: &mut [(&str, &mut u64)], body: &[u8]) -> Result<(), SnapshotError> {
    let input = &mut Reader::new(body);
    while input.remaining() > 0 {
        let (name, value) = (input.bytes("counter name")?, input.total("counter")?);
        if let Some((_, counter)) = counters.iter_mut().find(|(own, _)| own.as_bytes() == name) {
            **counter = value;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_matched_by_name_between_releases() {
        let mut bytes = Vec::new();
        save_counters([("newer", 5), ("shared", 7)].into_iter(), &mut Writer::new(&mut bytes));
        let input = &mut Reader::new(&bytes);
        assert_eq!(input.u16("tag"), Ok(COUNTERS));
        let (mut shared, mut older) = (0, 0);
        let counters = &mut [("shared", &mut shared), ("older", &mut older)];
        restore_counters(counters, input.bytes("body").unwrap()).unwrap();
        assert_eq!((shared, older, input.remaining()), (7, 0, 0));
    }

    #[test]
    fn section_without_nonzero_counters_is_omitted() {
        let mut bytes = Vec::new();
        save_counters([("unused", 0)].into_iter(), &mut Writer::new(&mut bytes));
        assert_eq!(bytes, []);
    }
}
