//! PROXY protocol headers, which identify the original client (HAProxy's `proxy-protocol.txt`, sections 2.1 and 2.2).
//! They are sent to backends and accepted from upstream proxies.

use std::fmt::Write as _;
use std::net::IpAddr;

use arrayvec::{ArrayString, ArrayVec};

use crate::addr::{Addr, Endpoint, Flow};
use crate::settings::ProxyHeader;
use crate::tls::Details;

/// The maximum header length without TLS details, which is that of version 1 with IPv6 addresses.
pub const MAX_LEN: usize = 107;

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// The version 2 LOCAL command, for connections that the proxy itself originates.
const LOCAL: u8 = 0x20;
/// The version 2 PROXY command, for connections on behalf of a client.
const PROXY: u8 = 0x21;
/// The length of a version 2 header before the addresses.
const FIXED_LEN: usize = 16;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// The version 2 header for a connection that the proxy itself originates, such as a health check (section 2.2).
pub const OWN: [u8; FIXED_LEN] = *b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// Builds the header for a client's connection. The result is empty for [`ProxyHeader::None`].
#[must_use]
pub fn header(version: ProxyHeader, client: &Flow) -> ArrayVec<u8, MAX_LEN> {
    match version {
        ProxyHeader::None => ArrayVec::new(),
        ProxyHeader::V1 => text(client),
        ProxyHeader::V2 => binary(client),
    }
}

/// Returns whether the header uses IPv4 addresses. Mixed IP versions are written as IPv6.
fn is_ipv4(from: Addr, to: Addr) -> bool {
    from.is_ipv4() && to.is_ipv4()
}

fn text(Flow { local, remote }: &Flow) -> ArrayVec<u8, MAX_LEN> {
    let ipv4 = is_ipv4(remote.addr, local.addr);
    let ip = |addr: Addr| match addr.as_ipv4().filter(|_| ipv4) {
        Some(ipv4) => IpAddr::V4(ipv4),
        None => IpAddr::V6(addr.octets().into()),
    };
    let family = if ipv4 { "TCP4" } else { "TCP6" };
    let (from, to) = (ip(remote.addr), ip(local.addr));
    let mut line = ArrayString::<MAX_LEN>::new();
    write!(line, "PROXY {family} {from} {to} {} {}\r\n", remote.port, local.port)
        .expect("buffer fits the longest addresses and ports");
    line.bytes().collect()
}

fn binary(Flow { local, remote }: &Flow) -> ArrayVec<u8, MAX_LEN> {
    let (from, to) = (remote.addr.octets(), local.addr.octets());
    // An IPv4 address occupies the last four bytes of its mapped form.
    let ipv4 = is_ipv4(remote.addr, local.addr);
    let (family, skip) = if ipv4 { (TCP_OVER_IPV4, 12) } else { (TCP_OVER_IPV6, 0) };
    let len = 2 * (from.len() - skip) as u16 + 4;
    let (ports, len) = ([remote.port.to_be_bytes(), local.port.to_be_bytes()], len.to_be_bytes());
    let parts =
        [&SIGNATURE[..], &[PROXY, family], &len, &from[skip..], &to[skip..], &ports[0], &ports[1]];
    parts.into_iter().flatten().copied().collect()
}

/// Extends a version 2 header with the properties of a TLS session (sections 2.2.1, 2.2.2 and 2.2.6).
pub(crate) fn with_tls(header: &[u8], details: &Details) -> Vec<u8> {
    const ALPN: u8 = 0x01;
    const AUTHORITY: u8 = 0x02;
    const SSL: u8 = 0x20;
    const SSL_VERSION: u8 = 0x21;
    const SSL_CN: u8 = 0x22;
    const SSL_CIPHER: u8 = 0x23;
    const CLIENT_SSL: u8 = 0x01;
    const CLIENT_CERT_CONN: u8 = 0x02;
    const CLIENT_CERT_SESS: u8 = 0x04;
    let append = |out: &mut Vec<u8>, kind: u8, value: &[u8]| {
        if !value.is_empty() {
            out.push(kind);
            out.extend((value.len() as u16).to_be_bytes());
            out.extend(value);
        }
    };
    let client = match (&details.client_name, details.is_resumed) {
        (None, _) => CLIENT_SSL,
        (Some(_), true) => CLIENT_SSL | CLIENT_CERT_SESS,
        (Some(_), false) => CLIENT_SSL | CLIENT_CERT_SESS | CLIENT_CERT_CONN,
    };
    // The `verify` field is zero only if the client has presented a valid certificate.
    let mut ssl = vec![client, 0, 0, 0, details.client_name.is_none().into()];
    append(&mut ssl, SSL_VERSION, details.version.name().as_bytes());
    append(&mut ssl, SSL_CN, details.client_name.as_deref().unwrap_or_default().as_bytes());
    append(&mut ssl, SSL_CIPHER, details.cipher_suite.as_bytes());
    let mut header = header.to_vec();
    append(&mut header, ALPN, details.alpn.as_bytes());
    append(&mut header, AUTHORITY, details.server_name.as_bytes());
    append(&mut header, SSL, &ssl);
    let len = (header.len() - FIXED_LEN) as u16;
    header[FIXED_LEN - 2..FIXED_LEN].copy_from_slice(&len.to_be_bytes());
    header
}

