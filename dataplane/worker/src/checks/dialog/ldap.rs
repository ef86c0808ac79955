//! LDAP health check: an anonymous bind (RFC 4511 4.2) followed by an unbind.

use super::Verdict;
use crate::checks::fault::{Excerpt, Fault};

/// A BindRequest with message ID 1, protocol version 3, and an empty name and password.
pub const BIND: &[u8] = b"\x30\x0c\x02\x01\x01\x60\x07\x02\x01\x03\x04\x00\x80\x00";
const UNBIND: &[u8] = b"\x30\x05\x02\x01\x02\x42\x00";

const SEQUENCE: u8 = 0x30;
const BIND_RESPONSE: u8 = 0x61;

pub fn validate(bytes: &[u8]) -> Verdict {
    if bytes.first().is_some_and(|first| *first != SEQUENCE) {
        return Verdict::unexpected(bytes);
    }
    let Some((_, message, _)) = element(bytes) else { return Verdict::Wait };
    let Some((code, text)) = bind_response(message) else { return Verdict::unexpected(bytes) };
    match (code, text) {
        (0, _) => Verdict::Done(Ok(()), UNBIND),
        (_, b"") => {
            let code = format!("LDAP result {code}");
            Verdict::Done(Err(Fault::Rejected(Excerpt::new(code.as_bytes()))), UNBIND)
        }
        (_, text) => Verdict::rejected(text, UNBIND),
    }
}

/// Parses a BindResponse and returns its result code and diagnostic message.
fn bind_response(message: &[u8]) -> Option<(u8, &[u8])> {
    let (_, _, rest) = element(message)?;
    let (BIND_RESPONSE, response, _) = element(rest)? else { return None };
    let (_, code, rest) = element(response)?;
    let (_, _, rest) = element(rest)?;
    let (_, text, _) = element(rest)?;
    Some((*code.first()?, text))
}

/// Parses the first BER element (X.690 8.1) and returns its tag, its contents and the remaining bytes.
fn element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[kind, len], rest) = bytes.split_first_chunk()?;
    let (len, rest) = match len {
        0..0x80 => (usize::from(len), rest),
        // In the long form, the low bits give the number of length bytes.
        _ => {
            let (digits, rest) = rest.split_at_checked(usize::from(len & 0x7f))?;
            let number = digits.iter().fold(0_usize, |sum, digit| {
                sum.saturating_mul(256).saturating_add(usize::from(*digit))
            });
            (number, rest)
        }
    };
    let (body, rest) = rest.split_at_checked(len)?;
    Some((kind, body, rest))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_unexpected, result, validate_incrementally};
    use super::*;
    use crate::checks::CheckKind;

    #[test]
    fn server_must_accept_the_bind() {
        let welcome = b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\x00\x04\x00\x04\x00";
        assert_eq!(result(&CheckKind::Ldap, &[welcome]), (Ok(()), UNBIND));
        let long = b"\x30\x84\0\0\0\x10\x02\x01\x01\x61\x84\0\0\0\x07\x0a\x01\x00\x04\x00\x04\x00";
        assert_eq!(result(&CheckKind::Ldap, &[long]), (Ok(()), UNBIND));
        let refused = |text: &[u8]| (Err(Fault::Rejected(Excerpt::new(text))), UNBIND);
        let denied = b"\x30\x0e\x02\x01\x01\x61\x09\x0a\x01\x30\x04\x00\x04\x02no";
        assert_eq!(result(&CheckKind::Ldap, &[denied]), refused(b"no"));
        let denied = b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\x30\x04\x00\x04\x00";
        assert_eq!(result(&CheckKind::Ldap, &[denied]), refused(b"LDAP result 48"));
    }

    #[test]
    fn non_ldap_response_is_rejected() {
        for response in [&b"220 mail"[..], b"\x30\x03\x02\x01\x01", b"\x30\x00"] {
            assert_unexpected(&CheckKind::Ldap, response);
        }
        assert_eq!(validate_incrementally(&CheckKind::Ldap, 0, b"\x30\xff\xff\xff"), Verdict::Wait);
    }
}
