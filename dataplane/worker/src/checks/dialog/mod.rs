//! What a check says to a server, and what follows from the answers: a file for each protocol. The goodbyes are
//! those that the protocols ask for, so that a server neither logs a check as a broken connection nor counts it.

mod http;
mod ldap;
mod lines;
mod mysql;
mod postgres;
mod tls;

use super::config::CheckKind;
use super::fault::{Excerpt, Fault};

/// Bytes of an answer that are looked at.
pub(super) const MOST_READ: usize = 16 << 10;

/// The verdict on a server's answer so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// More has to come.
    Wait,
    /// Consume this many bytes and send the next line.
    Next(usize),
    /// The result, and the goodbye to send.
    Over(Result<(), Fault>, &'static [u8]),
}

impl Verdict {
    /// The server speaks another protocol, so it gets no goodbye.
    fn unexpected(bytes: &[u8]) -> Verdict {
        Verdict::Over(Err(Fault::Unexpected(Excerpt::new(bytes))), b"")
    }

    fn refuses(reason: &[u8], goodbye: &'static [u8]) -> Verdict {
        Verdict::Over(Err(Fault::Refuses(Excerpt::new(reason))), goodbye)
    }
}

/// The lines for the server at `address`. The first is sent as soon as the connection is open.
pub(super) fn lines(kind: &CheckKind, address: &str) -> Vec<Vec<u8>> {
    match kind {
        CheckKind::Connect => vec![],
        CheckKind::Http { method, path, host, .. } => {
            vec![http::request(method, path, host.as_deref().unwrap_or(address))]
        }
        CheckKind::Tls { host } => vec![tls::client_hello(host.as_deref())],
        CheckKind::Expect { send, .. } => vec![send.0.clone()],
        CheckKind::MySql { user } => mysql::lines(user),
        CheckKind::Postgres { user } => vec![postgres::startup(user)],
        CheckKind::Redis => vec![lines::PING.into()],
        CheckKind::Smtp => vec![vec![], lines::HELO.into()],
        CheckKind::Ldap => vec![ldap::BIND.into()],
    }
}

/// Judges `bytes`, the answer so far to line number `line`.
pub(super) fn judge(kind: &CheckKind, line: usize, bytes: &[u8]) -> Verdict {
    let turn = match kind {
        // It has nothing to say.
        CheckKind::Connect => Verdict::Wait,
        CheckKind::Http { status, .. } => http::judge(bytes, status),
        CheckKind::Tls { .. } => tls::judge(bytes),
        CheckKind::Expect { expect, .. } => {
            let expect = &expect.0;
            let found = bytes.windows(expect.len().max(1)).any(|part| part == expect);
            if found { Verdict::Over(Ok(()), b"") } else { Verdict::Wait }
        }
        CheckKind::MySql { .. } => mysql::judge(line, bytes),
        CheckKind::Postgres { .. } => postgres::judge(bytes),
        CheckKind::Redis => lines::judge_redis(bytes),
        CheckKind::Smtp => lines::judge_smtp(line, bytes),
        CheckKind::Ldap => ldap::judge(bytes),
    };
    match turn {
        Verdict::Wait if bytes.len() >= MOST_READ => Verdict::unexpected(bytes),
        turn => turn,
    }
}

/// What is wrong with an answer of which no more will come.
pub(super) fn cut_off(bytes: &[u8]) -> Fault {
    if bytes.is_empty() { Fault::Closed } else { Fault::Unexpected(Excerpt::new(bytes)) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// What follows after each byte more, and at the end.
    pub(super) fn turn(kind: &CheckKind, line: usize, answer: &[u8]) -> Verdict {
        let parts = (0..answer.len()).map(|len| judge(kind, line, &answer[..len]));
        let early = parts.into_iter().find(|turn| *turn != Verdict::Wait);
        let whole = judge(kind, line, answer);
        // What is shown of an answer grows with it.
        let shown = |turn| matches!(turn, Verdict::Over(Err(Fault::Unexpected(_)), _));
        let same = early.is_none_or(|early| early == whole || shown(early) && shown(whole));
        assert!(same, "{early:?} became {whole:?}");
        whole
    }

    /// The result of a dialog in which the server answers each line with one of these.
    pub(super) fn result(
        kind: &CheckKind,
        answers: &[&[u8]],
    ) -> (Result<(), Fault>, &'static [u8]) {
        assert!(answers.len() <= lines(kind, "").len());
        for (line, answer) in answers.iter().enumerate() {
            match turn(kind, line, answer) {
                Verdict::Over(result, goodbye) if line + 1 == answers.len() => {
                    return (result, goodbye);
                }
                Verdict::Next(len) if len == answer.len() => {}
                other => panic!("{other:?} after answer {line}"),
            }
        }
        panic!("the dialog goes on");
    }

    #[test]
    fn expected_words_may_stand_anywhere_in_the_first_bytes() {
        let redis = CheckKind::Expect { send: "PING\r\n".into(), expect: "+PONG".into() };
        assert_eq!(lines(&redis, ""), [b"PING\r\n"]);
        assert_eq!(turn(&redis, 0, b"hello\r\n+PONG"), Verdict::Over(Ok(()), b""));
        assert_eq!(turn(&redis, 0, b"-NOAUTH"), Verdict::Wait, "more may come");
        assert_eq!(cut_off(b"-NOAUTH").to_string(), "unexpected answer \"-NOAUTH\"");
        assert_eq!(cut_off(b""), Fault::Closed);
        let long = [b'x'; MOST_READ];
        assert_eq!(judge(&redis, 0, &long), Verdict::unexpected(&long));
    }

    proptest! {
        #[test]
        fn arbitrary_answers_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let user = || "a".to_owned();
            let (method, path, status) = ("GET".to_owned(), "/".to_owned(), vec![(200, 200)]);
            let beginnings: [&[u8]; 9] = [
                b"", b"HTTP/1.1 100 ", b"\x16\x03", b"\x15\x03\x03", b"\x09\0\0\0\xff", b"E\0\0\0\x09",
                b"-", b"220-", b"\x30\x0c\x02\x01\x01\x61",
            ];
            for kind in [
                CheckKind::Http { method, path, host: None, status, tls: None },
                CheckKind::Tls { host: None },
                CheckKind::MySql { user: user() },
                CheckKind::Postgres { user: user() },
                CheckKind::Redis,
                CheckKind::Smtp,
                CheckKind::Ldap,
            ] {
                for (begin, line) in beginnings.iter().flat_map(|begin| [(begin, 0), (begin, 1)]) {
                    let answer = [begin, &bytes[..]].concat();
                    if let Verdict::Next(len) = judge(&kind, line, &answer) {
                        assert!((1..=answer.len()).contains(&len));
                    }
                }
            }
        }
    }
}
