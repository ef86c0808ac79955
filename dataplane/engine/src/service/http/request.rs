//! Zero-copy parser for the request head, which consists of the request line and the header fields (RFC 9112 2 to 5).
//! It is strict wherever leniency has enabled request smuggling.

use super::response::Status;
use crate::wire::http::{self, is_token, lines, parse_number, split_field, split_line};

pub const MAX_TARGET_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Get,
    Head,
    /// Any other valid token. These methods are not allowed for files.
    Other,
}

/// The request body that follows the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Body {
    None,
    /// A body with this length in bytes.
    Known(u64),
    /// A chunked body, or one announced with `Expect`.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line<'a> {
    pub method: Method,
    /// The request target, as received.
    pub target: &'a [u8],
    /// The `x` in HTTP/1.x, or `None` for HTTP/0.9, which has no headers in either direction. HTTP/0.9 is still used by
    /// health checks and for manual testing.
    pub minor_version: Option<u8>,
}

/// A well-formed request head.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    pub method: Method,
    /// The request target, as received.
    pub target: &'a [u8],
    /// The `x` in HTTP/1.x.
    pub minor_version: u8,
    pub body: Body,
    /// The validated field lines.
    fields: &'a [u8],
}

/// Returns whether a request may start with this byte.
pub fn may_begin(byte: u8) -> bool {
    is_token(&[byte])
}

impl<'a> Line<'a> {
    /// Parses the request line at the front of `bytes`. Returns `None` if the line is incomplete.
    ///
    /// # Errors
    /// Returns the error status to send if the line is invalid.
    pub fn first_of(bytes: &'a [u8]) -> Option<Result<Line<'a>, Status>> {
        bytes.contains(&b'\n').then(|| Line::parse(split_line(bytes).0))
    }

    fn parse(line: &'a [u8]) -> Result<Line<'a>, Status> {
        let (method, target, version) = http::split_request_line(line).ok_or(Status::BadRequest)?;
        let method = parse_method(method)?;
        let minor_version = match version {
            Some(version) => Some(parse_version(version)?),
            None if method == Method::Get => None,
            None => return Err(Status::BadRequest),
        };
        if target.len() > MAX_TARGET_BYTES {
            return Err(Status::UriTooLong);
        }
        if target.is_empty() || !target.iter().all(|&byte| byte > b' ' && byte != 0x7f) {
            return Err(Status::BadRequest);
        }
        Ok(Line { method, target, minor_version })
    }
}

impl<'a> Request<'a> {
    /// Creates an HTTP/0.9 request, which consists only of the request line.
    pub fn simple(target: &'a [u8]) -> Request<'a> {
        Request { method: Method::Get, target, minor_version: 0, body: Body::None, fields: &[] }
    }

    /// Parses a complete request head.
    ///
    /// # Errors
    /// Returns the error status to send. The connection must then be closed, because the start of the next request is
    /// unknown.
    pub fn parse(head: &'a [u8]) -> Result<Request<'a>, Status> {
        let (line, fields) = split_line(head);
        let Line { method, target, minor_version } = Line::parse(line)?;
        let minor_version = minor_version.ok_or(Status::BadRequest)?;
        if !lines(fields).all(|line| http::parse_field(line).is_some()) {
            return Err(Status::BadRequest);
        }
        let mut request = Request { method, target, minor_version, body: Body::None, fields };
        request.body = request.announced_body()?;
        // RFC 9112 3.2: at most one Host field is allowed, and HTTP/1.1 requires it.
        match (request.values("host").count(), minor_version) {
            (1, _) | (0, 0) => Ok(request),
            _ => Err(Status::BadRequest),
        }
    }

    /// Returns the values of all fields with this lowercase name, with surrounding whitespace trimmed.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        lines(self.fields).filter_map(split_field).filter_map(move |(field, value)| {
            field.eq_ignore_ascii_case(name.as_bytes()).then_some(value)
        })
    }

    /// Returns the value of a singleton field, or `None` if the field is absent or repeated.
    pub fn single(&self, name: &str) -> Option<&'a [u8]> {
        let mut values = self.values(name);
        values.next().filter(|_| values.next().is_none())
    }

    /// Returns the members of a list field (RFC 9110 5.6.1) across all its lines.
    pub fn list(&self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.values(name).flat_map(http::list)
    }

    /// Determines the length of the request body (RFC 9112 6.3).
    fn announced_body(&self) -> Result<Body, Status> {
        let mut known = None;
        for length in self.values("content-length") {
            let length = parse_number(length).ok_or(Status::BadRequest)?;
            if known.is_some_and(|known| known != length) {
                return Err(Status::BadRequest);
            }
            known = Some(length);
        }
        if self.values("transfer-encoding").next().is_some() {
            return Ok(Body::Other);
        }
        Ok(match known {
            None | Some(0) => Body::None,
            Some(_) if self.values("expect").next().is_some() => Body::Other,
            Some(length) => Body::Known(length),
        })
    }
}