/// The result of parsing a PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed {
    Partial,
    /// A complete header, with its length and flow. LOCAL and UNKNOWN headers have no flow.
    Header(usize, Option<Flow>),
    /// The data is not a valid PROXY header.
    Other,
}

/// Parses a version 1 or version 2 header received from a proxy.
#[must_use]
pub fn read(bytes: &[u8]) -> Parsed {
    let may_start_with = |prefix: &[u8]| {
        let len = prefix.len().min(bytes.len());
        prefix[..len] == bytes[..len]
    };
    if may_start_with(b"PROXY ") {
        read_text(bytes)
    } else if may_start_with(&SIGNATURE) {
        read_binary(bytes).unwrap_or(Parsed::Partial)
    } else {
        Parsed::Other
    }
}

fn read_text(bytes: &[u8]) -> Parsed {
    let line = &bytes[..bytes.len().min(MAX_LEN)];
    let Some(end) = line.windows(2).position(|two| two == b"\r\n") else {
        return if line.len() < MAX_LEN { Parsed::Partial } else { Parsed::Other };
    };
    let fields = std::str::from_utf8(&line[..end]).unwrap_or_default();
    let fields: ArrayVec<&str, 7> = fields.split(' ').take(7).collect();
    match fields[..] {
        ["PROXY", "UNKNOWN", ..] => Parsed::Header(end + 2, None),
        ["PROXY", family, from, to, from_port, to_port] => {
            let endpoint = |addr: &str, port: &str| {
                let digits = port.bytes().all(|byte| byte.is_ascii_digit());
                let port = port.parse().ok().filter(|_| digits)?;
                let addr: Addr = addr.parse().ok()?;
                // Dual-stack proxies write IPv4 clients either as `::ffff:192.0.2.1` or in plain IPv4 form.
                let matches_family = family == "TCP6" || family == "TCP4" && addr.is_ipv4();
                matches_family.then_some(Endpoint::new(addr, port))
            };
            let endpoints = (endpoint(to, to_port), endpoint(from, from_port));
            let (Some(local), Some(remote)) = endpoints else { return Parsed::Other };
            Parsed::Header(end + 2, Some(Flow { local, remote }))
        }
        _ => Parsed::Other,
    }
}

