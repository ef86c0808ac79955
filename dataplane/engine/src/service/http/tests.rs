//! Tests of the HTTP service on a mock connection, with requests and responses as text.

use std::sync::LazyLock;

use proptest::prelude::*;

use super::*;
use crate::content::{SourceFile, listings};
use crate::service::mock::{Extent, Mock};
use crate::settings::ServiceSettings;
use crate::time::Instant;

const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
const LATER: &str = "Sun, 06 Nov 1994 08:49:38 GMT";
const EARLIER: &str = "Sun, 06 Nov 1994 08:49:36 GMT";

static CONFIG: LazyLock<ServiceSettings> = LazyLock::new(|| config(false));
static CONTENT: LazyLock<Content> = LazyLock::new(content);

fn config(directory_index: bool) -> ServiceSettings {
    let root = "www".to_owned();
    ServiceSettings::new("web", 80, ServiceKind::Http { root, directory_index })
}

fn content() -> Content {
    let file =
        |path: &str, text: &str| SourceFile::new("www", path, text.as_bytes().into(), 784_111_777);
    let mut files = vec![
        file("/a.txt", "0123456789"),
        file("/empty", ""),
        file("/x y/index.html", "<p>x y"),
        file("/docs/b.bin", "b"),
    ];
    files.extend(listings("www", &files));
    files.push(SourceFile::new("other", "/secret", b"secret"[..].into(), 0));
    Content::new(files).unwrap()
}

/// Sends `input` in a single segment and returns all output of the service.
fn exchange(input: &str) -> String {
    exchange_with(&CONFIG, input)
}

fn exchange_with(config: &ServiceSettings, input: &str) -> String {
    let mut mock = Mock::new(config, &CONTENT);
    mock.feed(input.as_bytes());
    String::from_utf8(mock.drain()).unwrap()
}

/// Returns the response to a GET of /a.txt with the given additional header fields.
fn get(fields: &str) -> String {
    exchange(&format!("GET /a.txt HTTP/1.1\r\nHost: h\r\n{fields}\r\n"))
}

fn etag() -> String {
    CONTENT.info(CONTENT.lookup("www", b"/a.txt").unwrap()).etag.to_string()
}

fn status(response: &str) -> &str {
    response.get(9..12).unwrap_or_else(|| panic!("no status line in {response:?}"))
}

fn body(response: &str) -> &str {
    response.split_once("\r\n\r\n").expect("the response head must end with an empty line").1
}

#[test]
fn get_returns_file() {
    let expected = format!(
        "HTTP/1.1 200 OK\r\nETag: {}\r\nLast-Modified: {DATE}\r\nAccept-Ranges: bytes\r\n\
         Content-Type: text/plain; charset=utf-8\r\nContent-Length: 10\r\n\r\n0123456789",
        etag()
    );
    assert_eq!(get(""), expected);
}

#[test]
fn head_returns_no_body() {
    let response = exchange("HEAD /a.txt HTTP/1.1\r\nHost: h\r\nRange: bytes=0-1\r\n\r\n");
    assert_eq!(response, get("").strip_suffix("0123456789").unwrap());
    let missing = exchange("HEAD /b.txt HTTP/1.1\r\nHost: h\r\n\r\n");
    assert!(missing.contains("404 Not Found\r\n") && body(&missing).is_empty(), "{missing}");
}

#[test]
fn file_is_queued_by_reference() {
    let mut mock = Mock::new(&CONFIG, &CONTENT);
    mock.feed(b"GET /a.txt HTTP/1.0\r\n\r\n");
    let file = CONTENT.lookup("www", b"/a.txt").unwrap();
    assert_eq!(mock.wire.queue[1], Extent::Content { file, offset: 0, len: 10 });
    assert!(mock.wire.closed);
}

#[test]
fn empty_file_has_empty_body() {
    let response = exchange("GET /empty HTTP/1.1\r\nHost: h\r\n\r\n");
    assert!(response.contains("Content-Length: 0\r\n") && body(&response).is_empty(), "{response}");
}

