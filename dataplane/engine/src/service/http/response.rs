//! Formats response heads on the stack (RFC 9112 4, RFC 9110 8 and 15). Error responses repeat their status as a short
//! text body, which helps with manual testing.

use std::fmt;

use arrayvec::ArrayString;

use super::condition::Parts;
use crate::content::{Content, FileId, FileInfo};

/// The maximum length of a response head, including the body of an error response.
pub const MAX_RESPONSE_HEAD: usize = 1024;
/// The maximum length of a redirect target, including the query.
pub const MAX_LOCATION: usize = 700;

pub type Location = ArrayString<MAX_LOCATION>;

/// Status codes that this server sends (RFC 9110 15, RFC 6585 5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// 200
    Ok,
    /// 206
    PartialContent,
    /// 301
    MovedPermanently,
    /// 304
    NotModified,
    /// 400
    BadRequest,
    /// 404
    NotFound,
    /// 405
    MethodNotAllowed,
    /// 408
    RequestTimeout,
    /// 412
    PreconditionFailed,
    /// 414
    UriTooLong,
    /// 416
    RangeNotSatisfiable,
    /// 431
    HeadTooLarge,
    /// 505
    VersionNotSupported,
}

impl Status {
    /// Returns the status code and reason phrase.
    fn line(self) -> &'static str {
        match self {
            Status::Ok => "200 OK",
            Status::PartialContent => "206 Partial Content",
            Status::MovedPermanently => "301 Moved Permanently",
            Status::NotModified => "304 Not Modified",
            Status::BadRequest => "400 Bad Request",
            Status::NotFound => "404 Not Found",
            Status::MethodNotAllowed => "405 Method Not Allowed",
            Status::RequestTimeout => "408 Request Timeout",
            Status::PreconditionFailed => "412 Precondition Failed",
            Status::UriTooLong => "414 URI Too Long",
            Status::RangeNotSatisfiable => "416 Range Not Satisfiable",
            Status::HeadTooLarge => "431 Request Header Fields Too Large",
            Status::VersionNotSupported => "505 HTTP Version Not Supported",
        }
    }

    /// Returns whether the response describes the file rather than an error.
    fn describes_file(self) -> bool {
        matches!(self, Status::Ok | Status::PartialContent | Status::NotModified)
    }
}

/// What happens to the connection after the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connection {
    /// The connection stays open, which is the default in HTTP/1.1.
    Persistent,
    /// The connection stays open, which requires a header field in HTTP/1.0.
    KeepAlive,
    Close,
}

/// A response that has not been serialized yet.
#[derive(Debug, Clone)]
pub struct Response {
    pub status: Status,
    /// The requested file, if it exists.
    pub file: Option<FileId>,
    /// The offset and length of the file range to send.
    pub part: (u64, u64),
    /// The ranges of a multipart response. If not empty, they are sent instead of `part`.
    pub parts: Parts,
    /// The target of a redirect. Boxed because it is rare and long.
    pub location: Option<Box<Location>>,
    /// Whether to omit the body, as for a HEAD request.
    pub head_only: bool,
    /// Whether to send only the file or error text, without a head, as in HTTP/0.9.
    pub bare: bool,
    /// What happens to the connection after the response.
    pub connection: Connection,
}

impl Response {
    /// Creates the response to a well-formed request that cannot be fulfilled.
    pub fn error(status: Status, head_only: bool, connection: Connection) -> Response {
        Response {
            status,
            file: None,
            part: (0, 0),
            parts: Parts::new(),
            location: None,
            head_only,
            bare: false,
            connection,
        }
    }

    /// Creates the response to a malformed request, which closes the connection.
    pub fn refusal(status: Status) -> Response {
        Response::error(status, false, Connection::Close)
    }

    /// Returns the file, offset and nonzero length of the body that follows the head.
    pub fn body(&self) -> Option<(FileId, u64, u64)> {
        let sends = matches!(self.status, Status::Ok | Status::PartialContent) && !self.head_only;
        let (offset, len) = self.part;
        self.file.filter(|_| sends && len > 0).map(|file| (file, offset, len))
    }

    /// Returns the head including its empty line, followed by the error text if there is one.
    pub fn head(&self, content: &Content) -> ArrayString<MAX_RESPONSE_HEAD> {
        let mut head = ArrayString::new();
        let written = if self.bare {
            self.write_text(&mut head)
        } else {
            self.write_head(&mut head, content)
        };
        written.expect("every field's length is bounded");
        head
    }

