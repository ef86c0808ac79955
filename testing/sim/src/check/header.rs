//! The PROXY headers that nodes must send on forwarded connections, and those that they consume.

use std::collections::BTreeMap;
use std::net::IpAddr;

use engine::settings::ProxyHeader;

use super::raw::Endpoints;
use crate::host::proxy::SIGNATURE;
use crate::wire::be16;

/// The version of the header that each backend expects.
#[derive(Clone, Debug, Default)]
pub struct Headers(pub BTreeMap<IpAddr, ProxyHeader>);

impl Headers {
    /// Returns the header that `backend` must receive for a client that has connected to `vip`.
    pub(super) fn to(&self, backend: IpAddr, (client, vip): &Endpoints) -> Vec<u8> {
        let octets = |address| match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let (version, family, len) = if client.0.is_ipv4() { (4, 0x11, 12) } else { (6, 0x21, 36) };

        match self.0.get(&backend) {
            None | Some(ProxyHeader::None) => Vec::new(),
            Some(ProxyHeader::V1) => {
                format!("PROXY TCP{version} {} {} {} {}\r\n", client.0, vip.0, client.1, vip.1)
                    .into()
            }
            Some(ProxyHeader::V2) => {
                let ports = [client.1, vip.1].map(u16::to_be_bytes).concat();
                let fields = [0x21, family, 0, len];
                [SIGNATURE, &fields, &octets(client.0), &octets(vip.0), &ports].concat()
            }
        }
    }
}

/// Returns the length of the header at the start of a client's stream, and the endpoints that it names.
pub(super) fn consumed(stream: &[u8]) -> (usize, Option<Endpoints>) {
    if let Some([_, family, high, low, body @ ..]) = stream.strip_prefix(SIGNATURE) {
        let len = SIGNATURE.len() + 4 + usize::from(u16::from_be_bytes([*high, *low]));
        let endpoints = match family {
            0x11 => binary_endpoints::<4>(body),
            0x21 => binary_endpoints::<16>(body),
            _ => None,
        };
        return (len, endpoints);
    }

    match stream.iter().position(|byte| *byte == b'\n') {
        Some(end) if stream.starts_with(b"PROXY ") => (end + 1, line_endpoints(&stream[..end])),
        _ => (0, None),
    }
}

fn binary_endpoints<const N: usize>(body: &[u8]) -> Option<Endpoints>
where
    IpAddr: From<[u8; N]>,
{
    let (source, body) = body.split_first_chunk::<N>()?;
    let (destination, ports) = body.split_first_chunk::<N>()?;
    let ports = ports.get(..4)?;
    Some((((*source).into(), be16(ports, 0)), ((*destination).into(), be16(ports, 2))))
}

fn line_endpoints(line: &[u8]) -> Option<Endpoints> {
    let words = Vec::from_iter(std::str::from_utf8(line).ok()?.split_whitespace());
    let endpoint =
        |at: usize| Some((words.get(at)?.parse().ok()?, words.get(at + 2)?.parse().ok()?));
    endpoint(2).zip(endpoint(3))
}