#[test]
fn range_request_returns_partial_content() {
    let response = get("Range: bytes=2-4\r\n");
    assert_eq!((status(&response), body(&response)), ("206", "234"));
    assert!(response.contains("Content-Range: bytes 2-4/10\r\n"), "{response}");
    assert!(response.contains("Content-Length: 3\r\n"), "{response}");
    assert_eq!(body(&get("Range: bytes=-4\r\n")), "6789");
    let unsatisfiable = get("Range: bytes=10-\r\n");
    assert_eq!(status(&unsatisfiable), "416");
    assert!(unsatisfiable.contains("Content-Range: bytes */10\r\n"), "{unsatisfiable}");
}

#[test]
fn multiple_ranges_return_multipart_response() {
    let response = get("Range: bytes=0-1,4-5,-1\r\n");
    assert_eq!(status(&response), "206");
    let tag = etag();
    let boundary = tag.trim_matches('"');
    assert!(
        response.contains(&format!("multipart/byteranges; boundary={boundary}\r\n")),
        "{response}"
    );
    let part = |range: &str, text: &str| {
        let fields = "Content-Type: text/plain; charset=utf-8\r\nContent-Range: bytes";
        format!("\r\n--{boundary}\r\n{fields} {range}/10\r\n\r\n{text}")
    };
    let parts = [part("0-1", "01"), part("4-5", "45"), part("9-9", "9")].concat();
    assert_eq!(body(&response), format!("{parts}\r\n--{boundary}--\r\n"));
    let length = format!("Content-Length: {}\r\n", body(&response).len());
    assert!(response.contains(&length), "{response}");
    let many = "0-0,".repeat(50);
    assert_eq!(status(&get(&format!("Range: bytes={many}1-1\r\n"))), "200");
}

#[test]
fn multipart_response_resumes_after_memory_shortage() {
    let request = "GET /a.txt HTTP/1.1\r\nHost: h\r\nRange: bytes=0-1,4-5,-1\r\n\r\n".repeat(2);
    let expected = get("Range: bytes=0-1,4-5,-1\r\n").repeat(2);
    for (memory, extents) in [(1, 1), (100, 1), (400, 2), (5000, 1)] {
        let mut mock = Mock::with_room(&CONFIG, &CONTENT, MAX_RESPONSE_HEAD, extents);
        mock.wire.memory = Some(memory);
        mock.feed(request.as_bytes());
        let mut response = mock.acknowledge();
        while response.len() < expected.len() {
            mock.restart();
            mock.wire.memory = Some(memory);
            response.extend(mock.acknowledge());
        }
        assert_eq!(String::from_utf8(response).unwrap(), expected);
        assert_eq!(mock.wire.readable(), 0);
    }
}

#[test]
fn if_range_requires_matching_validator() {
    let range = |validator: &str| {
        let response = get(&format!("Range: bytes=0-1\r\nIf-Range: {validator}\r\n"));
        status(&response).to_owned()
    };
    assert_eq!(range(&etag()), "206");
    assert_eq!(range(DATE), "206");
    assert_eq!(range(&format!("W/{}", etag())), "200");
    assert_eq!(range(LATER), "200");
}

#[test]
fn unchanged_file_returns_304() {
    let status_of = |fields: &str| status(&get(fields)).to_owned();
    assert_eq!(status_of(&format!("If-None-Match: \"x\", W/{}\r\n", etag())), "304");
    assert_eq!(status_of("If-None-Match: *\r\n"), "304");
    assert_eq!(status_of(&format!("If-None-Match: \"x\"\r\nIf-None-Match: {}\r\n", etag())), "304");
    assert_eq!(status_of("If-None-Match: \"x\"\r\n"), "200");
    assert_eq!(status_of(&format!("If-Modified-Since: {DATE}\r\n")), "304");
    assert_eq!(status_of(&format!("If-Modified-Since: {EARLIER}\r\n")), "200");
    assert_eq!(status_of("If-Modified-Since: yesterday\r\n"), "200");
    let tag_first = format!("If-None-Match: \"x\"\r\nIf-Modified-Since: {DATE}\r\n");
    assert_eq!(status_of(&tag_first), "200");
    assert_eq!(body(&get("If-None-Match: *\r\n")), "");
}