fn parse_method(method: &[u8]) -> Result<Method, Status> {
    match method {
        b"GET" => Ok(Method::Get),
        b"HEAD" => Ok(Method::Head),
        other if is_token(other) => Ok(Method::Other),
        _ => Err(Status::BadRequest),
    }
}

fn parse_version(version: &[u8]) -> Result<u8, Status> {
    match version.strip_prefix(b"HTTP/") {
        Some([b'1', b'.', minor @ b'0'..=b'9']) => Ok(minor - b'0'),
        Some([b'0'..=b'9', b'.', b'0'..=b'9']) => Err(Status::VersionNotSupported),
        _ => Err(Status::BadRequest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::http::head_end;

    fn status(head: &str) -> Result<Method, Status> {
        Request::parse(head.as_bytes()).map(|request| request.method)
    }

    #[test]
    fn head_ends_at_the_first_empty_line() {
        assert_eq!(head_end(b"GET / HTTP/1.1\r\n\r\nrest"), Some(18));
        assert_eq!(head_end(b"a\n\nb"), Some(3));
        assert_eq!(head_end(b"a\n\r\nb"), Some(4));
        assert_eq!(head_end(b"a\r\nb: c\r\n\r"), None);
    }

    #[test]
    fn request_line_must_be_well_formed() {
        assert_eq!(status("GET / HTTP/1.1\r\nHost: a\r\n\r\n"), Ok(Method::Get));
        assert_eq!(status("HEAD / HTTP/1.0\r\n\r\n"), Ok(Method::Head));
        assert_eq!(status("get / HTTP/1.0\r\n\r\n"), Ok(Method::Other));
        assert_eq!(status("GET / HTTP/2.0\r\n\r\n"), Err(Status::VersionNotSupported));
        for line in
            ["GET /", "GET  / HTTP/1.0", "GET / HTTP/1.0 ", "GET / http/1.0", "G(T / HTTP/1.0"]
        {
            assert_eq!(status(&format!("{line}\r\n\r\n")), Err(Status::BadRequest), "{line}");
        }
    }

    #[test]
    fn request_smuggling_field_lines_are_rejected() {
        for field in ["Host : a", " folded", "no colon", ": empty", "A: b\rc", "A: b\0c"] {
            let head = format!("GET / HTTP/1.0\r\n{field}\r\n\r\n");
            assert_eq!(status(&head), Err(Status::BadRequest), "{field}");
        }
    }

    #[test]
    fn host_is_required_in_1_1_and_must_be_unique() {
        assert_eq!(status("GET / HTTP/1.1\r\n\r\n"), Err(Status::BadRequest));
        let two = "GET / HTTP/1.0\r\nHost: a\r\nhost: b\r\n\r\n";
        assert_eq!(status(two), Err(Status::BadRequest));
    }

    #[test]
    fn body_is_announced_by_length_or_coding() {
        let body = |field: &str| {
            let head = format!("GET / HTTP/1.0\r\n{field}\r\n\r\n");
            Request::parse(head.as_bytes()).map(|request| request.body)
        };
        assert_eq!(body("Content-Length: 000"), Ok(Body::None));
        assert_eq!(body("Content-Length: 1"), Ok(Body::Known(1)));
        assert_eq!(body("Content-Length: 1\r\nExpect: 100-continue"), Ok(Body::Other));
        assert_eq!(body("Transfer-Encoding: chunked"), Ok(Body::Other));
        assert_eq!(body("Content-Length: -1"), Err(Status::BadRequest));
        assert_eq!(body("Content-Length: 1\r\nContent-Length: 2"), Err(Status::BadRequest));
    }

    #[test]
    fn line_without_version_is_an_http_0_9_request() {
        let line = |text: &str| {
            let line = Line::first_of(text.as_bytes())?;
            Some(line.map(|line| (line.target.len(), line.minor_version)))
        };
        assert_eq!(line("GET /a"), None);
        assert_eq!(line("GET /a\r\n"), Some(Ok((2, None))));
        assert_eq!(line("GET /a HTTP/1.1\n"), Some(Ok((2, Some(1)))));
        assert_eq!(line("POST /a\r\n"), Some(Err(Status::BadRequest)));
        assert_eq!(line("SSH-2.0-OpenSSH_9.2\r\n"), Some(Err(Status::BadRequest)));
    }

    #[test]
    fn list_members_come_from_all_lines_of_a_field() {
        let head = b"GET / HTTP/1.0\r\nConnection: a, ,b\r\nX: y\r\nconnection:c\r\n\r\n";
        let request = Request::parse(head).unwrap();
        let members: Vec<_> = request.list("connection").collect();
        assert_eq!(members, [b"a", b"b", b"c"]);
        assert_eq!(request.single("connection"), None);
        assert_eq!(request.single("x"), Some(&b"y"[..]));
    }
}
