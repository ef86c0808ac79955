//! Keeps stray segments out of the shards. Before a segment without a connection is logged, the guard (`engine::guard`)
//! checks it, and this module sends the guard's response. During a flood, segments of existing connections are checked
//! too. The counters `strangers` and `suspects` count the rejected segments of each kind.
//!
//! The responses are neither logged nor gated. A SYN-ACK with a cookie does not depend on logged input. A RST only
//! reports that the connection does not exist. If the connection's end is still unconfirmed, the client has either been
//! notified of that end or caused it.

use contract::hop_tags;
use engine::guard::{Guard, MAX_REPLY_LEN, Verdict};
use engine::shard::{ConnectionRecord, NO_SLOT, Rejection, Shard, Stage};
use engine::time::Instant;
use engine::wire::ethernet::Mac;
use engine::wire::segment::{self, Segment};
use engine::wire::{Checksums, ethernet};

use crate::capture::Direction;
use crate::counters::Counter;
use crate::io::{Io, Ownership, Ports, responses};
use crate::nic::{Frame, Nic};

use super::lost::LostConnections;
use crate::replica::encoding::MAX_SEGMENTS;
use crate::replica::forwarder::send_generated;
use crate::replica::shards::Waiting;

const _: () = assert!(MAX_SEGMENTS <= u64::BITS as usize && segment::RESET_LEN <= MAX_REPLY_LEN);

/// Filters a shard's queued segments, and responds to those without a connection.
pub(crate) struct Screen<'a, N: Nic> {
    pub io: &'a mut Io<N>,
    pub ownership: &'a Ownership,
    pub lost: &'a LostConnections,
    pub now_us: u64,
}

impl<N: Nic> Screen<'_, N> {
    /// Screens the queued segments from index `first` on; earlier ones have already been screened. Returns a mask in
    /// which bit `i` is set if segment `i` was refused. Any response to such a segment has been sent.
    pub fn screen(
        &mut self,
        shard: &Shard,
        guard: &mut Guard,
        now: Instant,
        waiting: &mut [Waiting<N::Frame>],
        first: usize,
    ) -> u64 {
        let mut refused = 0;
        let flooded = shard.is_under_attack(now);
        for number in first..waiting.len() {
            if waiting[number].slot != NO_SLOT && !flooded {
                continue;
            }
            let frame = &waiting[number].frame;
            let Some(mut segment) = parse(frame) else { continue };
            let unmatched = shard.connections().look_up(std::slice::from_mut(&mut segment));

            let mut response = [0; MAX_REPLY_LEN];
            let is_foreign =
                unmatched && !self.io.ports.lan.local.vips.contains(&segment.flow.local.addr);
            let verdict = if is_foreign && self.lost.contains(&segment.flow) {
                Verdict::Reset
            } else if is_foreign {
                Guard::screen_foreign(shard, &segment)
            } else if unmatched {
                guard.screen(shard, now, &segment, &mut response)
            } else if let Some(verdict) = guard.screen_reopening(shard, now, &segment) {
                verdict
            } else if flooded {
                let earlier = waiting[..number].iter().enumerate();
                let is_first_of_connection = earlier
                    .filter(|(other, _)| refused >> other & 1 == 0)
                    .all(|(_, other)| other.slot != segment.slot());
                guard.screen_known(shard, now, &segment, is_first_of_connection)
            } else {
                Verdict::Log
            };

            let response_len = match verdict {
                Verdict::Drop if is_foreign => {
                    self.probe_routed_connection(&segment);
                    0
                }
                Verdict::Log | Verdict::Drop => 0,
                Verdict::Reply(len) => len,
                Verdict::Reset => self.reset(&segment, &mut response),
            };
            if !matches!(verdict, Verdict::Log) {
                refused |= 1 << number;
                let reason = match unmatched {
                    true if is_foreign => Counter::drop_not_for_us,
                    true => Counter::strangers,
                    false => Counter::suspects,
                };
                if let Some((service, rejection)) = guard.take_rejection() {
                    self.log_rejection(&segment, service, rejection);
                }
                self.refuse(frame, &response[..response_len], reason);
            }

            waiting[number].slot = segment.slot();
        }
        refused
    }

    /// Counts a refused segment and sends its response. Without one, a capture shows it as dropped.
    #[inline(always)]
    fn refuse(&mut self, frame: &N::Frame, response: &[u8], reason: Counter) {
        let Io { ports: Ports { lan, .. }, counters, .. } = self.io;
        if !response.is_empty() {
            responses::return_to_sender(
                self.now_us,
                lan,
                self.ownership,
                frame,
                response,
                counters,
            );
        }

        match reason {
            Counter::strangers => counters.strangers += 1,
            Counter::suspects => counters.suspects += 1,
            _ => counters.drop_not_for_us += 1,
        }
        if response.is_empty()
            && let Some(tap) = &mut lan.tap
        {
            tap.dropped(Direction::DroppedLater, frame.bytes(), reason);
        }
    }

    #[cold]
    fn log_rejection(&mut self, segment: &Segment<'_>, service: u16, rejection: Rejection) {
        let Io { limits, events, counters, .. } = self.io;
        let is_logged = limits.refusals.allows(self.now_us)
            && events.emit_connection(ConnectionRecord::new(
                Stage::Refused(rejection),
                segment.flow,
                service,
            ));
        counters.connections_unlogged += u64::from(!is_logged);
    }

    fn reset(&mut self, segment: &Segment<'_>, response: &mut [u8]) -> usize {
        if !self.io.limits.resets.allows(self.now_us) {
            self.io.counters.drop_rate_limited += 1;
            return 0;
        }
        let len = segment::reset_for(segment, response);
        self.io.counters.resets += u64::from(len > 0);
        len
    }

    /// Helps the host to recognize a connection that it should route itself. An appliance routes nothing.
    #[cold]
    fn probe_routed_connection(&mut self, segment: &Segment<'_>) {
        if self.io.ports.lan.net.router.is_some()
            && let Some(probe) = self.io.limits.unmatched.probe_for(self.now_us, segment)
            && self.io.limits.resets.allows(self.now_us)
        {
            let (from, to) = (Mac(hop_tags::UNMATCHED), probe.flow.remote.addr);
            send_generated(self.now_us, from, &probe, &[], to, self.io);
        }
    }
}

/// Parses the segment in a queued frame. It was already validated on receive.
fn parse<F: Frame>(frame: &F) -> Option<Segment<'_>> {
    let packet = frame.bytes().get(ethernet::HEADER_LEN..)?;
    Segment::parse(packet, Checksums::Trusted).ok()
}