#[test]
fn failed_precondition_returns_412() {
    let status_of = |fields: &str| status(&get(fields)).to_owned();
    assert_eq!(status_of("If-Match: \"x\"\r\n"), "412");
    assert_eq!(status_of(&format!("If-Match: {}\r\n", etag())), "200");
    assert_eq!(status_of(&format!("If-Unmodified-Since: {EARLIER}\r\n")), "412");
    assert_eq!(status_of(&format!("If-Unmodified-Since: {DATE}\r\n")), "200");
}

#[test]
fn keep_alive_depends_on_version_and_connection_header() {
    let persistence = |head: &str| {
        let mut mock = Mock::new(&CONFIG, &CONTENT);
        mock.feed(head.as_bytes());
        let response = String::from_utf8(mock.drain()).unwrap();
        let announces_close = response.contains("Connection: close\r\n");
        assert_eq!(announces_close, mock.wire.closed, "{response}");
        (mock.wire.closed, response.contains("Connection: keep-alive\r\n"))
    };
    assert_eq!(persistence("GET /a.txt HTTP/1.1\r\nHost: h\r\n\r\n"), (false, false));
    assert_eq!(
        persistence("GET /a.txt HTTP/1.1\r\nHost: h\r\nConnection: x, Close\r\n\r\n"),
        (true, false)
    );
    assert_eq!(persistence("GET /a.txt HTTP/1.0\r\n\r\n"), (true, false));
    assert_eq!(persistence("GET /a.txt HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"), (false, true));
    assert_eq!(persistence("GET /nothing HTTP/1.1\r\nHost: h\r\n\r\n"), (false, false));
    assert_eq!(persistence("GET /a.txt HTTP/1.1\r\n\r\n"), (true, false));
}

#[test]
fn pipelined_requests_get_responses_in_order() {
    let requests = "GET /a.txt HTTP/1.1\r\nHost: h\r\n\r\n".repeat(20);
    let expected = get("").repeat(20);
    for (space, extents) in [(MAX_RESPONSE_HEAD, 1), (2 * MAX_RESPONSE_HEAD, 30), (1 << 20, 3)] {
        let mut mock = Mock::with_room(&CONFIG, &CONTENT, space, extents);
        mock.feed(requests.as_bytes());
        assert!(
            mock.wire.readable() > 0,
            "requests must stay buffered while the send queue is full"
        );
        mock.restart();
        assert_eq!(String::from_utf8(mock.drain()).unwrap(), expected);
    }
}

#[test]
fn response_head_is_split_when_memory_is_low() {
    let expected = get("") + &exchange("BAD\r\n\r\n");
    for memory in [0, 1, 7, 100] {
        let mut mock = Mock::new(&CONFIG, &CONTENT);
        mock.wire.memory = Some(memory);
        mock.feed(b"GET /a.txt HTTP/1.1\r\nHost: h\r\n\r\nBAD\r\n\r\n");
        let mut response = mock.acknowledge();
        while !mock.wire.closed {
            mock.restart();
            mock.wire.memory = Some(memory.max(1));
            response.extend(mock.acknowledge());
        }
        response.extend(mock.acknowledge());
        assert_eq!(String::from_utf8(response).unwrap(), expected);
    }
}

#[test]
fn responses_precede_fin_after_peer_shutdown() {
    let mut mock = Mock::with_room(&CONFIG, &CONTENT, MAX_RESPONSE_HEAD, 1);
    mock.feed("GET /a.txt HTTP/1.1\r\nHost: h\r\n\r\n".repeat(3).as_bytes());
    mock.feed(b"GET /a");
    mock.finish();
    assert!(!mock.wire.closed);
    let bad_request = exchange("BAD\r\n\r\n");
    assert_eq!(String::from_utf8(mock.drain()).unwrap(), get("").repeat(3) + &bad_request);
    assert!(mock.wire.closed);
}

