//! Extracts the server name from a TLS ClientHello (RFC 8446 4.1.2, RFC 6066 3). The handshake is only inspected, never
//! terminated, so the connection's keys stay with the backend.

/// The maximum length of a ClientHello that is parsed, including record headers.
pub const MAX_LEN: usize = 16 * 1024;

const HANDSHAKE_RECORD: u8 = 22;
const RECORD_HEADER_LEN: usize = 5;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: u16 = 0;
const HOST_NAME: u8 = 0;

/// The result of parsing a client's first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hello<'a> {
    Partial,
    /// A ClientHello with this server name, which is empty if the client sent none.
    Server(&'a str),
    /// The data is not a valid ClientHello.
    Other,
}

/// Parses a client's first bytes. A ClientHello may span several records, whose headers are removed from `bytes` in
/// place.
#[must_use]
pub fn read(bytes: &mut [u8]) -> Hello<'_> {
    let (mut from, mut len) = (0, 0);
    loop {
        if message_len(&bytes[..len]).is_some_and(|needed| len >= needed) {
            break;
        }
        let Some(&[kind, major, _, high, low]) = bytes[from..].first_chunk::<RECORD_HEADER_LEN>()
        else {
            let is_tls = bytes.get(from).is_none_or(|&kind| kind == HANDSHAKE_RECORD)
                && bytes.get(from + 1).is_none_or(|&major| major == 3);
            return if is_tls { Hello::Partial } else { Hello::Other };
        };
        let record = usize::from(u16::from_be_bytes([high, low]));
        if kind != HANDSHAKE_RECORD || major != 3 || record == 0 {
            return Hello::Other;
        }
        from += RECORD_HEADER_LEN;
        let available = record.min(bytes.len() - from);
        bytes.copy_within(from..from + available, len);
        (from, len) = (from + available, len + available);
        if len > 0 && bytes[0] != CLIENT_HELLO {
            return Hello::Other;
        }
        if available < record && message_len(&bytes[..len]).is_none_or(|needed| len < needed) {
            return Hello::Partial;
        }
    }
    let message = &bytes[..message_len(&bytes[..len]).unwrap_or(len)];
    server_name(message).map_or(Hello::Other, Hello::Server)
}

/// Returns the length of the handshake message at the start of `message`, including its header.
fn message_len(message: &[u8]) -> Option<usize> {
    let &[_, a, b, c] = message.first_chunk()?;
    Some(4 + u32::from_be_bytes([0, a, b, c]) as usize)
}

/// Returns the server name in a complete ClientHello, an empty string if there is none, or `None` if it is malformed.
fn server_name(message: &[u8]) -> Option<&str> {
    let mut rest = Cursor(message.get(4..)?);
    let (_version, _random) = (rest.take(2)?, rest.take(32)?);
    let session = rest.read_u8()?;
    rest.take(session.into())?;
    let ciphers = rest.read_u16()?;
    rest.take(ciphers.into())?;
    let compressions = rest.read_u8()?;
    rest.take(compressions.into())?;
    if rest.0.is_empty() {
        return Some("");
    }
    let len = rest.read_u16()?;
    let mut extensions = Cursor(rest.take(len.into())?);
    while !extensions.0.is_empty() {
        let (kind, len) = (extensions.read_u16()?, extensions.read_u16()?);
        let mut extension = Cursor(extensions.take(len.into())?);
        if kind != SERVER_NAME {
            continue;
        }
        let len = extension.read_u16()?;
        let mut names = Cursor(extension.take(len.into())?);
        while !names.0.is_empty() {
            let (kind, len) = (names.read_u8()?, names.read_u16()?);
            let name = names.take(len.into())?;
            if kind == HOST_NAME {
                return std::str::from_utf8(name).ok().filter(|name| name.is_ascii());
            }
        }
    }
    Some("")
}

struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, n: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(n)?;
        self.0 = rest;
        Some(taken)
    }

    fn read_u8(&mut self) -> Option<u8> {
        self.take(1).map(|taken| taken[0])
    }

    fn read_u16(&mut self) -> Option<u16> {
        self.take(2).map(|taken| u16::from_be_bytes([taken[0], taken[1]]))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds a ClientHello handshake message with these extensions.
    fn message(extensions: &[(u16, Vec<u8>)]) -> Vec<u8> {
        let mut list = Vec::new();
        for (kind, body) in extensions {
            list.extend(kind.to_be_bytes());
            list.extend((body.len() as u16).to_be_bytes());
            list.extend(body);
        }
        let mut body = vec![3, 3];
        body.extend([7; 32]);
        body.extend([2, 9, 9]); // session
        body.extend([0, 4, 0x13, 1, 0x13, 2]); // ciphers
        body.extend([1, 0]); // compression
        body.extend((list.len() as u16).to_be_bytes());
        body.extend(list);
        let len = (body.len() as u32).to_be_bytes();
        [&[CLIENT_HELLO], &len[1..], &body].concat()
    }

    fn server_name_extension(name: &str) -> (u16, Vec<u8>) {
        let len = name.len() as u16;
        let entry = [&[HOST_NAME][..], &len.to_be_bytes(), name.as_bytes()].concat();
        (SERVER_NAME, [&(len + 3).to_be_bytes()[..], &entry].concat())
    }

    /// Splits a message into records of at most `size` bytes.
    fn records(message: &[u8], size: usize) -> Vec<u8> {
        let record = |part: &[u8]| {
            let len = (part.len() as u16).to_be_bytes();
            [&[HANDSHAKE_RECORD, 3, 1][..], &len, part].concat()
        };
        message.chunks(size).flat_map(record).collect()
    }

    #[test]
    fn name_is_found_across_records_and_segments() {
        let keys = (51, vec![5; 1200]);
        let whole = message(&[keys, server_name_extension("api.example.org"), (43, vec![2, 3, 4])]);
        for size in [1, 3, 100, 1300, 16_000] {
            let bytes = records(&whole, size);
            assert_eq!(read(&mut bytes.clone()), Hello::Server("api.example.org"), "{size}");
            for len in [0, 1, 4, 5, 6, 9, bytes.len() / 2, bytes.len() - 1] {
                assert_eq!(read(&mut bytes[..len].to_vec()), Hello::Partial, "{size} {len}");
            }
        }
        let mut more = records(&whole, 16_000);
        more.extend([20, 3, 3, 0, 1, 1]);
        assert_eq!(
            read(&mut more),
            Hello::Server("api.example.org"),
            "trailing records should be ignored"
        );
    }

    #[test]
    fn server_name_is_optional() {
        assert_eq!(read(&mut records(&message(&[(51, vec![5; 40])]), 100)), Hello::Server(""));
    }

    #[test]
    fn other_protocols_are_detected_from_first_bytes() {
        for first in ["GET / HTTP/1.1\r\n", "S", "SSH-2.0-x\r\n", "\x16\x01"] {
            assert_eq!(read(&mut first.as_bytes().to_vec()), Hello::Other, "{first:?}");
        }
        let mut corrupted = message(&[server_name_extension("a")]);
        let at = corrupted.len() - 3;
        corrupted[at] = 200;
        assert_eq!(
            read(&mut records(&corrupted, 1000)),
            Hello::Other,
            "inconsistent lengths should be rejected"
        );
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..300), at in 0_usize..120) {
            let _ = read(&mut bytes);
            let mut hello = records(&message(&[server_name_extension("a.b"), (1, vec![1; 9])]), 60);
            let index = at.min(hello.len() - 1);
            hello[index] = bytes.first().copied().unwrap_or(0xff);
            let _ = read(&mut hello);
        }
    }
}
