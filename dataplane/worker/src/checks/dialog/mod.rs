//! The health check protocols, one per file: what is sent to a backend and how its responses are evaluated. Each check
//! closes its session as the protocol requires, so that the backend does not log or count it as a broken connection.

mod http;
mod ldap;
mod lines;
mod mysql;
mod postgres;
mod tls;

use super::CheckKind;
use super::fault::{Excerpt, Fault};

/// Maximum number of response bytes that are examined.
pub(super) const MAX_RESPONSE_LEN: usize = 16 << 10;

/// The result of evaluating the response received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    /// Consume this many bytes and send the next message.
    Next(usize),
    /// The check is complete. Holds the result and the closing message to send.
    Done(Result<(), Fault>, &'static [u8]),
}

impl Verdict {
    /// Fails the check without a closing message, because the backend uses a different protocol.
    fn unexpected(bytes: &[u8]) -> Verdict {
        Verdict::Done(Err(Fault::Unexpected(Excerpt::new(bytes))), b"")
    }

    fn rejected(reason: &[u8], closing_message: &'static [u8]) -> Verdict {
        Verdict::Done(Err(Fault::Rejected(Excerpt::new(reason))), closing_message)
    }
}

/// Returns the messages to send to the backend at `address`. The first is sent as soon as the connection opens.
pub(super) fn lines(kind: &CheckKind, address: &str) -> Vec<Vec<u8>> {
    match kind {
        CheckKind::Connect | CheckKind::Command { .. } => vec![],
        CheckKind::Http { method, path, host, .. } => {
            vec![http::request(method, path.expose(), host.as_deref().unwrap_or(address))]
        }
        CheckKind::Tls { host } => vec![tls::client_hello(host.as_deref())],
        CheckKind::Expect { send, .. } => vec![send.expose().0.clone()],
        CheckKind::MySql { user } => mysql::lines(user),
        CheckKind::Postgres { user } => vec![postgres::startup(user)],
        CheckKind::Redis => vec![lines::PING.into()],
        CheckKind::Smtp => vec![vec![], lines::HELO.into()],
        CheckKind::Ldap => vec![ldap::BIND.into()],
    }
}

/// Evaluates `bytes`, the response received so far to the message with index `message_index`.
pub(super) fn validate(kind: &CheckKind, message_index: usize, bytes: &[u8]) -> Verdict {
    let verdict = match kind {
        // These checks exchange no data.
        CheckKind::Connect | CheckKind::Command { .. } => Verdict::Wait,
        CheckKind::Http { status, .. } => http::validate(bytes, status),
        CheckKind::Tls { .. } => tls::validate(bytes),
        CheckKind::Expect { expect, .. } => {
            let expect = &expect.0;
            let found = bytes.windows(expect.len().max(1)).any(|part| part == expect);
            if found { Verdict::Done(Ok(()), b"") } else { Verdict::Wait }
        }
        CheckKind::MySql { .. } => mysql::validate(message_index, bytes),
        CheckKind::Postgres { .. } => postgres::validate(bytes),
        CheckKind::Redis => lines::validate_redis(bytes),
        CheckKind::Smtp => lines::validate_smtp(message_index, bytes),
        CheckKind::Ldap => ldap::validate(bytes),
    };
    match verdict {
        Verdict::Wait if bytes.len() >= MAX_RESPONSE_LEN => Verdict::unexpected(bytes),
        verdict => verdict,
    }
}

/// Returns the fault for a response that was still incomplete when the connection closed.
pub(super) fn truncated(bytes: &[u8]) -> Fault {
    if bytes.is_empty() { Fault::Closed } else { Fault::Unexpected(Excerpt::new(bytes)) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Evaluates every prefix of `response`, checks that the verdicts are consistent, and returns the final one.
    pub(super) fn validate_incrementally(
        kind: &CheckKind,
        line: usize,
        response: &[u8],
    ) -> Verdict {
        let parts = (0..response.len()).map(|len| validate(kind, line, &response[..len]));
        let early = parts.into_iter().find(|verdict| *verdict != Verdict::Wait);
        let whole = validate(kind, line, response);
        // The excerpt in the fault grows with the response, so only the variant can be compared.
        let is_unexpected =
            |verdict| matches!(verdict, Verdict::Done(Err(Fault::Unexpected(_)), _));
        let same = early
            .is_none_or(|early| early == whole || is_unexpected(early) && is_unexpected(whole));
        assert!(same, "the verdict changed from {early:?} to {whole:?}");
        whole
    }

    #[track_caller]
    pub(super) fn assert_unexpected(kind: &CheckKind, response: &[u8]) {
        assert_eq!(validate_incrementally(kind, 0, response), Verdict::unexpected(response));
    }

    /// Returns the result of a check in which the backend replies to each message with the next of `responses`.
    pub(super) fn result(
        kind: &CheckKind,
        responses: &[&[u8]],
    ) -> (Result<(), Fault>, &'static [u8]) {
        assert!(responses.len() <= lines(kind, "").len());
        for (line, response) in responses.iter().enumerate() {
            match validate_incrementally(kind, line, response) {
                Verdict::Done(result, goodbye) if line + 1 == responses.len() => {
                    return (result, goodbye);
                }
                Verdict::Next(len) if len == response.len() => {}
                other => panic!("unexpected verdict {other:?} after response {line}"),
            }
        }
        panic!("the check did not complete after the last response");
    }

    #[test]
    fn expected_string_matches_anywhere_within_the_read_limit() {
        let redis = CheckKind::Expect { send: "PING\r\n".into(), expect: "+PONG".into() };
        assert_eq!(lines(&redis, ""), [b"PING\r\n"]);
        assert_eq!(
            validate_incrementally(&redis, 0, b"hello\r\n+PONG"),
            Verdict::Done(Ok(()), b"")
        );
        assert_eq!(
            validate_incrementally(&redis, 0, b"-NOAUTH"),
            Verdict::Wait,
            "the expected string may still arrive"
        );
        assert_eq!(truncated(b"-NOAUTH").to_string(), "unexpected response \"-NOAUTH\"");
        assert_eq!(truncated(b""), Fault::Closed);
        let long = [b'x'; MAX_RESPONSE_LEN];
        assert_eq!(validate(&redis, 0, &long), Verdict::unexpected(&long));
    }

    proptest! {
        #[test]
        fn arbitrary_responses_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let user = || "a".to_owned();
            let (method, path, status) = ("GET".to_owned(), "/".to_owned(), vec![(200, 200)]);
            let beginnings: [&[u8]; 9] = [
                b"", b"HTTP/1.1 100 ", b"\x16\x03", b"\x15\x03\x03", b"\x09\0\0\0\xff", b"E\0\0\0\x09",
                b"-", b"220-", b"\x30\x0c\x02\x01\x01\x61",
            ];
            for kind in [
                CheckKind::Http { method, path: contract::Credential::new(path), host: None, status, tls: None },
                CheckKind::Tls { host: None },
                CheckKind::MySql { user: user() },
                CheckKind::Postgres { user: user() },
                CheckKind::Redis,
                CheckKind::Smtp,
                CheckKind::Ldap,
            ] {
                for (begin, line) in beginnings.iter().flat_map(|begin| [(begin, 0), (begin, 1)]) {
                    let response = [begin, &bytes[..]].concat();
                    if let Verdict::Next(len) = validate(&kind, line, &response) {
                        assert!((1..=response.len()).contains(&len));
                    }
                }
            }
        }
    }
}
