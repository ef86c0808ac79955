//! Replay is never worse than no replay. A stage panics if the relay opens more connections than it has scripts.

use engine::config::Replay;
use engine::shard::{Coverage, End, ReplayCause};

use super::stage::Then::{Fin, Reset, Stay, Vanish};
use super::stage::{Stage, replaying, serves};
use super::{CHUNKED, GET, HALF, OTHER, WHOLE, http};

#[test]
fn cancelled_request_runs_once() {
    for (response, end) in [("", Fin), (HALF, Fin), (HALF, Reset)] {
        let mut stage = http(GET, [serves(response, Stay)]);
        (stage.client.then, stage.servers[0].awaits) = (Fin, usize::MAX);
        stage.run_ms(100);
        assert!(stage.servers[0].got_fin);
        (stage.servers[0].then, stage.servers[0].awaits) = (end, 0);
        stage.run_ms(100);
        assert!(stage.client.end.is_some() && stage.counts() == [0; 3], "{response:?} {end:?}");
    }
}

#[test]
fn half_closed_client_outlives_a_backend_that_vanishes() {
    let mut stage = http(GET, [serves(HALF, Vanish), serves(OTHER, Stay)]);
    stage.client.then = Fin;
    stage.run_ms(7_000);
    assert_eq!((stage.got(), stage.client.end), (WHOLE, Some(End::Closed)));
}

#[test]
fn response_that_ends_by_closing_runs_once() {
    for (replay, response) in [(Replay::Http, "HTTP/1.0 200 OK\r\n\r\nab"), (Replay::Plain, "ab")] {
        let mut stage = Stage::new(replaying(replay), GET, [serves(response, Fin)]);
        stage.run_ms(20);
        assert_eq!((stage.got(), stage.client.got_fin), (response, true));
        assert_eq!(stage.finish(), Some(Coverage::Covered));
    }
}

#[test]
fn request_reaches_eight_backends_at_most_whatever_its_progress() {
    let part = |len| format!("HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{}", "a".repeat(len));
    let stage = http(GET, (1..=8).map(|len| serves(part(len), Reset)).collect::<Vec<_>>());
    assert_eq!((stage.got(), stage.client.end), (&*part(8), Some(End::Reset)));
    assert_eq!(stage.cause(), Some(ReplayCause::TooManyBackends));
}

#[test]
fn live_stream_ends_with_its_backend() {
    let stream = CHUNKED.replace("OK", "OK\r\nContent-Type: text/event-stream; charset=utf-8")
        + "1\r\na\r\n";
    let stage = http(GET, [serves(&stream, Fin)]);
    assert_eq!((stage.got(), stage.client.got_fin), (&*stream, true));
    assert_eq!(stage.cause(), Some(ReplayCause::LiveStream));
}

#[test]
fn upgrade_is_covered_until_the_backend_accepts_it() {
    let request = GET.replace("Host: a", "Upgrade: h2c");
    assert_eq!(http(&request, [serves(HALF, Fin), serves(OTHER, Stay)]).got(), WHOLE);
    let stage = http(&request, [serves("HTTP/1.1 101 Go\r\n\r\n", Fin)]);
    assert_eq!(stage.cause(), Some(ReplayCause::Upgrade));
}

#[test]
fn connection_ends_soon_if_the_next_backend_catches_up_too_slowly() {
    let head = "HTTP/1.1 200 OK\r\nContent-Length: 1001\r\n\r\n";
    let sent = head.to_owned() + &"a".repeat(1000);
    for (per_100_ms, end) in [(40, None), (5, Some(End::Reset))] {
        let mut stage = http(GET, [serves(&sent, Fin), serves(head, Stay)]);
        for _ in 0..25 {
            stage.servers[1].unsent.extend(vec![b'a'; per_100_ms]);
            stage.run_ms(100);
        }
        assert_eq!((stage.client.end, stage.cause()), (end, end.and(Some(ReplayCause::Pause))));
    }
}

#[test]
fn next_backend_may_take_long_to_begin_its_response() {
    let mut stage = http(GET, [serves(HALF, Fin), serves("", Stay)]);
    stage.run_ms(100_000);
    stage.servers[1].unsent = OTHER.into();
    stage.run_ms(100);
    assert_eq!(stage.got(), WHOLE);
}

#[test]
fn client_queues_for_a_full_backend() {
    let mut config = replaying(Replay::Http);
    config.pools[0].queue_us = 60_000_000;
    config.pools[0].backends.iter_mut().for_each(|backend| backend.max_connections = Some(1));
    let scripts = [serves(HALF, Stay), serves("", Stay), serves(OTHER, Stay)];
    let mut stage = Stage::new(config, GET, scripts);
    stage.run_ms(100);
    stage.connect_another_client();
    stage.run_ms(100);
    stage.servers[0].then = Reset;
    stage.run_ms(20_000);
    assert_eq!((stage.got(), stage.client.end), (HALF, None));
    (stage.servers[1].then, stage.servers[1].awaits) = (Reset, 0);
    stage.run_ms(100);
    assert_eq!(stage.got(), WHOLE);
}

#[test]
fn repeated_bytes_count_at_the_next_backend() {
    let stage = http(GET, [serves(HALF, Fin), serves(OTHER, Stay)]);
    assert_eq!(stage.bytes_of(stage.servers[1].addr), (GET.len() as u64, OTHER.len() as u64));
}
