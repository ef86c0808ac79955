//! Reads the name servers and query options from `/etc/resolv.conf` in the same way as glibc (see `res_vinit_1` in
//! resolv/res_init.c, and resolv.conf(5)).

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
    time::Duration,
};

const PATH: &str = "/etc/resolv.conf";
const PORT: u16 = 53;
/// Any name servers beyond this number are ignored.
const MAX_SERVERS: usize = 3;
const MAX_TIMEOUT_S: u64 = 30;
const MAX_ROUNDS: u64 = 5;

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Resolver {
    /// The name servers, in the order in which they are queried.
    pub servers: Vec<SocketAddr>,
    /// Whether no name server is configured, in which case localhost is used, as in glibc.
    pub is_fallback: bool,
    /// Time allowed for each name server to respond.
    pub timeout: Duration,
    /// Number of times each name server is tried. The minimum is two, because a datagram may be lost.
    pub rounds: u64,
    /// Whether to use only TCP.
    pub tcp: bool,
    pub search: Vec<String>,
    /// A name with fewer dots is tried in the search domains first.
    pub ndots: u64,
    /// The content of `/etc/hosts`.
    pub hosts: String,
}

impl Resolver {
    pub fn from_system() -> Resolver {
        let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        Resolver {
            hosts: read("/etc/hosts"),
            ..Resolver::parse(&read(PATH), read("/proc/sys/kernel/hostname").trim())
        }
    }

    /// Parses resolv.conf, ignoring unrecognized lines and any text after a value.
    pub fn parse(text: &str, hostname: &str) -> Resolver {
        let mut resolver = Resolver {
            timeout: Duration::from_secs(5),
            rounds: 2,
            search: Vec::from_iter(hostname.split_once('.').map(|(_, domain)| domain.into())),
            ndots: 1,
            ..Resolver::default()
        };
        for line in text.lines() {
            let (keyword, rest) = line.split_once([' ', '\t']).unwrap_or((line, ""));
            let mut words = rest.split_ascii_whitespace();
            match keyword {
                "nameserver" => resolver.servers.extend(words.next().and_then(server)),
                "domain" => resolver.search = words.take(1).map(Into::into).collect(),
                "search" => {
                    resolver.search = words
                        .take_while(|word| !word.starts_with(['#', ';']))
                        .map(Into::into)
                        .collect();
                }
                "options" => words.for_each(|word| resolver.set(word)),
                _ => {}
            }
        }
        resolver.servers.truncate(MAX_SERVERS);
        if resolver.servers.is_empty() {
            resolver.is_fallback = true;
            resolver.servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        resolver
    }

    fn set(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        match (name, value.parse::<u64>()) {
            ("timeout", Ok(s)) => self.timeout = Duration::from_secs(s.clamp(1, MAX_TIMEOUT_S)),
            ("attempts", Ok(rounds)) => self.rounds = rounds.clamp(2, MAX_ROUNDS),
            ("ndots", Ok(ndots)) => self.ndots = ndots,
            ("use-vc", _) => self.tcp = true,
            _ => {}
        }
    }
}

/// Parses a name server address. A link-local address is followed by its interface, as in `fe80::1%eth0`.
fn server(text: &str) -> Option<SocketAddr> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Some((ip, PORT).into());
    }
    let (ip, interface) = text.split_once('%')?;
    let ip: Ipv6Addr = ip.parse().ok()?;
    let index = || {
        let file = format!("/sys/class/net/{interface}/ifindex");
        let is_name = !interface.contains('/');
        fs::read_to_string(file).ok().filter(|_| is_name)?.trim().parse().ok()
    };
    let scope = interface.parse().ok().or_else(index)?;
    Some(SocketAddrV6::new(ip, PORT, 0, scope).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(text: &str) -> Vec<String> {
        let resolver = Resolver::parse(text, "");
        assert_eq!(resolver.is_fallback, resolver.servers == ["127.0.0.1:53".parse().unwrap()]);
        resolver.servers.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn parses_name_servers_from_irregular_files() {
        for (text, expected) in [
            (
                "nameserver 10.0.0.1 # office\nnameserver 10.0.0.2\n",
                &["10.0.0.1:53", "10.0.0.2:53"][..],
            ),
            ("search example.org\nwhatever 7\nnameserver\t10.0.0.1", &["10.0.0.1:53"]),
            ("nameserver 10.0.0.1\r\noptions edns0\r\n", &["10.0.0.1:53"]),
            ("nameserver ::1\nnameserver fe80::1%lo\n", &["[::1]:53", "[fe80::1%1]:53"]),
            ("nameserver dns.example.org\nnameserver 10.0.0.1", &["10.0.0.1:53"]),
            (
                "nameserver 10.0.0.1\nnameserver 10.0.0.2\nnameserver 10.0.0.3\nnameserver 10.0.0.4",
                &["10.0.0.1:53", "10.0.0.2:53", "10.0.0.3:53"],
            ),
        ] {
            assert_eq!(servers(text), expected, "{text:?}");
        }
    }

    #[test]
    fn falls_back_to_localhost_without_name_servers() {
        for text in
            ["", "# nameserver 10.0.0.1", ";nameserver 10.0.0.1", "nameserver", "nameserver x%../x"]
        {
            assert_eq!(servers(text), ["127.0.0.1:53"], "{text:?}");
        }
    }

    #[test]
    fn options_are_clamped_to_glibc_limits() {
        let options = |text: &str| {
            let resolver = Resolver::parse(&format!("options {text}"), "");
            (resolver.timeout.as_secs(), resolver.rounds, resolver.tcp)
        };
        assert_eq!(options("ndots:5 timeout:x"), (5, 2, false));
        assert_eq!(options("timeout:2 attempts:3 rotate use-vc"), (2, 3, true));
        assert_eq!(options("timeout:0 attempts:1"), (1, 2, false));
        assert_eq!(options("timeout:900 attempts:900"), (30, 5, false));
    }
}
