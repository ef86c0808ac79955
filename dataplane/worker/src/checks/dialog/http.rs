//! HTTP health check: sends one request and evaluates the status code of the response.

use super::Verdict;
use crate::checks::fault::Fault;

pub fn request(method: &str, path: &str, host: &str) -> Vec<u8> {
    format!(
        "{method} {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: holdfast\r\nAccept: */*\r\n\
         Connection: close\r\n\r\n"
    )
    .into_bytes()
}

/// Unlike the other 1xx responses (RFC 9110 15.2), 101 is not followed by a final response.
const SWITCHING_PROTOCOLS: u16 = 101;

/// Evaluates the status line (RFC 9112 4), such as `HTTP/1.1 200`. Interim responses are skipped.
pub fn validate(mut bytes: &[u8], accepted: &[(u16, u16)]) -> Verdict {
    loop {
        // Only the status code matters, so errors after it are ignored and no headers are stored.
        let mut response = httparse::Response::new(&mut []);
        let parsed = response.parse(bytes);
        let Some(status) = response.code else {
            return if parsed.is_ok() { Verdict::Wait } else { Verdict::unexpected(bytes) };
        };
        if accepted.iter().any(|(first, last)| (*first..=*last).contains(&status)) {
            return Verdict::Done(Ok(()), b"");
        }
        if status == SWITCHING_PROTOCOLS || !(100..200).contains(&status) {
            return Verdict::Done(Err(Fault::Status(status)), b"");
        }
        let Some(end) = bytes.windows(4).position(|four| four == b"\r\n\r\n") else {
            return Verdict::Wait;
        };
        bytes = &bytes[end + 4..];
    }
}

#[cfg(test)]
mod tests {
    use super::super::lines;
    use super::super::tests::{assert_unexpected, validate_incrementally};
    use super::*;
    use crate::checks::CheckKind;

    const DEFAULT: &[(u16, u16)] = &[(200, 399)];
    const PASSED: Verdict = Verdict::Done(Ok(()), b"");

    fn http(host: Option<&str>, status: &[(u16, u16)]) -> CheckKind {
        let (method, path, host) = ("GET".into(), "/a".into(), host.map(str::to_owned));
        CheckKind::Http { method, path, host, status: status.into(), tls: None }
    }

    fn failed(status: u16) -> Verdict {
        Verdict::Done(Err(Fault::Status(status)), b"")
    }

    fn verdict(accepted: &[(u16, u16)], response: &[u8]) -> Verdict {
        validate_incrementally(&http(None, accepted), 0, response)
    }

    #[test]
    fn status_code_determines_the_result() {
        assert_eq!(verdict(DEFAULT, b"HTTP/1.1 200 OK\r\n"), PASSED);
        assert_eq!(verdict(DEFAULT, b"HTTP/1.0 399"), PASSED);
        assert_eq!(verdict(DEFAULT, b"HTTP/1.1 503 Service Unavailable"), failed(503));
        assert_eq!(verdict(&[(200, 200), (500, 599)], b"HTTP/1.1 503 "), PASSED);
        assert_unexpected(&http(None, DEFAULT), b"SSH-2.0-x");
        assert_eq!(verdict(DEFAULT, b"HTTP/1.1 20"), Verdict::Wait);
    }

    #[test]
    fn reason_phrase_and_headers_are_not_validated() {
        for rest in ["", "\n", "OK", " \0", " OK\r\nA: b\r\nC: d", " OK\r\nno colon"] {
            let response = format!("HTTP/1.1 103{rest}\r\n\r\nHTTP/1.1 200{rest}");
            assert_eq!(verdict(&[(200, 200)], response.as_bytes()), PASSED, "{response:?}");
        }
    }

    #[test]
    fn interim_responses_are_skipped() {
        let hints = b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n".to_vec();
        assert_eq!(verdict(DEFAULT, &hints), Verdict::Wait);
        let whole = [&hints[..], b"HTTP/1.1 100 Continue\r\n\r\n", b"HTTP/1.1 200 OK"].concat();
        assert_eq!(verdict(DEFAULT, &whole), PASSED);
        let whole = [&hints[..], b"HTTP/1.1 500 No"].concat();
        assert_eq!(verdict(DEFAULT, &whole), failed(500));
        assert_eq!(verdict(DEFAULT, b"HTTP/1.1 101 Switching Protocols\r\n"), failed(101));
        assert_eq!(verdict(&[(101, 101)], b"HTTP/1.1 101 "), PASSED);
    }

    #[test]
    fn host_header_defaults_to_the_backend_address() {
        let text = |kind| String::from_utf8(lines(&kind, "10.0.5.11:8008").remove(0)).unwrap();
        let default = text(http(None, &[]));
        assert!(default.starts_with("GET /a HTTP/1.1\r\nHost: 10.0.5.11:8008\r\n"), "{default}");
        assert!(default.ends_with("\r\nConnection: close\r\n\r\n"), "{default}");
        let named = text(http(Some("db"), &[]));
        assert!(named.starts_with("GET /a HTTP/1.1\r\nHost: db\r\n"), "{named}");
    }
}