    /// Writes the text of an HTTP/0.9 response. There is no head, so only errors produce output.
    fn write_text(&self, head: &mut impl fmt::Write) -> fmt::Result {
        if self.status == Status::Ok { Ok(()) } else { writeln!(head, "{}", self.status.line()) }
    }

    /// Returns the text that precedes part `number` (RFC 9110 14.6). For part 0 this includes the response head. The
    /// number after the last part yields the closing delimiter.
    pub fn before_part(&self, number: usize, content: &Content) -> ArrayString<MAX_RESPONSE_HEAD> {
        let mut text = if number == 0 { self.head(content) } else { ArrayString::new() };
        self.file
            .map_or(Ok(()), |file| self.write_delimiter(&mut text, content, file, number))
            .expect("every field's length is bounded");
        text
    }

    fn write_delimiter(
        &self,
        text: &mut impl fmt::Write,
        content: &Content,
        file: FileId,
        number: usize,
    ) -> fmt::Result {
        let boundary = boundary(content.info(file));
        let Some((offset, len)) = self.parts.get(number) else {
            return write!(text, "\r\n--{boundary}--\r\n");
        };
        let (media_type, size) = (content.media_type(file), content.info(file).size);
        write!(text, "\r\n--{boundary}\r\nContent-Type: {media_type}\r\n")?;
        write!(text, "Content-Range: bytes {offset}-{}/{size}\r\n\r\n", offset + len - 1)
    }

    /// Returns the total length of all parts and their delimiters.
    fn length_of_parts(&self, content: &Content, file: FileId) -> u64 {
        let delimiters = (0..=self.parts.len()).map(|number| {
            let mut text = ArrayString::<MAX_RESPONSE_HEAD>::new();
            let written = self.write_delimiter(&mut text, content, file, number);
            written.expect("every field's length is bounded");
            text.len() as u64
        });
        delimiters.chain(self.parts.iter().map(|(_, len)| *len)).sum()
    }

    fn write_head(&self, head: &mut impl fmt::Write, content: &Content) -> fmt::Result {
        let line = self.status.line();
        write!(head, "HTTP/1.1 {line}\r\n")?;
        match self.connection {
            Connection::Persistent => {}
            Connection::KeepAlive => head.write_str("Connection: keep-alive\r\n")?,
            Connection::Close => head.write_str("Connection: close\r\n")?,
        }
        match self.file {
            Some(file) if self.status.describes_file() => {
                self.write_file_fields(head, content, file)?;
                return head.write_str("\r\n");
            }
            Some(file) if self.status == Status::RangeNotSatisfiable => {
                write!(head, "Content-Range: bytes */{}\r\n", content.info(file).size)?;
            }
            _ => {}
        }
        if let Some(location) = &self.location {
            write!(head, "Location: {location}\r\n")?;
        }
        if self.status == Status::MethodNotAllowed {
            head.write_str("Allow: GET, HEAD\r\n")?;
        }
        let len = line.len() + 1;
        write!(head, "Content-Type: text/plain\r\nContent-Length: {len}\r\n\r\n")?;
        if self.head_only { Ok(()) } else { writeln!(head, "{line}") }
    }

    fn write_file_fields(
        &self,
        head: &mut impl fmt::Write,
        content: &Content,
        file: FileId,
    ) -> fmt::Result {
        let FileInfo { size, etag, last_modified, .. } = content.info(file);
        write!(head, "ETag: {etag}\r\nLast-Modified: {last_modified}\r\n")?;
        head.write_str("Accept-Ranges: bytes\r\n")?;
        // RFC 9110 15.4.5: a 304 response contains only the fields that a cache needs.
        if self.status == Status::NotModified {
            return Ok(());
        }
        if !self.parts.is_empty() {
            let boundary = boundary(content.info(file));
            write!(head, "Content-Type: multipart/byteranges; boundary={boundary}\r\n")?;
            let len = self.length_of_parts(content, file);
            return write!(head, "Content-Length: {len}\r\n");
        }
        let (offset, len) = self.part;
        if self.status == Status::PartialContent {
            write!(head, "Content-Range: bytes {offset}-{}/{size}\r\n", offset + len - 1)?;
        }
        let media_type = content.media_type(file);
        write!(head, "Content-Type: {media_type}\r\nContent-Length: {len}\r\n")
    }
}

/// Returns the multipart boundary. The file's hash is safe to use because a file cannot contain its own hash.
fn boundary(info: &FileInfo) -> &str {
    info.etag.trim_matches('"')
}