#[test]
fn body_waits_for_free_extent() {
    let mut mock = Mock::with_room(&CONFIG, &CONTENT, 4096, 0);
    mock.feed(b"GET /a.txt HTTP/1.0\r\n\r\n");
    assert!(!mock.wire.closed);
    mock.restart();
    let mut response = mock.acknowledge();
    mock.wire.extents = 1;
    response.extend(mock.acknowledge());
    response.extend(mock.drain());
    assert_eq!(body(str::from_utf8(&response).unwrap()), "0123456789");
    assert!(mock.wire.closed);
}

#[test]
fn rejected_requests_get_correct_status() {
    let long_target = format!("GET /{} HTTP/1.1\r\nHost: h\r\n\r\n", "a".repeat(5000));
    let long_line = format!("GET /{}", "a".repeat(40_000));
    let long_field = format!("GET / HTTP/1.1\r\nHost: h\r\nX: {}", "a".repeat(40_000));
    let cases = [
        ("GET /../secret HTTP/1.1\r\nHost: h\r\n\r\n", "400"),
        ("GET /%2e%2e/secret HTTP/1.1\r\nHost: h\r\n\r\n", "400"),
        ("GET /secret HTTP/1.1\r\nHost: h\r\n\r\n", "404"),
        ("GET / HTTP/1.1\r\nHost: h\r\n\r\n", "404"),
        ("GET /docs/ HTTP/1.1\r\nHost: h\r\n\r\n", "404"),
        ("GET a.txt HTTP/1.1\r\nHost: h\r\n\r\n", "400"),
        ("POST /a.txt HTTP/1.1\r\nHost: h\r\nContent-Length: 3\r\n\r\nabc", "405"),
        ("GET /a.txt HTTP/1.1\r\nHost: h\r\nContent-Length: 3\r\n\r\nabc", "200"),
        ("GET /a.txt HTTP/3.0\r\nHost: h\r\n\r\n", "505"),
        ("\x16\x03\x01\n\n", "400"),
        (&long_target, "414"),
        (&long_line, "414"),
        (&long_field, "431"),
    ];
    for (input, expected) in cases {
        let response = exchange(input);
        assert_eq!(status(&response), expected, "{input}");
        let length = format!("Content-Length: {}\r\n", body(&response).len());
        assert!(response.contains(&length), "{response}");
    }
}

#[test]
fn absolute_form_with_query_resolves_to_file() {
    let request = "GET http://h/a.txt?q=1 HTTP/1.1\r\nHost: h\r\n\r\n";
    assert_eq!(body(&exchange(request)), "0123456789");
}

