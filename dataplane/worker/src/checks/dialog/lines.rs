//! Health checks for the line-based protocols Redis and SMTP.

use super::Verdict;

/// The PING command, encoded as an array because Redis proxies require that form.
pub const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
pub const HELO: &[u8] = b"HELO localhost\r\n";
const QUIT: &[u8] = b"QUIT\r\n";

pub fn validate_redis(bytes: &[u8]) -> Verdict {
    const PONG: &[u8] = b"+PONG\r\n";
    match bytes {
        [] => Verdict::Wait,
        _ if bytes.starts_with(PONG) => Verdict::Done(Ok(()), QUIT),
        _ if PONG.starts_with(bytes) => Verdict::Wait,
        [b'-', text @ ..] => match text.iter().position(|byte| *byte == b'\n') {
            Some(end) => Verdict::rejected(&text[..end], QUIT),
            None => Verdict::Wait,
        },
        _ => Verdict::unexpected(bytes),
    }
}

/// Evaluates an SMTP reply. Each line starts with the code, then a hyphen on all but the last (RFC 5321 4.2.1).
pub fn validate_smtp(message_index: usize, bytes: &[u8]) -> Verdict {
    let mut end = 0;
    loop {
        let rest = &bytes[end..];
        if !rest.iter().take(3).all(u8::is_ascii_digit) {
            return Verdict::unexpected(bytes);
        }
        let Some(len) = rest.iter().position(|byte| *byte == b'\n') else { return Verdict::Wait };
        end += len + 1;
        if rest.get(3) != Some(&b'-') {
            break;
        }
    }
    match (bytes[0], message_index) {
        (b'2', 0) => Verdict::Next(end),
        (b'2', _) => Verdict::Done(Ok(()), QUIT),
        _ => Verdict::rejected(&bytes[..end], QUIT),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_unexpected, result, validate_incrementally};
    use super::*;
    use crate::checks::CheckKind;
    use crate::checks::fault::{Excerpt, Fault};

    #[test]
    fn redis_must_reply_to_ping() {
        assert_eq!(result(&CheckKind::Redis, &[b"+PONG\r\n"]), (Ok(()), QUIT));
        let refused = Err(Fault::Rejected(Excerpt::new(b"NOAUTH Authentication required.")));
        let denied = b"-NOAUTH Authentication required.\r\n";
        assert_eq!(result(&CheckKind::Redis, &[denied]), (refused, QUIT));
        assert_unexpected(&CheckKind::Redis, b"SSH-2.0");
    }

    #[test]
    fn smtp_server_must_accept_helo() {
        let greeting = b"220-mail.example.org\r\n220 ESMTP\r\n";
        assert_eq!(result(&CheckKind::Smtp, &[greeting, b"250 mail\r\n"]), (Ok(()), QUIT));
        let busy = b"421 too busy\r\n";
        let refused = Err(Fault::Rejected(Excerpt::new(busy)));
        assert_eq!(result(&CheckKind::Smtp, &[busy]), (refused, QUIT));
        assert_eq!(result(&CheckKind::Smtp, &[greeting, busy]), (refused, QUIT));
        assert_unexpected(&CheckKind::Smtp, b"+OK POP3\r\n");
        assert_eq!(validate_incrementally(&CheckKind::Smtp, 0, b"220"), Verdict::Wait);
    }
}
