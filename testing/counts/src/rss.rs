//! Receive side scaling as a NIC does it: a Toeplitz hash indexes the table that a node programs.

use dpdk::Steering;
use engine::hash::RSS_KEY;
use engine::wire::ethernet::{self, ETHERTYPE_IPV4};
use engine::wire::ipv4;
use worker::nic::Frame;

use crate::nic::{PoolFrame, Queue};

/// The size of the RSS table on the 82599, which is among the smallest.
const TABLE_ENTRIES: u16 = 128;

/// The queues of one port, by worker.
#[derive(Debug)]
pub(crate) struct Queues {
    pub receive: Vec<Queue>,
    pub transmit: Queue,
    table: Vec<u16>,
    hashes_udp: bool,
}

impl Queues {
    pub fn new(steering: Steering) -> Queues {
        Queues {
            receive: (0..steering.workers).map(|_| Queue::default()).collect(),
            transmit: Queue::default(),
            table: steering.table(TABLE_ENTRIES, steering.workers),
            hashes_udp: steering.udp,
        }
    }

    pub fn deliver(&self, frames: impl Iterator<Item = PoolFrame>) {
        for frame in frames {
            self.receive[self.queue_of(frame.bytes())].borrow_mut().push_back(frame);
        }
    }

    fn queue_of(&self, frame: &[u8]) -> usize {
        let packet = &frame[ethernet::HEADER_LEN..];
        let is_hashed = self.receive.len() > 1
            && frame[12..14] == ETHERTYPE_IPV4.to_be_bytes()
            && (packet[9] == ipv4::PROTOCOL_TCP
                || packet[9] == ipv4::PROTOCOL_UDP && self.hashes_udp);
        if !is_hashed {
            return 0;
        }
        // The input is the addresses and the ports that follow them.
        self.table[toeplitz(&packet[12..24]) as usize % self.table.len()].into()
    }
}

/// Computes the hash bit by bit, independently of the engine's shortcut for a periodic key.
fn toeplitz(input: &[u8]) -> u32 {
    let key = u128::from_be_bytes(*RSS_KEY.first_chunk().expect("the key has 40 bytes"));
    let set_bits = (0..input.len() * 8).filter(|bit| input[bit / 8] << (bit % 8) & 0x80 != 0);
    set_bits.fold(0, |hash, bit| hash ^ (key << bit >> 96) as u32)
}
