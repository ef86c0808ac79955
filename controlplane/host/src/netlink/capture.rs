//! Receives the packets that an nftables rule logs to a group (`nfnetlink_log`).

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{self, RecvFlags};

use super::{HEADER_LEN, send};

const PACKET: u16 = (libc::NFNL_SUBSYS_ULOG << 8 | libc::NFULNL_MSG_PACKET) as u16;
const CONFIG: u16 = (libc::NFNL_SUBSYS_ULOG << 8 | libc::NFULNL_MSG_CONFIG) as u16;
/// The length of `nlmsghdr` and `nfgenmsg`.
const ATTRIBUTES_AT: usize = HEADER_LEN + 4;

#[derive(Debug)]
pub struct Capture(OwnedFd);

#[derive(Debug, Default)]
pub struct Captured {
    /// The index of the interface on which the packet was about to leave.
    pub interface: u32,
    pub packet: Vec<u8>,
}

impl Capture {
    pub fn open(group: u16) -> io::Result<Capture> {
        let attribute = |kind: libc::c_int, value: &[u8]| {
            let mut bytes =
                [&(4 + value.len() as u16).to_ne_bytes(), &(kind as u16).to_ne_bytes(), value]
                    .concat();
            bytes.resize(bytes.len().next_multiple_of(4), 0);
            bytes
        };
        let body = [
            [[0; 2], group.to_be_bytes()].concat(),
            attribute(libc::NFULA_CFG_CMD, &[libc::NFULNL_CFG_CMD_BIND as u8]),
            attribute(libc::NFULA_CFG_MODE, &[0, 0, 0, 128, libc::NFULNL_COPY_PACKET as u8, 0]),
        ]
        .concat();
        let (len, flags) = ((HEADER_LEN + body.len()) as u32, NLM_F_REQUEST | NLM_F_ACK);
        let request =
            [&len.to_ne_bytes()[..], &CONFIG.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &body];
        let (socket, mut response) =
            (send(Some(net::netlink::NETFILTER), &request.concat())?, [0; 256]);
        net::recv(&socket, &mut response[..], RecvFlags::DONTWAIT)?;
        match i32::from_ne_bytes(std::array::from_fn(|index| response[HEADER_LEN + index])) {
            0 => Ok(Capture(socket)),
            error => Err(io::Error::from_raw_os_error(-error)),
        }
    }

    /// Returns the packets that have arrived, and waits for up to `timeout` if there are none.
    pub fn receive(&self, timeout: Duration) -> Vec<Captured> {
        let _interrupted = poll(
            &mut [PollFd::new(&self.0, PollFlags::IN)],
            Some(&timeout.try_into().unwrap_or_default()),
        );
        let (mut all, mut buffer) = (Vec::new(), [0; 4096]);
        while let Ok((len, _)) = net::recv(&self.0, &mut buffer[..], RecvFlags::DONTWAIT) {
            all.extend(parse(&buffer[..len]));
        }
        all
    }
}

/// Parses a datagram, which has one packet because the rule's queue threshold is 1.
fn parse(datagram: &[u8]) -> Option<Captured> {
    let &[a, b, c, d, e, f] = datagram.first_chunk()?;
    let mut rest = datagram.get(ATTRIBUTES_AT..u32::from_ne_bytes([a, b, c, d]) as usize)?;
    let mut captured = (u16::from_ne_bytes([e, f]) == PACKET).then(Captured::default)?;
    while let Some(&[a, b, c, d]) = rest.first_chunk() {
        let len = usize::from(u16::from_ne_bytes([a, b]));
        let value = rest.get(4..len)?;
        match u16::from_ne_bytes([c, d]).into() {
            libc::NFULA_IFINDEX_OUTDEV => {
                captured.interface = u32::from_be_bytes(*value.first_chunk()?)
            }
            libc::NFULA_PAYLOAD => captured.packet = value.into(),
            _ => {}
        }
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(captured)
}
