//! PostgreSQL health check: starts a login. The check passes if the server accepts it or requests a password.

use super::{MAX_RESPONSE_LEN, Verdict};

/// Protocol version 3.0.
const VERSION: [u8; 4] = [0, 3, 0, 0];
/// Size of the message header, which holds the type and the length.
const HEADER: usize = 5;
const TERMINATE: &[u8] = b"X\0\0\0\x04";

pub fn startup(user: &str) -> Vec<u8> {
    let message = [&VERSION[..], b"user\0", user.as_bytes(), b"\0\0"].concat();
    let len = message.len() as u32 + 4;
    [&len.to_be_bytes()[..], &message].concat()
}

pub fn validate(bytes: &[u8]) -> Verdict {
    match *bytes {
        [] => Verdict::Wait,
        [b'R', _, _, _, _, 0, 0, 0, 0, ..] => Verdict::Done(Ok(()), TERMINATE),
        // A server that is waiting for a password logs any other message as an error, but not a silent close.
        [b'R', _, _, _, _, _, _, _, _, ..] => Verdict::Done(Ok(()), b""),
        [b'E', a, b, c, d, ..] => {
            let end = 1 + u32::from_be_bytes([a, b, c, d]) as usize;
            if end > MAX_RESPONSE_LEN {
                // A server that fails to fork a process for the connection sends an unframed error string.
                let complete = bytes.contains(&0);
                return if complete {
                    Verdict::rejected(field(&bytes[1..]), b"")
                } else {
                    Verdict::Wait
                };
            }
            let Some(mut fields) = bytes.get(HEADER..end) else { return Verdict::Wait };
            while let [kind, rest @ ..] = fields {
                let value = field(rest);
                if *kind == b'M' {
                    return Verdict::rejected(value, b"");
                }
                fields = rest.get(value.len() + 1..).unwrap_or_default();
            }
            Verdict::unexpected(bytes)
        }
        [b'R' | b'E', ..] => Verdict::Wait,
        _ => Verdict::unexpected(bytes),
    }
}

/// Returns the bytes up to the first NUL terminator.
fn field(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_unexpected, result};
    use super::*;
    use crate::checks::CheckKind;
    use crate::checks::fault::{Excerpt, Fault};

    #[test]
    fn password_request_passes_the_check() {
        let check = CheckKind::Postgres { user: "check".into() };
        assert_eq!(startup("check"), b"\0\0\0\x14\0\x03\0\0user\0check\0\0");
        assert_eq!(result(&check, &[b"R\0\0\0\x08\0\0\0\0S"]), (Ok(()), TERMINATE));
        assert_eq!(result(&check, &[b"R\0\0\0\x0c\0\0\0\x05salt"]), (Ok(()), &b""[..]));
    }

    #[test]
    fn rejection_includes_the_error_message() {
        let check = CheckKind::Postgres { user: "check".into() };
        let rejected = |text: &str| (Err(Fault::Rejected(Excerpt::new(text.as_bytes()))), &b""[..]);
        let error = b"E\0\0\0\x17SFATAL\0C57P03\0Mno\0\0";
        assert_eq!(result(&check, &[error]), rejected("no"));
        assert_eq!(result(&check, &[b"Ecould not fork\n\0"]), rejected("could not fork"));
        assert_unexpected(&check, b"HTTP/1.1");
    }
}
