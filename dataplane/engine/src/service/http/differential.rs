//! Differential test of the shortcut against the general path. It sends the same requests, with the same segmentation
//! and memory limits, to services with and without precomputed responses.

use proptest::prelude::*;

use crate::content::{Content, SourceFile, listings};
use crate::service::mock::Mock;
use crate::settings::{ServiceKind, ServiceSettings};

/// File paths. Some are valid request targets as is, while others mean something else when used as a target.
const PATHS: [&str; 10] = [
    "/a.txt",
    "/empty",
    "/docs/index.html",
    "/docs/b.bin",
    "/x y/c.css",
    "/100%",
    "/a.txt?b",
    "/docs%2F",
    "/..",
    "/\u{e4}.html",
];

fn content() -> Content {
    let file = |path: &str| {
        let bytes = if path == "/empty" { "" } else { path };
        SourceFile::new("www", path, bytes.as_bytes().into(), 784_111_777)
    };
    let mut files: Vec<SourceFile> = PATHS.into_iter().map(file).collect();
    files.extend(listings("www", &files));
    Content::new(files).unwrap()
}

/// The inputs that determine a connection's behavior. `lengths` and `memory` are cycled.
#[derive(Debug)]
struct Trace {
    requests: Vec<u8>,
    lengths: Vec<usize>,
    space: usize,
    memory: Vec<Option<usize>>,
    /// Whether pending and newly received bytes are merged into one contiguous slice.
    coalesces: bool,
    directory_index: bool,
}

/// Runs the trace on both services and compares their state and output after each segment.
fn compare(trace: &Trace, contents: &[Content; 2]) -> Result<(), TestCaseError> {
    let kind = ServiceKind::Http { root: "www".to_owned(), directory_index: trace.directory_index };
    let config = ServiceSettings::new("web", 80, kind);
    let mut mocks =
        contents.each_ref().map(|content| Mock::with_room(&config, content, trace.space, 2));
    let mut rest = trace.requests.as_slice();
    for (length, memory) in trace.lengths.iter().cycle().zip(trace.memory.iter().cycle()) {
        let (segment, after) = rest.split_at((*length).min(rest.len()));
        rest = after;
        for acknowledge in [false, true] {
            let [shortcut, general] = mocks.each_mut().map(|mock| {
                mock.wire.memory = *memory;
                let sent = if acknowledge { mock.acknowledge() } else { Vec::new() };
                if !acknowledge && !segment.is_empty() {
                    let waiting =
                        if trace.coalesces { mock.wire.input.drain(..).collect() } else { vec![] };
                    mock.feed(&[&waiting.concat(), segment].concat());
                }
                let wire = mock.wire.clone();
                (
                    (mock.state.clone(), sent, wire.queue, wire.input, wire.timer),
                    (wire.room, wire.memory, wire.extents, wire.closed, wire.aborted),
                )
            });
            prop_assert_eq!(shortcut, general);
        }
        if segment.is_empty() {
            break;
        }
    }
    let [shortcut, general] = mocks.each_mut().map(|mock| {
        mock.wire.memory = None;
        mock.finish();
        (mock.drain(), mock.state.clone(), mock.wire.closed)
    });
    prop_assert_eq!(shortcut, general);
    Ok(())
}

fn field() -> impl Strategy<Value = String> {
    let usual = prop::sample::select(vec![
        "User-Agent: curl/8.14.1\r\n",
        "Accept: */*\r\n",
        "Connection: keep-alive\r\n",
        "Connection:Keep-Alive\r\n",
        "Accept-Language:\r\n",
        "X_1: \u{e4}\r\n",
    ]);
    let unusual = prop::sample::select(vec![
        "Host: second\r\n",
        "Connection: close\r\n",
        "connection: keep-alive, close\r\n",
        "Range: bytes=1-2\r\n",
        "Range: bytes=0-0,2-3\r\n",
        "Expect: 100-continue\r\n",
        "If-None-Match: *\r\n",
        "If-Match: \"x\"\r\n",
        "If-Modified-Since: Sun, 06 Nov 1994 08:49:37 GMT\r\n",
        "If-Unmodified-Since: Sun, 06 Nov 1994 08:49:36 GMT\r\n",
        "Content-Length: 0\r\n",
        "Content-Length: 1\r\n",
        "Transfer-Encoding: chunked\r\n",
        "A: b\rc\r\n",
        "A: b\0\r\n",
        "A: b\tc\r\n",
        "A: b\n",
        "A : b\r\n",
        ": b\r\n",
        "no colon\r\n",
        " folded\r\n",
        "\r\n",
    ]);
    prop_oneof![8 => usual, 1 => unusual].prop_map(str::to_owned)
}

fn request() -> impl Strategy<Value = Vec<u8>> {
    let method = prop_oneof![20 => Just("GET "), 1 => Just("HEAD "), 2 => Just("\r\nGET ")];
    let other =
        prop::sample::select(vec!["/", "/docs/", "/docs", "/a.txt#", "*", "http://h/a.txt"]);
    let target = prop_oneof![4 => prop::sample::select(PATHS.to_vec()), 1 => other];
    let version =
        prop_oneof![20 => Just(" HTTP/1.1\r\n"), 1 => Just(" HTTP/1.0\r\n"), 1 => Just("\r\n")];
    let host = prop_oneof![20 => Just("Host: h\r\n"), 5 => Just("host:h\r\n"), 1 => Just("")];
    let fields = prop::collection::vec(field(), 0..5);
    // Occasionally replace one byte with a random value.
    let change = prop::option::weighted(0.1, (any::<prop::sample::Index>(), any::<u8>()));
    (method, target, version, host, fields, change).prop_map(
        |(method, target, version, host, fields, change)| {
            let fields = fields.concat();
            let mut bytes = [method, target, version, host, &fields, "\r\n"].concat().into_bytes();
            if let Some((at, byte)) = change {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            bytes
        },
    )
}

fn trace() -> impl Strategy<Value = Trace> {
    let length =
        prop_oneof![1 => Just(1), 1 => 1_usize..20, 1 => 20_usize..200, 2 => Just(usize::MAX)];
    let memory = prop_oneof![4 => Just(None), 1 => (0_usize..300).prop_map(Some)];
    (
        prop::collection::vec(request(), 1..6),
        prop::collection::vec(length, 1..6),
        prop_oneof![512_usize..2000, Just(1 << 20)],
        prop::collection::vec(memory, 1..6),
        any::<(bool, bool)>(),
    )
        .prop_map(|(requests, lengths, room, memory, (coalesces, directory_index))| Trace {
            requests: requests.concat(),
            lengths,
            space: room,
            memory,
            coalesces,
            directory_index,
        })
}

#[test]
fn precomputed_responses_match_the_general_path() {
    let contents = [content(), content().without_prepared()];
    let prepared = PATHS.map(|path| {
        let file = contents[0].lookup("www", path.as_bytes()).unwrap();
        contents[0].prepared(file).is_some()
    });
    assert_eq!(prepared, [true, true, true, true, false, false, true, true, false, true]);
    let config = ProptestConfig { cases: 2000, ..ProptestConfig::default() };
    proptest!(config, |(trace in trace())| compare(&trace, &contents)?);
}
