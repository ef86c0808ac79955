//! The PROXY protocol headers that simulated proxies send and simulated backends read.

use std::net::IpAddr;

pub(crate) const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Maximum length of a version 1 header in bytes.
const MAX_LINE: usize = 107;

/// The content of a proxy's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    V1(IpAddr),
    V2(IpAddr),
    /// The connection is the proxy's own, such as a health check.
    Local,
}

impl Claim {
    pub(super) fn address(self) -> Option<IpAddr> {
        match self {
            Claim::V1(address) | Claim::V2(address) => Some(address),
            Claim::Local => None,
        }
    }

    pub(super) fn header(self) -> Vec<u8> {
        let binary = |family: u8, source: &[u8]| {
            let fields = [0x21, family, 0, 2 * source.len() as u8 + 4];
            [SIGNATURE, &fields, source, &vec![9; source.len()], &[200, 0, 1, 187]].concat()
        };
        match self {
            Claim::V1(IpAddr::V4(ip)) => format!("PROXY TCP4 {ip} 192.0.2.9 51200 443\r\n").into(),
            Claim::V1(IpAddr::V6(ip)) => {
                format!("PROXY TCP6 {ip} 2001:db8::9 51200 443\r\n").into()
            }
            Claim::V2(IpAddr::V4(ip)) => binary(0x11, &ip.octets()),
            Claim::V2(IpAddr::V6(ip)) => binary(0x21, &ip.octets()),
            Claim::Local => [SIGNATURE, &[0x20, 0, 0, 0]].concat(),
        }
    }
}

/// Returns the client address if `bytes` is a complete header of either version.
pub(super) fn parse(bytes: &[u8]) -> Result<Option<IpAddr>, String> {
    let client = match bytes.strip_prefix(SIGNATURE) {
        Some([0x21, family, high, low, body @ ..]) => match family {
            _ if body.len() < u16::from_be_bytes([*high, *low]).into() => return Ok(None),
            0x11 => body.first_chunk::<4>().map(|ip| IpAddr::from(*ip)),
            0x21 => body.first_chunk::<16>().map(|ip| IpAddr::from(*ip)),
            _ => None,
        },
        _ if bytes.starts_with(b"P") && bytes.ends_with(b"\r\n") => parse_line(bytes),
        _ if bytes.len() <= MAX_LINE => return Ok(None),
        _ => None,
    };
    client.map(Some).ok_or_else(|| format!("invalid PROXY header: \"{}\"", bytes.escape_ascii()))
}

fn parse_line(line: &[u8]) -> Option<IpAddr> {
    let mut words = std::str::from_utf8(line).ok()?.split_whitespace();
    let has_prefix = words.next() == Some("PROXY") && matches!(words.next(), Some("TCP4" | "TCP6"));
    words.next()?.parse().ok().filter(|_| has_prefix)
}