/// Parses a version 2 header. Returns `None` if it is incomplete.
fn read_binary(bytes: &[u8]) -> Option<Parsed> {
    let fixed = bytes.first_chunk::<FIXED_LEN>()?;
    let [.., command, family, high, low] = *fixed;
    let len = FIXED_LEN + usize::from(u16::from_be_bytes([high, low]));
    // TLVs may follow the addresses.
    let addresses = bytes.get(FIXED_LEN..len)?;
    let flow = match (command, family) {
        (LOCAL, _) => return Some(Parsed::Header(len, None)),
        (PROXY, TCP_OVER_IPV4) => {
            addresses.first_chunk().map(|&[a, b, c, d, e, f, g, h, ports @ ..]: &[u8; 12]| {
                let addr = Addr::from_ipv4_octets;
                (addr([a, b, c, d]), addr([e, f, g, h]), ports)
            })
        }
        (PROXY, TCP_OVER_IPV6) => addresses.split_first_chunk().and_then(|(from, rest)| {
            let (to, rest) = rest.split_first_chunk()?;
            Some((Addr::from_octets(*from), Addr::from_octets(*to), *rest.first_chunk()?))
        }),
        // The transport is not TCP, or is unknown to the proxy.
        (PROXY, _) => return Some(Parsed::Header(len, None)),
        _ => None,
    };
    let Some((from, to, ports)) = flow else { return Some(Parsed::Other) };
    let [a, b, c, d] = ports;
    let remote = Endpoint::new(from, u16::from_be_bytes([a, b]));
    let local = Endpoint::new(to, u16::from_be_bytes([c, d]));
    Some(Parsed::Header(len, Some(Flow { local, remote })))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn flow(client: &str, vip: &str) -> Flow {
        let endpoint = |text: &str, port| Endpoint::new(text.parse::<Addr>().unwrap(), port);
        Flow { local: endpoint(vip, 443), remote: endpoint(client, 56_324) }
    }

    #[test]
    fn v1_header_matches_the_specification() {
        let build = |client, vip| header(ProxyHeader::V1, &flow(client, vip)).to_vec();
        assert_eq!(
            build("192.0.2.9", "192.0.2.1"),
            b"PROXY TCP4 192.0.2.9 192.0.2.1 56324 443\r\n"
        );
        assert_eq!(build("2001:db8::9", "::1"), b"PROXY TCP6 2001:db8::9 ::1 56324 443\r\n");
        let longest = "ffff:ffff:ffff:ffff:ffff:ffff:ffff:fffe";
        assert!(build(longest, longest).len() <= MAX_LEN);
    }

    #[test]
    fn v2_header_matches_the_specification() {
        let ipv4 = header(ProxyHeader::V2, &flow("192.0.2.9", "192.0.2.1"));
        let expected = [
            0x0d, 0x0a, 0x0d, 0x0a, 0x00, 0x0d, 0x0a, 0x51, 0x55, 0x49, 0x54, 0x0a, 0x21, 0x11, 0,
            12, 192, 0, 2, 9, 192, 0, 2, 1, 0xdc, 0x04, 0x01, 0xbb,
        ];
        assert_eq!(ipv4[..], expected);
        let ipv6 = header(ProxyHeader::V2, &flow("2001:db8::9", "2001:db8::1"));
        assert_eq!((ipv6.len(), &ipv6[12..16]), (16 + 36, &[0x21, 0x21, 0, 36][..]));
        assert_eq!((ipv6[31], ipv6[47]), (9, 1));
    }

    #[test]
    fn header_round_trips_once_complete() {
        for (client, vip) in [("192.0.2.9", "192.0.2.1"), ("2001:db8::9", "2001:db8::1")] {
            for version in [ProxyHeader::V1, ProxyHeader::V2] {
                let flow = flow(client, vip);
                let mut bytes = header(version, &flow).to_vec();
                let len = bytes.len();
                for prefix_len in 0..len {
                    assert_eq!(
                        read(&bytes[..prefix_len]),
                        Parsed::Partial,
                        "{version:?} {prefix_len}"
                    );
                }
                bytes.extend(b"GET /");
                assert_eq!(read(&bytes), Parsed::Header(len, Some(flow)));
            }
        }
    }

    #[test]
    fn local_and_unknown_headers_have_no_flow() {
        let local = [&SIGNATURE[..], &[LOCAL, 0, 0, 3, 1, 2, 3]].concat();
        assert_eq!(read(&local), Parsed::Header(19, None));
        assert_eq!(read(&OWN), Parsed::Header(OWN.len(), None));
        assert_eq!(read(b"PROXY UNKNOWN\r\n"), Parsed::Header(15, None));
        assert_eq!(read(b"PROXY UNKNOWN ::1 ::1 1 2\r\nx"), Parsed::Header(27, None));
    }

    #[test]
    fn endpoints_may_have_different_ip_versions() {
        let mixed = flow("2001:db8::9", "192.0.2.1");
        let line = b"PROXY TCP6 2001:db8::9 ::ffff:192.0.2.1 56324 443\r\n";
        assert_eq!(header(ProxyHeader::V1, &mixed)[..], line[..]);
        for version in [ProxyHeader::V1, ProxyHeader::V2] {
            for flow in [mixed, Flow { local: mixed.remote, remote: mixed.local }] {
                let bytes = header(version, &flow);
                assert_eq!(read(&bytes), Parsed::Header(bytes.len(), Some(flow)));
            }
        }
        let ipv4 = flow("192.0.2.9", "192.0.2.1");
        for line in [
            "PROXY TCP6 ::ffff:192.0.2.9 ::ffff:192.0.2.1 56324 443\r\n",
            "PROXY TCP6 192.0.2.9 ::ffff:192.0.2.1 56324 443\r\n",
        ] {
            assert_eq!(read(line.as_bytes()), Parsed::Header(line.len(), Some(ipv4)), "{line}");
        }
    }

    #[test]
    fn invalid_headers_are_rejected_immediately() {
        let short = [&SIGNATURE[..], &[PROXY, TCP_OVER_IPV4, 0, 2, 1, 1]].concat();
        let long = [b"PROXY TCP4 ".to_vec(), vec![b'1'; 100]].concat();
        for bytes in [
            &b"GET / HTTP/1.1"[..],
            b"PROXY TCP4 192.0.2.9 ::1 1 2\r\n",
            b"PROXY TCP4 192.0.2.9 192.0.2.1 1 +2\r\n",
            b"PROXY TCP4 192.0.2.9 192.0.2.1 1 2 3\r\n",
            b"PROXY \xff\r\n",
            &short,
            &long,
        ] {
            assert_eq!(read(bytes), Parsed::Other, "{}", bytes.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            for prefix in [&b""[..], b"PROXY ", &SIGNATURE, b"PROXY TCP4 1.2.3.4 "] {
                let _ = read(&[prefix, &bytes].concat());
            }
        }
    }
}
