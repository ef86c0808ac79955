//! Equal content continues, and two versions are never joined.

use engine::config::Replay;
use engine::shard::{Coverage, End, ReplayCause};

use super::stage::Then::{Fin, Stay};
use super::stage::{Stage, replaying, serves};
use super::{CHUNKED, GET, HALF, OTHER, WHOLE, http};
use crate::relay::net::relay_config;
use crate::support::Chance;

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

/// Responses with the chunks of each joined. Panics if a chunk is malformed.
pub fn unchunked(mut text: &str) -> String {
    let mut joined = String::new();
    while let Some(at) = text.find(CHUNKED) {
        let (before, mut rest) = text.split_at(at + CHUNKED.len());
        joined += before;
        loop {
            let (line, chunk) = rest.split_once("\r\n").expect("a size line");
            let size =
                usize::from_str_radix(line.split(';').next().unwrap_or(line), 16).expect("a size");
            if size == 0 {
                text = rest;
                break;
            }
            joined += &chunk[..size];
            rest = chunk[size..].strip_prefix("\r\n").expect("the end of a chunk");
        }
    }
    joined + text
}

#[test]
fn another_strong_validator_ends_the_connection() {
    let dated = format!("{MODIFIED}\r\n{DATE}");
    let weak = format!("ETag: W/\"1\"\r\n{dated}");
    for (first, second, cause) in [
        (TAG, "ETag: \"2\"", ReplayCause::ETag),
        (TAG, "Server: b", ReplayCause::ETag),
        (&dated, &dated.replace("2024 00:00:00", "2023 00:00:00"), ReplayCause::LastModified),
        (&weak, &weak.replace("2024 00:00:00", "2023 00:00:00"), ReplayCause::LastModified),
    ] {
        let stage =
            http(GET, [serves(full(first, "abc"), Fin), serves(full(second, "abcXYZ"), Stay)]);
        assert_eq!((stage.got(), stage.client.end), (&*full(first, "abc"), Some(End::Reset)));
        assert_eq!(stage.cause(), Some(cause));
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
        let mut stage = Stage::new(replaying(Replay::Http), GET, scripts);
        stage.set_options(|options| options.replay_validators = compares);
        stage.run_ms(500);
        assert_eq!(stage.got(), full(first, "abcdef"));
    }
}

#[test]
fn next_backend_is_asked_for_the_rest_only() {
    let dated = format!("{MODIFIED}\r\n{DATE}");
    for (fields, repeated, validator) in [(TAG, TAG, "\"1\""), (&dated, DATE, &MODIFIED[15..])] {
        let rests = [
            (partial(repeated, "3-5/6", 3, "d"), Fin),
            (partial(repeated, "4-5/6", 2, "ef"), Stay),
        ];
        let [second, third] = rests.map(|(rest, then)| serves(rest, then));
        let stage = http(&GET.repeat(2), [serves(full(fields, "abc"), Fin), second, third]);
        assert_eq!(stage.got(), full(fields, "abcdef"));
        let expected = request(&format!("Range: bytes=3-5\r\nIf-Range: {validator}")) + GET;
        assert_eq!(stage.servers[1].got, expected.as_bytes());
    }
}

#[test]
fn backend_that_ignores_the_range_still_continues_after_one_that_did_not() {
    let scripts = [full(TAG, "abc"), partial(TAG, "3-5/6", 3, "d"), full(TAG, "abcdef")];
    assert_eq!(http(GET, scripts.map(|script| serves(script, Fin))).got(), full(TAG, "abcdef"));
}

#[test]
fn clients_own_range_is_narrowed() {
    let scripts = [partial(TAG, "10-15/99", 6, "abc"), partial(TAG, "13-15/99", 3, "def")];
    let stage = http(
        &request("range: bytes=10-15\r\nIf-Range: \"1\""),
        scripts.map(|script| serves(script, Fin)),
    );
    assert_eq!(stage.got(), partial(TAG, "10-15/99", 6, "abcdef"));
    assert_eq!(stage.servers[1].got, request("Range: bytes=13-15\r\nIf-Range: \"1\"").as_bytes());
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
        let stage = http(GET, [serves(full(TAG, "abc"), Fin), serves(rest, Stay)]);
        assert_eq!((stage.got(), stage.cause()), (&*full(TAG, "abc"), Some(cause)));
    }
}

#[test]
fn third_backend_is_tried_if_the_second_differs() {
    let mut config = replaying(Replay::Http);
    config.pools[0].backends = relay_config(3).pools.remove(0).backends;
    let missing = "HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n";
    let mut stage =
        Stage::new(config, GET, [serves(HALF, Fin), serves(missing, Stay), serves(OTHER, Stay)]);
    stage.run_ms(500);
    assert_eq!((stage.got(), stage.counts()), (WHOLE, [1, 0, 0]));
    assert_eq!(stage.finish(), Some(Coverage::Replayed));
}

#[test]
fn equal_payload_continues_however_it_is_chunked() {
    let payload: String = ('a'..='z').cycle().take(60).collect();
    let response = |chance: &mut Chance| {
        let (mut text, mut rest) = (CHUNKED.to_owned(), &*payload);
        while !rest.is_empty() {
            let chunk;
            (chunk, rest) = rest.split_at(rest.len().min(1 + chance.below(30) as usize));
            text += &format!("{:02x};e\r\n{chunk}\r\n", chunk.len());
        }
        text + "0\r\nA: b\r\n\r\n"
    };
    for seed in 0..300 {
        let chance = &mut Chance(seed);
        let whole = response(chance);
        let mut scripts: Vec<_> = (0..3).map(|_| serves(response(chance), Fin)).collect();
        for script in &mut scripts {
            let body = (script.unsent.len() - CHUNKED.len()) as u64;
            script.unsent.truncate(CHUNKED.len() + chance.below(body) as usize);
        }
        scripts.push(serves(whole.clone() + WHOLE, Stay));
        scripts.iter_mut().for_each(|script| script.awaits = 2 * GET.len());
        let mut stage = Stage::new(replaying(Replay::Http), &GET.repeat(2), scripts);
        stage.piece = 1 + chance.below(100) as usize;
        stage.run_ms(3_000);
        assert_eq!(stage.cause(), None, "seed {seed}");
        assert_eq!(unchunked(stage.got()), unchunked(&whole) + WHOLE, "seed {seed}");
    }
}
