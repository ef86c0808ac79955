//! TLS health check: exchanges only the first messages of the handshake.

use super::Verdict;
use crate::checks::fault::Fault;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const SERVER_HELLO: u8 = 2;
/// Size of the record header, which holds the type, version and length (RFC 8446 5.1).
const RECORD_HEADER: usize = 5;
const WARNING: u8 = 1;
const CLOSE_NOTIFY: u8 = 0;
/// The close_notify alert that each side must send before closing (RFC 8446 6.1).
const CLOSE_NOTIFY_RECORD: &[u8] = &[ALERT, 3, 3, 0, 2, WARNING, CLOSE_NOTIFY];

/// Evaluates the response to the ClientHello, which must start with an alert or a handshake record.
pub fn validate(mut bytes: &[u8]) -> Verdict {
    loop {
        return match *bytes {
            [] | [ALERT | HANDSHAKE] => Verdict::Wait,
            [ALERT | HANDSHAKE, major, ..] if major != 3 => Verdict::unexpected(bytes),
            [HANDSHAKE, _, _, _, _, SERVER_HELLO, ..] => Verdict::Done(Ok(()), CLOSE_NOTIFY_RECORD),
            [HANDSHAKE, _, _, _, _, _, ..] => Verdict::unexpected(bytes),
            // The handshake continues after a warning, such as an unrecognized server name (RFC 6066 3).
            [ALERT, _, _, high, low, WARNING, reason, ..] if reason != CLOSE_NOTIFY => {
                let record = RECORD_HEADER + usize::from(u16::from_be_bytes([high, low]));
                bytes = bytes.get(record..).unwrap_or_default();
                continue;
            }
            [ALERT, _, _, _, _, _, reason, ..] => Verdict::Done(Err(Fault::Alert(reason)), b""),
            [ALERT | HANDSHAKE, ..] => Verdict::Wait,
            _ => Verdict::unexpected(bytes),
        };
    }
}

/// Builds a ClientHello for TLS 1.3 and 1.2 (RFC 8446 4.1.2). It offers no key share, which spares the server any
/// computation: a TLS 1.3 server responds with a ServerHello that requests one.
pub fn client_hello(host: Option<&str>) -> Vec<u8> {
    const SUITES: [u16; 12] = [
        0x1301, 0x1302, 0x1303, 0xc02b, 0xc02f, 0xc02c, 0xc030, 0xcca9, 0xcca8, 0xc013, 0x009c,
        0x002f,
    ];
    const GROUPS: [u16; 3] = [0x001d, 0x0017, 0x0018];
    const SIGNATURES: [u16; 9] =
        [0x0403, 0x0804, 0x0401, 0x0503, 0x0805, 0x0501, 0x0806, 0x0601, 0x0807];
    const VERSIONS: [u16; 2] = [0x0304, 0x0303];
    let words =
        |words: &[u16]| words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<_>>();
    let mut extensions = Vec::new();
    let mut extend = |kind: u16, body: Vec<u8>| {
        extensions.extend(kind.to_be_bytes());
        extensions.extend(with_u16_len(&body));
    };
    if let Some(host) = host {
        extend(0, with_u16_len(&[&[0][..], &with_u16_len(host.as_bytes())].concat()));
    }
    extend(10, with_u16_len(&words(&GROUPS)));
    extend(11, vec![1, 0]);
    extend(13, with_u16_len(&words(&SIGNATURES)));
    extend(43, with_u8_len(&words(&VERSIONS)));
    extend(51, with_u16_len(&[]));
    // A constant is safe here, because the handshake is abandoned after the first response.
    let random = [0x48; 32];
    let hello = [
        &[3, 3][..],
        &random,
        &with_u8_len(&[]),
        &with_u16_len(&words(&SUITES)),
        &with_u8_len(&[0]),
        &with_u16_len(&extensions),
    ]
    .concat();
    let message = [&[1, 0][..], &with_u16_len(&hello)].concat();
    [&[HANDSHAKE, 3, 1][..], &with_u16_len(&message)].concat()
}

fn with_u8_len(bytes: &[u8]) -> Vec<u8> {
    [&[bytes.len() as u8][..], bytes].concat()
}

fn with_u16_len(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes()[..], bytes].concat()
}

#[cfg(test)]
mod tests {
    use super::super::tests::validate_incrementally;
    use super::*;
    use crate::checks::CheckKind;

    #[test]
    fn server_hello_passes_and_fatal_alert_fails() {
        let verdict =
            |response: &[u8]| validate_incrementally(&CheckKind::Tls { host: None }, 0, response);
        let hello = [22, 3, 3, 0, 90, 2, 0, 0, 86];
        assert_eq!(verdict(&hello), Verdict::Done(Ok(()), CLOSE_NOTIFY_RECORD));
        assert_eq!(verdict(&[21, 3, 3, 0, 2, 2, 40]), Verdict::Done(Err(Fault::Alert(40)), b""));
        assert_eq!(verdict(&[21, 3, 3, 0, 2, 1, 0]), Verdict::Done(Err(Fault::Alert(0)), b""));
        let unknown_name = [21, 3, 3, 0, 2, 1, 112];
        assert_eq!(verdict(&unknown_name), Verdict::Wait);
        assert_eq!(
            verdict(&[&unknown_name[..], &hello].concat()),
            Verdict::Done(Ok(()), CLOSE_NOTIFY_RECORD)
        );
        assert_eq!(verdict(b"HTTP/1.1 400 Bad"), Verdict::unexpected(b"HTTP/1.1 400 Bad"));
        assert_eq!(verdict(&[22, 3, 3, 0, 90]), Verdict::Wait);
    }

    #[test]
    fn client_hello_lengths_are_consistent() {
        for host in [None, Some("db.example.org")] {
            let hello = client_hello(host);
            let number = |at: usize| usize::from(u16::from_be_bytes([hello[at], hello[at + 1]]));
            assert_eq!((number(3), number(7)), (hello.len() - 5, hello.len() - 9));
            let (session, suites) = (43, 44);
            assert_eq!(hello[session], 0);
            let extensions = suites + 2 + number(suites) + 2;
            assert_eq!(number(extensions), hello.len() - extensions - 2);
            let name = host
                .is_some_and(|host| hello.windows(host.len()).any(|part| part == host.as_bytes()));
            assert_eq!(name, host.is_some());
        }
    }
}
