//! Packets of clients whose servers answer them without us: they go on as they are, to the server's MAC address.

use engine::addr::Addr;
use engine::seq::SeqNumber;
use engine::shard::{ForwardChange, Forwarded};
use engine::wire::ethernet::Mac;
use engine::wire::tcp::Flags;

use super::packets::{probe, reset, send_bare};
use super::tracker::Notice;
use crate::io::{Io, Ports};
use crate::nic::{Frame, Nic};
use crate::replica::shards::Slot;

/// Sends a packet on to the host with the address `to`, which need not be the packet's.
#[inline(always)]
pub(super) fn forward_unchanged<N: Nic>(
    now_us: u64,
    from: Mac,
    frame: N::Frame,
    to: Addr,
    io: &mut Io<N>,
) {
    let Io { ports: Ports { lan, .. }, counters, .. } = io;
    counters.forwarded += 1;
    lan.send_on(now_us, frame, from, to, counters);
}

/// Passes a server the ICMP error about its packet, which the router sent to the service address.
#[cold]
pub(in crate::replica) fn forward_error_unchanged<N: Nic>(
    now_us: u64,
    from: Mac,
    frame: N::Frame,
    server: Addr,
    io: &mut Io<N>,
) {
    if io.limits.icmp_errors.allows(now_us) {
        io.counters.icmp_errors += 1;
        forward_unchanged(now_us, from, frame, server, io);
    } else {
        io.counters.drop_icmp_error += 1;
    }
}

/// Resets client and server, as far as it is known what they expect.
pub(super) fn reset_ends<N: Nic>(
    now_us: u64,
    from: Mac,
    connection: &Forwarded,
    [client, server]: [Option<SeqNumber>; 2],
    io: &mut Io<N>,
) {
    if let Some(number) = client {
        reset(now_us, from, &connection.client, number, io);
    }
    if let Some(number) = server {
        send_to_server(now_us, from, connection, (number, SeqNumber::default()), Flags::RST, io);
    }
}

/// Speaks to a server in its client's place.
fn send_to_server<N: Nic>(
    now_us: u64,
    from: Mac,
    connection: &Forwarded,
    numbers: (SeqNumber, SeqNumber),
    flags: Flags,
    io: &mut Io<N>,
) {
    let to = connection.server.remote.addr;
    send_bare(now_us, from, &connection.ends_at_server(), to, numbers, flags, io);
}

impl<F: Frame> Slot<F> {
    /// Probes or resets the ends of a connection. What the server answers goes to the client: that it has
    /// vanished, or what it has got.
    #[cold]
    pub(super) fn notify_direct<N: Nic>(
        &mut self,
        now_us: u64,
        from: Mac,
        id: u32,
        what: Notice,
        io: &mut Io<N>,
    ) {
        let Some(connection) = self.shard.forwarded(id) else { return };
        match what {
            // A client that waits for its server knows of no connection yet.
            Notice::Probe if connection.is_half_open() => {}
            Notice::Probe => {
                let is_closing = self.tracker.is_closing(id);
                let [client, server] = self.tracker.probe(now_us, id, &self.shard);
                probe(now_us, from, &connection.client, client, io);
                if !is_closing {
                    send_to_server(now_us, from, connection, server, Flags::ACK, io);
                }
            }
            Notice::Reset => {
                io.counters.forwarded_silent += 1;
                reset_ends(now_us, from, connection, self.tracker.expected(id), io);
                self.tracker.blame_silence(now_us, id, &self.shard);
                self.tracker.report(id, ForwardChange::Ended);
            }
            Notice::Nothing => self.tracker.report(id, ForwardChange::Ended),
        }
    }
}
