//! Checks that replay resumes a response only if the next backend has the same content, and never mixes versions.

use engine::settings::Replay;
use engine::shard::{Coverage, End, ReplayCause};

use super::scenario::Then::{Fin, Stay};
use super::scenario::{Scenario, replay_config, serves};
use super::{CHUNKED, GET, HALF, OTHER, WHOLE, http};
use crate::relay::net::relay_config;
use crate::support::Random;

const TAG: &str = "ETag: \"1\"";
const MODIFIED: &str = "Last-Modified: Mon, 01 Jan 2024 00:00:00 GMT";
const DATE: &str = "Date: Mon, 01 Jan 2024 00:00:01 GMT";

fn full(fields: &str, body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\n{fields}\r\nContent-Length: 6\r\n\r\n{body}")
}

fn partial(fields: &str, range: &str, len: usize, body: &str) -> String {
    format!(
        "HTTP/1.1 206 Part\r\n{fields}\r\nContent-Range: bytes {range}\r\nContent-Length: {len}\r\n\r\n{body}"
    )
}

fn request(fields: &str) -> String {
    GET.replace("\r\n\r\n", &format!("\r\n{fields}\r\n\r\n"))
}

/// Returns `text` with the chunks of each response merged. Panics if a chunk is malformed.
pub fn unchunked(mut text: &str) -> String {
    let mut joined = String::new();
    while let Some(at) = text.find(CHUNKED) {
        let (before, mut rest) = text.split_at(at + CHUNKED.len());
        joined += before;
        loop {
            let (line, chunk) =
                rest.split_once("\r\n").expect("a chunk must start with a size line");
            let size = usize::from_str_radix(line.split(';').next().unwrap_or(line), 16)
                .expect("the chunk size must be hexadecimal");
            if size == 0 {
                text = rest;
                break;
            }
            joined += &chunk[..size];
            rest = chunk[size..].strip_prefix("\r\n").expect("a chunk must end with CRLF");
        }
    }
    joined + text
}

#[test]
fn different_strong_validator_ends_connection() {
    let dated = format!("{MODIFIED}\r\n{DATE}");
    let weak = format!("ETag: W/\"1\"\r\n{dated}");
    for (first, second, cause) in [
        (TAG, "ETag: \"2\"", ReplayCause::ETag),
        (TAG, "Server: b", ReplayCause::ETag),
        (&dated, &dated.replace("2024 00:00:00", "2023 00:00:00"), ReplayCause::LastModified),
        (&weak, &weak.replace("2024 00:00:00", "2023 00:00:00"), ReplayCause::LastModified),
    ] {
        let scenario =
            http(GET, [serves(full(first, "abc"), Fin), serves(full(second, "abcXYZ"), Stay)]);
        assert_eq!(
            (scenario.received(), scenario.client.end),
            (&*full(first, "abc"), Some(End::Reset))
        );
        assert_eq!(scenario.cause(), Some(cause));
    }
}

#[test]
fn by_default_an_equal_validator_does_not_replace_the_comparison() {
    for (second, received, cause) in
        [("abcdef", "abcdef", None), ("aXcXYZ", "abc", Some(ReplayCause::Body))]
    {
        let scripts = [serves(full(TAG, "abc"), Fin), serves(full(TAG, second), Stay)];
        let mut scenario = Scenario::new(replay_config(Replay::Http), GET, scripts);
        scenario.set_replay(|it| *it = Default::default());
        scenario.run_ms(500);
        assert_eq!(scenario.backends[1].received, GET.as_bytes());
        assert_eq!((scenario.received(), scenario.cause()), (&*full(TAG, received), cause));
    }
}

#[test]
fn long_entity_tag_is_resumed_and_still_compared() {
    for (len, last, rest) in [(70, 'a', "def"), (3_000, 'a', "def"), (3_000, 'b', "")] {
        let tag = |last| format!("ETag: \"{}{last}\"", "a".repeat(len));
        let (first, second) = (full(&tag('a'), "abc"), partial(&tag(last), "3-5/6", 3, "def"));
        let scenario = http(GET, [serves(&first, Fin), serves(second, Stay)]);
        assert_eq!(scenario.backends[1].received, request("Range: bytes=3-5").as_bytes());
        assert_eq!(scenario.received(), first + rest);
    }
}

#[test]
fn weak_or_ignored_validators_may_differ() {
    let now = MODIFIED.replace(":00 GMT", ":01 GMT") + "\r\n" + DATE;
    for (first, second, compares) in [
        ("ETag: W/\"1\"", "ETag: W/\"2\"", true),
        (&now, MODIFIED, true),
        (&format!("{TAG}\r\n{MODIFIED}\r\n{DATE}"), TAG, true),
        (TAG, "ETag: \"2\"", false),
    ] {
        let scripts = [serves(full(first, "abc"), Fin), serves(full(second, "abcdef"), Stay)];
        let mut scenario = Scenario::new(replay_config(Replay::Http), GET, scripts);
        scenario.set_replay(|it| it.compares_validators = compares);
        scenario.run_ms(500);
        assert_eq!(scenario.received(), full(first, "abcdef"));
    }
}

