//! MySQL and MariaDB health check: logs in without a password, then quits. Reading only the greeting would count as a
//! broken connection, and the server blocks a host after `max_connect_errors` of those.

use super::{MAX_RESPONSE_LEN, Verdict};

/// `CLIENT_LONG_PASSWORD`, `_PROTOCOL_41`, `_SECURE_CONNECTION` and `_PLUGIN_AUTH`.
const CAPABILITIES: u32 = 0x0008_8201;
const MAX_PACKET: u32 = 1 << 24;
const UTF8: u8 = 33;
/// Size of the packet header, which holds the payload length and the sequence number.
const HEADER: usize = 4;
const OK: u8 = 0;
const ERROR: u8 = 0xff;
const SWITCH: u8 = 0xfe;
const QUIT: &[u8] = &[1, 0, 0, 0, 1];

/// Returns the messages to send: an empty one, since the server sends its greeting first; the login request; and an
/// empty password in case the server switches the authentication method.
pub fn lines(user: &str) -> Vec<Vec<u8>> {
    let login = [
        &CAPABILITIES.to_le_bytes()[..],
        &MAX_PACKET.to_le_bytes(),
        &[UTF8],
        &[0; 23],
        user.as_bytes(),
        b"\0\0mysql_native_password\0",
    ]
    .concat();
    let login = [&[login.len() as u8, (login.len() >> 8) as u8, 0, 1][..], &login].concat();
    vec![vec![], login, vec![0, 0, 0, 3]]
}

pub fn validate(message_index: usize, bytes: &[u8]) -> Verdict {
    let Some(&[a, b, c, _]) = bytes.first_chunk::<HEADER>() else { return Verdict::Wait };
    let end = HEADER + u32::from_le_bytes([a, b, c, 0]) as usize;
    if end > MAX_RESPONSE_LEN {
        return Verdict::unexpected(bytes);
    }
    let Some(packet) = bytes.get(HEADER..end) else { return Verdict::Wait };
    match (message_index, packet) {
        (_, [ERROR, _, _, text @ ..]) => {
            // The error message may be preceded by `#` and a five-character SQL state.
            let text = if text.first() == Some(&b'#') { text.get(6..) } else { Some(text) };
            Verdict::rejected(text.unwrap_or_default(), b"")
        }
        (0, [9 | 10, ..]) | (1, [SWITCH, ..]) => Verdict::Next(end),
        (1.., [OK, ..]) => Verdict::Done(Ok(()), QUIT),
        _ => Verdict::unexpected(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_unexpected, result};
    use super::*;
    use crate::checks::CheckKind;
    use crate::checks::fault::{Excerpt, Fault};

    const GREETING: &[u8] = b"\x0c\0\0\0\x0a5.5.5-10.11";
    const WELCOME: &[u8] = b"\x07\0\0\x02\0\0\0\x02\0\0\0";

    #[test]
    fn check_logs_in_and_quits() {
        let check = CheckKind::MySql { user: "check".into() };
        assert_eq!(result(&check, &[GREETING, WELCOME]), (Ok(()), QUIT));
        let auth_switch = b"\x05\0\0\x02\xfesha\0";
        assert_eq!(result(&check, &[GREETING, auth_switch, b"\x01\0\0\x04\0"]), (Ok(()), QUIT));
        let login = lines("check").remove(1);
        assert_eq!((login.len(), login[0]), (4 + 32 + 6 + 1 + 22, 61));
    }

    #[test]
    fn rejection_includes_the_error_message() {
        let check = CheckKind::MySql { user: "check".into() };
        let rejected = |text: &str| (Err(Fault::Rejected(Excerpt::new(text.as_bytes()))), &b""[..]);
        let blocked = b"\x12\0\0\0\xff\x69\x04Host is blocked";
        assert_eq!(result(&check, &[blocked]), rejected("Host is blocked"));
        let denied = b"\x16\0\0\x02\xff\x15\x04#28000Access denied";
        assert_eq!(result(&check, &[GREETING, denied]), rejected("Access denied"));
        let ssh = b"SSH-2.0-OpenSSH";
        assert_unexpected(&check, ssh);
    }
}
