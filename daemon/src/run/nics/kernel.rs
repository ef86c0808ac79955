//! Reads an interface's state from the kernel, because DPDK always reports the link of `af_packet` ports as up.
//!
//! Netlink covers the process's own network namespace, whereas `/sys/class/net` shows that of the process that mounted
//! `/sys`. The speed is available only in sysfs, so it is used only if both show the same interface.

use std::{fs, io};

use rustix::{
    fd::OwnedFd,
    io::Errno,
    net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with},
};

// From linux/netlink.h, linux/rtnetlink.h and linux/if_link.h.
const ERROR: u16 = 2;
const NEW_LINK: u16 = 16;
const GET_LINK: u16 = 18;
const REQUEST: u16 = 1;
const ADDRESS: u16 = 1;
const NAME: u16 = 3;
const STATS: u16 = 23;
const CARRIER: u16 = 33;
const IFF_UP: u32 = 1;
/// Length in bytes of the headers that precede a message's attributes.
const HEADERS_LEN: usize = 32;
/// Offsets of `ifi_index` and `ifi_flags` in a message.
const INDEX_OFFSET: usize = 20;
const FLAGS_OFFSET: usize = 24;
/// Indices into the array of 64-bit counters.
const RX_ERRORS: usize = 4;
const TX_ERRORS: usize = 5;
const RX_MISSED: usize = 15;

/// An interface in this network namespace. As with a packet socket, it is tracked by index rather than by name.
#[derive(Debug)]
pub struct Interface {
    name: String,
    /// The interface index, or 0 before the first read.
    index: u32,
    socket: OwnedFd,
    response: Vec<u8>,
}

/// The current state of an interface. Counters are cumulative since the interface was created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceState {
    pub carrier: bool,
    pub rx_missed: u64,
    pub rx_errors: u64,
    pub tx_errors: u64,
    index: u32,
    mac: Vec<u8>,
}

impl Interface {
    pub fn new(name: &str) -> io::Result<Interface> {
        let flags = SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
        Ok(Interface { name: name.to_owned(), index: 0, socket, response: vec![0; 32 << 10] })
    }

    pub fn read(&mut self) -> io::Result<InterfaceState> {
        send(&self.socket, &request(self.index, &self.name), SendFlags::empty())?;
        // The kernel queues its response before `send` returns.
        let (_, len) = recv(&self.socket, &mut self.response[..], RecvFlags::DONTWAIT)?;
        let response = self.response.get(..len).unwrap_or_default();
        let state = parse(response).unwrap_or_else(|| Err(io::ErrorKind::InvalidData.into()))?;
        self.index = self.index.max(state.index);
        Ok(state)
    }

    /// Returns the link speed in Mbit/s, if the kernel reports it.
    pub fn speed_mbit(&self, state: &InterfaceState) -> Option<u32> {
        let read = |file| fs::read_to_string(format!("/sys/class/net/{}/{file}", self.name)).ok();
        let mac: Vec<String> = state.mac.iter().map(|byte| format!("{byte:02x}")).collect();
        let is_same = read("ifindex")?.trim() == state.index.to_string()
            && read("address")?.trim() == mac.join(":");
        read("speed")?.trim().parse().ok().filter(|speed| is_same && *speed > 0)
    }
}

/// Builds a request for the interface with this index. The kernel uses the name only if the index is 0.
fn request(index: u32, name: &str) -> Vec<u8> {
    let attribute = 4 + name.len() + 1;
    let len = HEADERS_LEN + attribute;
    let mut bytes = Vec::with_capacity(len + 3);
    bytes.extend((len as u32).to_ne_bytes());
    bytes.extend([GET_LINK, REQUEST].map(u16::to_ne_bytes).concat());
    bytes.resize(HEADERS_LEN, 0);
    bytes[INDEX_OFFSET..][..4].copy_from_slice(&index.to_ne_bytes());
    bytes.extend([attribute as u16, NAME].map(u16::to_ne_bytes).concat());
    bytes.extend(name.as_bytes());
    bytes.resize(len.next_multiple_of(4), 0);
    bytes
}