#[test]
fn new_backend_gets_range_request_for_remainder() {
    let dated = format!("{MODIFIED}\r\n{DATE}");
    for (fields, repeated, validator) in [(TAG, TAG, "\"1\""), (&dated, DATE, &MODIFIED[15..])] {
        let rests = [
            (partial(repeated, "3-5/6", 3, "d"), Fin),
            (partial(repeated, "4-5/6", 2, "ef"), Stay),
        ];
        let [second, third] = rests.map(|(rest, then)| serves(rest, then));
        let scenario = http(&GET.repeat(2), [serves(full(fields, "abc"), Fin), second, third]);
        assert_eq!(scenario.received(), full(fields, "abcdef"));
        let expected = request(&format!("Range: bytes=3-5\r\nIf-Range: {validator}")) + GET;
        assert_eq!(scenario.backends[1].received, expected.as_bytes());
    }
}

#[test]
fn replay_continues_if_later_backend_ignores_range() {
    let scripts = [full(TAG, "abc"), partial(TAG, "3-5/6", 3, "d"), full(TAG, "abcdef")];
    assert_eq!(
        http(GET, scripts.map(|script| serves(script, Fin))).received(),
        full(TAG, "abcdef")
    );
}

#[test]
fn client_range_is_narrowed() {
    let scripts = [partial(TAG, "10-15/99", 6, "abc"), partial(TAG, "13-15/99", 3, "def")];
    let scenario = http(
        &request("range: bytes=10-15\r\nIf-Range: \"1\""),
        scripts.map(|script| serves(script, Fin)),
    );
    assert_eq!(scenario.received(), partial(TAG, "10-15/99", 6, "abcdef"));
    assert_eq!(
        scenario.backends[1].received,
        request("Range: bytes=13-15\r\nIf-Range: \"1\"").as_bytes()
    );
}

#[test]
fn wrong_range_never_reaches_the_client() {
    for (rest, cause) in [
        (partial(TAG, "2-5/6", 4, "cdef"), ReplayCause::ContentRange),
        (partial(TAG, "3-5/7", 3, "def"), ReplayCause::ContentRange),
        (partial(TAG, "3-5/6", 4, "defg"), ReplayCause::ContentRange),
        (partial("ETag: \"2\"", "3-5/6", 3, "def"), ReplayCause::ETag),
        (
            partial(&format!("{TAG}\r\nContent-Encoding: br"), "3-5/6", 3, "def"),
            ReplayCause::ContentEncoding,
        ),
    ] {
        let scenario = http(GET, [serves(full(TAG, "abc"), Fin), serves(rest, Stay)]);
        assert_eq!((scenario.received(), scenario.cause()), (&*full(TAG, "abc"), Some(cause)));
    }
}

#[test]
fn third_backend_is_tried_if_the_second_differs() {
    let mut config = replay_config(Replay::Http);
    config.pools[0].backends = relay_config(3).pools.remove(0).backends;
    let missing = "HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n";
    let mut scenario =
        Scenario::new(config, GET, [serves(HALF, Fin), serves(missing, Stay), serves(OTHER, Stay)]);
    scenario.run_ms(500);
    assert_eq!((scenario.received(), scenario.counts()), (WHOLE, [1, 0, 0]));
    assert_eq!(scenario.finish(), Some(Coverage::Replayed));
}

#[test]
fn equal_payload_continues_with_any_chunking() {
    let payload: String = ('a'..='z').cycle().take(60).collect();
    let response = |rng: &mut Random| {
        let (mut text, mut rest) = (CHUNKED.to_owned(), &*payload);
        while !rest.is_empty() {
            let chunk;
            (chunk, rest) = rest.split_at(rest.len().min(1 + rng.below(30) as usize));
            text += &format!("{:02x};e\r\n{chunk}\r\n", chunk.len());
        }
        text + "0\r\nA: b\r\n\r\n"
    };
    for seed in 0..300 {
        let rng = &mut Random(seed);
        let whole = response(rng);
        let mut scripts: Vec<_> = (0..3).map(|_| serves(response(rng), Fin)).collect();
        for script in &mut scripts {
            let body = (script.unsent.len() - CHUNKED.len()) as u64;
            script.unsent.truncate(CHUNKED.len() + rng.below(body) as usize);
        }
        scripts.push(serves(whole.clone() + WHOLE, Stay));
        scripts.iter_mut().for_each(|script| script.awaits = 2 * GET.len());
        let mut scenario = Scenario::new(replay_config(Replay::Http), &GET.repeat(2), scripts);
        scenario.max_write = 1 + rng.below(100) as usize;
        scenario.run_ms(3_000);
        assert_eq!(scenario.cause(), None, "seed {seed}");
        assert_eq!(unchunked(scenario.received()), unchunked(&whole) + WHOLE, "seed {seed}");
    }
}
