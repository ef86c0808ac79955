//! Injects the faults that follow a node's event. Most steps of a role change take less than a millisecond, so faults
//! at fixed times rarely hit them.

use super::World;
use crate::check::segment::flags;
use crate::host::exchange::{BACKEND_PORT, RELAY_PORT};
use crate::plan::late_binding::arrival;
use crate::plan::{Fault, is_node};
use crate::wire::Header;

#[derive(Debug, Default)]
pub(super) struct Followups {
    armed: Vec<Armed>,
    /// The faults whose event has occurred, each with its time.
    scheduled: Vec<(u64, Fault)>,
}

#[derive(Debug)]
struct Armed {
    node: usize,
    event: &'static str,
    faults: Vec<(u64, Fault)>,
}

impl Followups {
    pub fn arm(&mut self, node: usize, event: &'static str, faults: &[(u64, Fault)]) {
        self.armed.push(Armed { node, event, faults: faults.to_vec() });
    }

    pub fn note_event(&mut self, now_ns: u64, node: usize, event: &str) {
        let is_awaited = |armed: &mut Armed| armed.node == node && armed.event == event;
        for armed in self.armed.extract_if(.., is_awaited) {
            let faults = armed.faults.into_iter();
            self.scheduled.extend(faults.map(|(delay_ns, fault)| (now_ns + delay_ns, fault)));
        }
    }

    /// Notes a frame that a node has received, if it begins a phase of a relayed or forwarded connection.
    pub fn note_arrival(&mut self, now_ns: u64, node: usize, frame: &[u8]) {
        let header = self.armed.first().and_then(|_| Header::read(frame));
        let Some(header) = header.filter(|header| !is_node(header.destination.0)) else { return };
        let from_backend = header.source.1 == BACKEND_PORT;

        let event = match header.payload_len {
            _ if !from_backend && header.destination.1 != RELAY_PORT => return,
            _ if header.has(flags::FIN) => arrival::FIN,
            _ if header.has(flags::SYN) && from_backend => arrival::SYN_ACK,
            0 => return,
            _ if from_backend => arrival::BACKEND_DATA,
            _ => arrival::CLIENT_DATA,
        };
        self.note_event(now_ns, node, event);
    }

    pub fn next_ns(&self) -> Option<u64> {
        self.scheduled.iter().map(|(at_ns, _)| *at_ns).min()
    }
}

impl World {
    pub(super) fn inject_followups(&mut self) {
        let now_ns = self.now_ns;
        let due = self.followups.scheduled.extract_if(.., |(at_ns, _)| *at_ns <= now_ns);
        for (_, fault) in Vec::from_iter(due) {
            self.inject(&fault);
        }
    }
}
