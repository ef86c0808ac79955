//! A listener that falls back to SYN cookies while its queue is full, as Linux does.
//!
//! smoltcp always keeps a half-open socket, so this filter hides that socket until a valid segment
//! arrives while the queue has room.

use std::collections::BTreeMap;

use crate::check::segment::{AddrPort, flags};
use crate::plan::is_node;
use crate::wire::{Header, fix_tcp};

#[derive(Debug, Default)]
pub(super) struct ListenQueue {
    pub is_full: bool,
    /// The SYN-ACK of each connection that exists only as a cookie, by its remote endpoint.
    cookies: BTreeMap<AddrPort, Vec<u8>>,
    /// The frames that the listener sends without involving a socket.
    pub replies: Vec<Vec<u8>>,
}

impl ListenQueue {
    /// Returns whether a received frame reaches the sockets.
    pub fn admits(&mut self, frame: &[u8]) -> bool {
        if self.cookies.is_empty() {
            return true;
        }
        let Some(segment) = Header::verified(frame) else { return true };
        let Some(syn_ack) = self.cookies.get(&segment.source) else { return true };
        let cookie = Header::read(syn_ack).expect("a cookie should be a TCP segment");

        let is_valid = segment.seq == cookie.ack && segment.ack == cookie.end();
        if segment.has(flags::RST) || is_valid && !self.is_full {
            self.cookies.remove(&segment.source);
            return true;
        }

        if segment.has(flags::SYN) {
            self.replies.push(syn_ack.clone());
        } else if !is_valid {
            let mut reset = syn_ack.clone();
            reset[cookie.at + 4..][..4].copy_from_slice(&segment.ack.to_be_bytes());
            reset[cookie.at + 13] = flags::RST;
            fix_tcp(&mut reset);
            self.replies.push(reset);
        }
        false
    }

    /// Returns whether a socket's frame is sent. Without state, a SYN-ACK cannot be retransmitted.
    pub fn emits(&mut self, frame: &[u8]) -> bool {
        let Some(segment) = Header::read(frame) else { return true };
        if self.cookies.contains_key(&segment.destination) {
            return false;
        }

        if self.is_full && segment.has(flags::SYN) && !is_node(segment.destination.0) {
            self.cookies.insert(segment.destination, frame.to_vec());
        }
        true
    }
}
