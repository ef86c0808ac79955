//! Checks that a client is sent only the data of its own exchange.
//!
//! A client's TCP would discard another connection's data, so only the wire shows such a leak. This check needs nothing
//! but the SYN-ACKs, so it also works after the nodes have lost their state and have reused source ports.

use std::collections::BTreeMap;

use super::segment::{AddrPort, flags};
use crate::host::exchange::Exchange;
use crate::wire::{Header, Packet};

#[derive(Debug, Default)]
pub struct Streams {
    clients: BTreeMap<AddrPort, Stream>,
}

#[derive(Debug)]
struct Stream {
    exchange: Exchange,
    /// The sequence number of the first byte, for each SYN-ACK that the client was sent.
    starts: Vec<u32>,
}

impl Streams {
    /// Registers a client that expects the unencrypted response of `exchange`.
    pub fn expect(&mut self, client: AddrPort, exchange: Exchange) {
        self.clients.insert(client, Stream { exchange, starts: Vec::new() });
    }

    /// Checks a frame that a node or its kernel sends.
    ///
    /// # Errors
    /// Fails if a registered client is sent bytes that are not part of its response.
    pub fn check_sent(&mut self, frame: &[u8]) -> Result<(), String> {
        let Some(header) = Header::read(frame) else { return Ok(()) };
        let Some(stream) = self.clients.get_mut(&header.destination) else { return Ok(()) };
        let Some(packet) = Packet::parse(frame)?.filter(|it| it.verify_checksum().is_ok()) else {
            return Ok(());
        };

        if header.has(flags::SYN) {
            stream.starts.push(header.seq.wrapping_add(1));
        }
        let payload = &packet.payload[packet.payload.len() - header.payload_len..];
        if payload.is_empty() || stream.contains(header.seq, payload) {
            return Ok(());
        }
        Err(format!("{:?} was sent another client's data", header.destination))
    }
}

impl Stream {
    fn contains(&self, seq: u32, payload: &[u8]) -> bool {
        self.starts.iter().any(|start| {
            let offset = u64::from(seq.wrapping_sub(*start));
            let expected =
                (offset..self.exchange.down).map(|at| self.exchange.backend_byte(at, false));
            expected.take(payload.len()).eq(payload.iter().copied())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::forwarded::tests::{CLIENT, frame, vip};

    #[test]
    fn only_the_clients_own_bytes_pass() {
        let [own, other] = [0, 1].map(|job| Exchange::of(0, job, 0, 100));
        let mut streams = Streams::default();
        streams.expect(CLIENT, own);

        let mut send = |seq, flags, data: &[u8]| {
            streams.check_sent(&frame((vip(443), CLIENT), 64, (seq, 1, flags), &[], data))
        };
        let part = |exchange: Exchange| {
            Vec::from_iter((10..20).map(|at| exchange.backend_byte(at, false)))
        };

        assert_eq!(send(999, flags::SYN | flags::ACK, &[]), Ok(()));
        assert_eq!(send(1010, flags::ACK, &part(own)), Ok(()));
        assert!(send(1011, flags::ACK, &part(own)).is_err());
        assert!(send(1010, flags::ACK, &part(other)).is_err());
    }
}