#[test]
fn directory_returns_index_page_or_listing_if_enabled() {
    let request = |path: &str, directory_index: bool| {
        exchange_with(&config(directory_index), &format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n"))
    };
    assert_eq!(body(&request("/x%20y/", false)), "<p>x y");
    assert_eq!(body(&request("/x%20y/", true)), "<p>x y");
    assert_eq!(status(&request("/docs/", false)), "404");
    assert_eq!(status(&request("/docs/", true)), "200");
    let list = request("/", true);
    assert!(list.contains("text/html") && body(&list).contains("href=\"./a.txt\""), "{list}");
    assert!(!list.contains("secret"));
    assert_eq!(status(&request("/nowhere/", true)), "404");
}

#[test]
fn directory_without_trailing_slash_redirects() {
    let request = |target: &str| exchange(&format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n"));
    for (target, location) in [
        ("/docs", "./docs/"),
        ("/x%20y?a=/b&c", "./x%20y/?a=/b&c"),
        ("//docs", "./docs/"),
        ("http://h/docs", "./docs/"),
        ("/d%6Fcs?\u{e4}", "./d%6Fcs/?%C3%A4"),
    ] {
        let response = request(target);
        assert_eq!(status(&response), "301", "{target}");
        assert!(response.contains(&format!("Location: {location}\r\n")), "{response}");
    }
    assert_eq!(status(&request("/doc")), "404");
    assert_eq!(status(&request(&format!("/docs?{}", "x".repeat(1000)))), "414");
}

#[test]
fn hidden_file_has_no_url() {
    let file = |path: &str| SourceFile::new("www", path, b"x"[..].into(), 0);
    let content = Content::new([file("/a"), file("/.git/b").hidden(), file("/c")]).unwrap();
    for (path, expected) in [("/a", "200"), ("/.git/b", "404"), ("/.git", "404"), ("/c", "200")] {
        let mut mock = Mock::new(&CONFIG, &content);
        mock.feed(format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n").as_bytes());
        assert_eq!(status(str::from_utf8(&mock.drain()).unwrap()), expected, "{path}");
    }
}

#[test]
fn non_http1_input_gets_immediate_response() {
    for (input, response) in [
        (&b"\x16\x03\x01\x02"[..], "HTTP/1.1 400 "),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "HTTP/1.1 400 "),
        (b"PRI * HTTP/2.0\r\n", "HTTP/1.1 505 "),
        (b"GET /a.txt\r\n", "0123456789"),
        (b"GET /docs/../a.txt\n", "0123456789"),
        (b"GET /nothing\r\n", "404 Not Found\n"),
    ] {
        let mut mock = Mock::new(&CONFIG, &CONTENT);
        mock.feed(input);
        let output = String::from_utf8(mock.drain()).unwrap();
        assert!(output.starts_with(response) && mock.wire.closed, "{output}");
    }
}

#[test]
fn small_get_body_is_skipped() {
    let request = |length: usize, extra_fields: &str| {
        let body = "x".repeat(length);
        let head = format!(
            "GET /a.txt HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n{extra_fields}\r\n"
        );
        let mut mock = Mock::new(&CONFIG, &CONTENT);
        mock.feed(head.as_bytes());
        let waits = mock.drain().is_empty();
        mock.feed(body.as_bytes());
        mock.feed(b"GET /a.txt HTTP/1.1\r\nHost: h\r\n\r\n");
        let responses = String::from_utf8(mock.drain()).unwrap();
        (waits, responses.matches("200 OK").count(), mock.wire.closed)
    };
    assert_eq!(request(2, ""), (true, 2, false));
    assert_eq!(request(4096, ""), (true, 2, false));
    // The response is sent without waiting for the body, which is discarded when it arrives.
    assert_eq!(request(5000, ""), (false, 0, true));
    assert_eq!(request(2, "Expect: 100-continue\r\n"), (false, 0, true));
}

#[test]
fn request_head_size_is_limited() {
    let fields = |count: usize| format!("Cookie: {}\r\n", "x".repeat(988)).repeat(count);
    assert_eq!(status(&get(&fields(32))), "200");
    assert_eq!(status(&get(&fields(33))), "431");
}

#[test]
fn data_after_last_request_is_discarded() {
    let mut mock = Mock::new(&CONFIG, &CONTENT);
    mock.feed(b"POST /a.txt HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\nGET ");
    mock.feed(b"/ HTTP/1.1\r\n\r\n");
    assert_eq!((mock.wire.readable(), mock.wire.closed, mock.wire.aborted), (0, true, false));
    assert_eq!(status(str::from_utf8(&mock.drain()).unwrap()), "405");
}

#[test]
fn incomplete_request_head_times_out() {
    let mut mock = Mock::new(&CONFIG, &CONTENT);
    mock.feed(b"GET /a.txt HTTP/1.1\r\nHost: h\r\n\r\n");
    mock.drain();
    assert_eq!(mock.wire.timer, None, "the service must not set a timer on an idle connection");
    mock.feed(b"GET /a.txt HT");
    mock.wire.now = Instant::from_micros(1_000_000);
    mock.feed(b"TP/1.1\r\nHost: h\r\n\r\nG"); // The next request starts its own timeout.
    mock.fire();
    assert_eq!(mock.wire.now.as_micros(), 31_000_000);
    assert_eq!(mock.wire.readable(), 0);
    assert!(mock.wire.closed);
    let responses = String::from_utf8(mock.drain()).unwrap();
    assert!(responses.contains("408 Request Timeout"), "{responses}");
}

#[test]
fn response_cancels_timeout_started_by_empty_line() {
    let mut mock = Mock::new(&CONFIG, &CONTENT);
    for chunk in ["\r", "\n", "GET /a.txt HTTP/1.1\r\nHost: h\r\n\r\n"] {
        mock.feed(chunk.as_bytes());
    }
    mock.fire();
    assert!(!mock.wire.closed);
}

/// Feeds `chunks` to the service. Returns its output, whether it sent a FIN, and whether it sent a RST.
fn outcome(chunks: &[&[u8]], space: usize) -> (Vec<u8>, bool, bool) {
    let config = config(true);
    let mut mock = Mock::with_room(&config, &CONTENT, space, 2);
    let mut out = Vec::new();
    for chunk in chunks {
        mock.feed(chunk);
        mock.restart();
        out.extend(mock.acknowledge());
    }
    mock.finish();
    out.extend(mock.drain());
    (out, mock.wire.closed, mock.wire.aborted)
}

fn split<'a>(bytes: &'a [u8], lengths: &[usize]) -> Vec<&'a [u8]> {
    let mut rest = bytes;
    let mut chunks = Vec::new();
    for length in lengths.iter().cycle() {
        let (chunk, after) = rest.split_at((*length).min(rest.len()));
        chunks.push(chunk);
        rest = after;
        if rest.is_empty() {
            return chunks;
        }
    }
    chunks
}