/// Parses a netlink response. Returns `None` if it is malformed or has an unexpected type.
fn parse(message: &[u8]) -> Option<io::Result<InterfaceState>> {
    let u32_at = |offset: usize| Some(u32::from_ne_bytes(*message.get(offset..)?.first_chunk()?));
    let len = u32_at(0)? as usize;
    let kind = u16::from_ne_bytes(*message.get(4..)?.first_chunk()?);
    if kind == ERROR {
        let errno = Errno::from_raw_os_error(u32_at(16)?.cast_signed().wrapping_neg());
        // A deleted interface has no carrier.
        let gone = errno == Errno::NODEV;
        return Some(if gone { Ok(InterfaceState::default()) } else { Err(errno.into()) });
    }
    let mut rest = message.get(HEADERS_LEN..len).filter(|_| kind == NEW_LINK)?;
    let mut state = InterfaceState { index: u32_at(INDEX_OFFSET)?, ..InterfaceState::default() };
    while let Some([a, b, c, d]) = rest.first_chunk() {
        let len = usize::from(u16::from_ne_bytes([*a, *b]));
        let value = rest.get(4..len)?;
        match u16::from_ne_bytes([*c, *d]) {
            ADDRESS => state.mac = value.to_vec(),
            // A macvlan that is down still reports the carrier of its parent.
            CARRIER => state.carrier = *value.first()? != 0 && u32_at(FLAGS_OFFSET)? & IFF_UP != 0,
            STATS => {
                let count = |index: usize| {
                    Some(u64::from_ne_bytes(*value.get(8 * index..)?.first_chunk()?))
                };
                state.rx_errors = count(RX_ERRORS)?;
                state.tx_errors = count(TX_ERRORS)?;
                state.rx_missed = count(RX_MISSED)?;
            }
            _ => {}
        }
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(Ok(state))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let len = 4 + value.len() as u16;
        let mut bytes = [len, kind].map(u16::to_ne_bytes).concat();
        bytes.extend(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn response() -> Vec<u8> {
        let counts: Vec<u8> = (100..125_u64).flat_map(u64::to_ne_bytes).collect();
        let attributes = [
            attribute(NAME, b"eth1\0"),
            attribute(CARRIER, &[1]),
            attribute(ADDRESS, &[2, 0, 0, 0, 0, 7]),
            attribute(STATS, &counts),
        ];
        let attributes = attributes.concat();
        let mut bytes = vec![0; HEADERS_LEN];
        bytes[..4].copy_from_slice(&((HEADERS_LEN + attributes.len()) as u32).to_ne_bytes());
        bytes[4..6].copy_from_slice(&NEW_LINK.to_ne_bytes());
        (bytes[INDEX_OFFSET], bytes[FLAGS_OFFSET]) = (3, IFF_UP as u8);
        bytes.extend(attributes);
        bytes
    }

    #[test]
    fn parses_response_and_rejects_truncation() {
        let found = parse(&response()).unwrap().unwrap();
        let mac = vec![2, 0, 0, 0, 0, 7];
        let (rx_errors, tx_errors, rx_missed) = (104, 105, 115);
        let expected =
            InterfaceState { carrier: true, rx_missed, rx_errors, tx_errors, index: 3, mac };
        assert_eq!(found, expected);
        for len in 0..response().len() {
            assert!(parse(&response()[..len]).is_none(), "{len} bytes");
        }
        let mut zero_length = response();
        zero_length[HEADERS_LEN] = 0;
        assert!(
            parse(&zero_length).is_none(),
            "an attribute shorter than its header must be rejected"
        );
    }

    #[test]
    fn interface_that_is_down_has_no_carrier() {
        let mut down = response();
        down[FLAGS_OFFSET] = 0;
        assert!(!parse(&down).unwrap().unwrap().carrier);
    }

    #[test]
    fn renamed_interface_is_found_by_its_index() {
        let mut lo = Interface::new("lo").unwrap();
        lo.read().unwrap();
        lo.name = "former-name".into();
        assert_eq!(lo.read().unwrap().index, 1);
    }

    #[test]
    fn reads_loopback_and_missing_interface() {
        let lo = Interface::new("lo").unwrap().read().unwrap();
        assert_eq!((lo.index, lo.mac.len()), (1, 6));
        assert!(!Interface::new("no-such-one").unwrap().read().unwrap().carrier);
    }
}
