//! A shard with TLS and its backup, raw TCP clients and backends, and a stand-in for the handshake code.

use std::collections::BTreeMap;

use engine::addr::Endpoint;
use engine::service::ByteStream;
use engine::settings::{SettingsBuilder, TlsSettings};
use engine::shard::{ConnectionId, End, Input, Shard};
use engine::tls::{Cipher, Details, Outcome, Secret, TlsFailure, TrafficKeys};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

use crate::relay::net::BACK;
use crate::support::replicated::Replicated;
use crate::support::{Recorder, app_config, client, parse_all, read_all, server};

/// The client's and the server's two flights. A ClientHello whose body is `!` is refused with [`ALERT`].
pub const HELLO: &[u8] = b"\x16\x03\x03\0\x01h";
pub const FINISHED: &[u8] = b"\x16\x03\x03\0\x01f";
pub const FLIGHTS: [&[u8]; 2] = [b"first flight", b"second flight"];
pub const ALERT: &[u8] = b"alert";
const KEY: [u8; 32] = [5; 32];
/// The IVs for sending and for receiving, from the server's point of view.
const IVS: [u8; 2] = [1, 2];

/// Returns the key, nonce and additional data of a TLS 1.2 record with ChaCha20-Poly1305 (RFC 7905).
fn aead(iv: u8, seq: u64, kind: u8, len: usize) -> (LessSafeKey, Nonce, Aad<Vec<u8>>) {
    let key = UnboundKey::new(&CHACHA20_POLY1305, &KEY).expect("the key length must match");
    let nonce = std::array::from_fn(|at| iv ^ u128::from(seq).to_be_bytes()[4 + at]);
    let aad = [&seq.to_be_bytes()[..], &[kind, 3, 3], &(len as u16).to_be_bytes()].concat();
    (LessSafeKey::new(key), Nonce::assume_unique_for_key(nonce), Aad::from(aad))
}

pub fn established(details: Details) -> Outcome {
    let [send, receive] = IVS.map(|iv| {
        TrafficKeys::tls12(Cipher::ChaCha20Poly1305, &KEY, &[iv; 12], 0)
            .expect("the lengths must match")
    });
    Outcome::established(send, receive, details)
}

/// One end of a TCP connection.
#[derive(Debug, Default)]
pub struct Peer {
    pub unsent: Vec<u8>,
    /// Whether to send a FIN after `unsent`.
    pub closes: bool,
    /// Whether to send a RST directly after the next segments.
    pub resets: bool,
    pub received: Vec<u8>,
    pub fin_received: bool,
    pub end: Option<End>,
    pub local: Option<Endpoint>,
    id: Option<ConnectionId>,
    next_seq: u64,
}

impl Peer {
    pub fn seal(&mut self, kind: u8, content: &[u8]) -> Vec<u8> {
        let (key, nonce, aad) = aead(IVS[1], self.next_seq, kind, content.len());
        self.next_seq += 1;
        let mut body = content.to_vec();
        key.seal_in_place_append_tag(nonce, aad, &mut body).expect("the record must be short");
        [&[kind, 3, 3][..], &(body.len() as u16).to_be_bytes(), &body].concat()
    }

    pub fn write(&mut self, data: &[u8]) {
        for content in data.chunks(1 << 14) {
            let record = self.seal(23, content);
            self.unsent.extend(record);
        }
    }

    pub fn close_notify(&mut self) {
        let record = self.seal(21, &[1, 0]);
        self.unsent.extend(record);
    }

    /// Returns the decrypted data, and whether a `close_notify` has followed it.
    pub fn read(&self) -> (Vec<u8>, bool) {
        let handshake = FLIGHTS.concat();
        let mut rest =
            self.received.strip_prefix(&handshake[..]).expect("the handshake must be complete");
        let mut data = Vec::new();
        for seq in 0.. {
            let Some((&[kind, _, _, high, low], body)) = rest.split_first_chunk() else { break };
            let Some((body, after)) = body.split_at_checked(u16::from_be_bytes([high, low]).into())
            else {
                break;
            };
            let ((key, nonce, aad), mut body) =
                (aead(IVS[0], seq, kind, body.len() - 16), body.to_vec());
            let content =
                key.open_in_place(nonce, aad, &mut body).expect("the record must be authentic");
            if kind != 23 {
                assert_eq!((kind, &*content, after), (21, &[1, 0][..], &[][..]));
                return (data, true);
            }
            data.extend_from_slice(content);
            rest = after;
        }
        (data, false)
    }
}

pub struct Rig {
    pub clients: Vec<Peer>,
    pub backends: Vec<Peer>,
    pub net: Replicated,
    /// Whether handshake steps are left pending.
    pub is_paused: bool,
    pub details: Details,
    /// The TLS settings that the next reload gives to all services.
    pub tls: Option<TlsSettings>,
}

pub fn with_tls(mut config: SettingsBuilder, tls: Option<TlsSettings>) -> SettingsBuilder {
    config.services.iter_mut().for_each(|service| service.tls = tls);
    config.pools.iter_mut().for_each(|pool| pool.proxy_tls = true);
    config
}