fn token() -> impl Strategy<Value = Vec<u8>> {
    let known = prop::sample::select(vec![
        "GET",
        "HEAD",
        "POST",
        " ",
        " ",
        "/a.txt",
        "/x%20y/",
        "/..",
        "%2e",
        "HTTP/1.1",
        "HTTP/1.0",
        "\r\n",
        "\r\n",
        "\r\n\r\n",
        "\n",
        "\r",
        "Host: h\r\n",
        "Range: bytes=",
        "1-2",
        "-",
        "Content-Length: 1\r\n",
        "If-None-Match: *\r\n",
        "Connection: close\r\n",
        ":",
        "\0",
        "GET /a.txt HTTP/1.1\r\nHost: h\r\n\r\n",
        "If-Range: ",
        "If-Modified-Since: ",
        DATE,
    ]);
    prop_oneof![
        8 => known.prop_map(|text| text.as_bytes().to_vec()),
        1 => prop::collection::vec(any::<u8>(), 1..6),
        1 => (1_usize..9000).prop_map(|len| vec![b'a'; len]),
    ]
}

proptest! {
    #[test]
    fn response_is_independent_of_segmentation(
        tokens in prop::collection::vec(token(), 1..12),
        lengths in prop::collection::vec(1_usize..2000, 1..6),
        space in MAX_RESPONSE_HEAD..2000,
    ) {
        let input = tokens.concat();
        let whole = outcome(&[&input], 1 << 20);
        prop_assert_eq!(&outcome(&split(&input, &lengths), space), &whole);
        prop_assert!(whole.1 && !whole.2, "every connection must end with a FIN");
    }

    #[test]
    fn byte_by_byte_input_gives_same_response(tokens in prop::collection::vec(token(), 1..4)) {
        let mut input = tokens.concat();
        input.truncate(300);
        prop_assert_eq!(outcome(&split(&input, &[1]), 1 << 20), outcome(&[&input], 1 << 20));
    }
}