impl Rig {
    pub fn new(config: SettingsBuilder, tls: TlsSettings) -> Rig {
        Rig {
            clients: Vec::new(),
            backends: Vec::new(),
            net: Replicated::new(with_tls(config, Some(tls)), app_config(BACK)),
            is_paused: false,
            details: Details::default(),
            tls: Some(tls),
        }
    }

    pub fn shard(&self) -> &Shard {
        &self.net.shards[0]
    }

    /// Opens a connection that first sends `bytes`, and returns its index.
    pub fn connect(&mut self, port: u16, bytes: &[u8]) -> usize {
        let local = client(20_000 + self.clients.len() as u16);
        let id = self.net.endpoints.open(self.net.now, local, server(port), 0).ok();
        self.clients.push(Peer {
            id,
            local: Some(local),
            unsent: bytes.to_vec(),
            ..Peer::default()
        });
        self.clients.len() - 1
    }

    /// Opens a connection and completes its handshake.
    pub fn establish(&mut self, port: u16) -> usize {
        let index = self.connect(port, HELLO);
        self.run_ms(10);
        self.clients[index].unsent.extend(FINISHED);
        self.run_ms(10);
        index
    }

    pub fn reload(&mut self, config: SettingsBuilder) {
        let config = with_tls(config, self.tls);
        self.net.reload(config);
    }

    /// Performs the next handshake step, which processes one record. Returns false if none is pending.
    pub fn step_handshake(&mut self) -> bool {
        let Some(request) = self.shard().tls().next_handshake() else { return false };
        let rest = &request.records[request.processed..];
        let len = engine::tls::record_len(rest.first_chunk().expect("a record must be complete"));
        let (output, outcome) = match (&rest[..len], &request.recorded[..]) {
            (HELLO, []) => (FLIGHTS[0], Outcome::Continue(Secret::new(b"recorded".to_vec()))),
            (FINISHED, b"recorded") => (FLIGHTS[1], established(self.details.clone())),
            ([.., b'!'], _) => (ALERT, Outcome::Failed(TlsFailure::Version)),
            _ => (&[][..], Outcome::Continue(request.recorded.clone())),
        };
        let result = request.result(request.processed + len, output.to_vec(), outcome);
        // A repeated result is outdated, and must have no effect.
        (0..2).for_each(|_| {
            self.net
                .input(|shard, now, out| shard.apply(now, Input::Handshake(&result), out).unwrap())
        });
        true
    }

    pub fn run_ms(&mut self, ms: u64) {
        let until = self.net.now.plus_us(ms * 1000);
        while self.net.now < until {
            self.step();
            self.net.advance(until);
        }
    }

    fn step(&mut self) {
        let packets = self.net.step();
        while !self.is_paused && self.step_handshake() {}
        let (shard, mut out) = (&mut self.net.endpoints, Recorder::default());
        shard.take_in(self.net.now, &parse_all(&packets), &mut out);
        while let Some(ready) = shard.next_ready() {
            let mut peers = self.clients.iter_mut().chain(&mut self.backends);
            match peers.find(|peer| peer.id == Some(ready.id) && peer.end.is_none()) {
                Some(peer) => peer.end = ready.end,
                None if ready.end.is_some() => {}
                None => {
                    let local = shard.connections().info(ready.id).map(|info| info.flow.local);
                    self.backends.push(Peer { id: Some(ready.id), local, ..Peer::default() });
                }
            }
        }
        for peer in self.clients.iter_mut().chain(&mut self.backends) {
            let id = if peer.end.is_some() { peer.id.take() } else { peer.id };
            let Some(mut stream) = id.and_then(|id| shard.stream(id)) else { continue };
            peer.received.extend(read_all(&mut stream));
            peer.fin_received |= stream.peer_closed();
            let is_open = stream.writable() > 0;
            peer.unsent.drain(..stream.write(&peer.unsent));
            if peer.closes && peer.unsent.is_empty() && is_open {
                stream.close();
            }
        }
        shard.flush(&mut out);
        for id in self.clients.iter_mut().filter_map(|peer| peer.id.take_if(|_| peer.resets)) {
            shard.stream(id).into_iter().for_each(|mut stream| stream.abort());
            shard.flush(&mut out);
        }
        self.net.send(true, out);
    }

    /// Closes all connections, checks that no state remains, and returns the number of failures by name.
    pub fn finish(mut self) -> BTreeMap<&'static str, u64> {
        self.clients.iter_mut().chain(&mut self.backends).for_each(|peer| peer.closes = true);
        self.run_ms(200_000);
        let (shard, memory) = (self.shard(), self.shard().memory());
        assert_eq!(
            (memory.connections, memory.pool_used, shard.tls().handshakes_in_progress()),
            (0, 0, 0)
        );
        let failures = shard.tls().counts().failures().filter(|(_, count)| *count > 0);
        failures.map(|(failure, count)| (failure.name(), count)).collect()
    }
}
