//! Tests that replay never does worse than an ordinary relay. A scenario panics on an unscripted backend connection.

use engine::settings::Replay;
use engine::shard::{Coverage, End, ReplayCause};

use super::scenario::Then::{Fin, Reset, Stay, Vanish};
use super::scenario::{Scenario, replay_config, serves};
use super::{CHUNKED, GET, HALF, OTHER, WHOLE, http};

#[test]
fn canceled_request_runs_once() {
    for (response, end) in [("", Fin), (HALF, Fin), (HALF, Reset)] {
        let mut scenario = http(GET, [serves(response, Stay)]);
        (scenario.client.then, scenario.backends[0].awaits) = (Fin, usize::MAX);
        scenario.run_ms(100);
        assert!(scenario.backends[0].fin_received);
        (scenario.backends[0].then, scenario.backends[0].awaits) = (end, 0);
        scenario.run_ms(100);
        assert!(
            scenario.client.end.is_some() && scenario.counts() == [0; 3],
            "{response:?} {end:?}"
        );
    }
}

#[test]
fn half_closed_client_outlives_a_backend_that_vanishes() {
    let mut scenario = http(GET, [serves(HALF, Vanish), serves(OTHER, Stay)]);
    scenario.client.then = Fin;
    scenario.run_ms(7_000);
    assert_eq!((scenario.received(), scenario.client.end), (WHOLE, Some(End::Closed)));
}

#[test]
fn close_delimited_response_is_not_replayed() {
    for (replay, response) in [(Replay::Http, "HTTP/1.0 200 OK\r\n\r\nab"), (Replay::Plain, "ab")] {
        let mut scenario = Scenario::new(replay_config(replay), GET, [serves(response, Fin)]);
        scenario.run_ms(20);
        assert_eq!((scenario.received(), scenario.client.fin_received), (response, true));
        assert_eq!(scenario.finish(), Some(Coverage::Covered));
    }
}

#[test]
fn request_reaches_at_most_eight_backends() {
    let part = |len| format!("HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{}", "a".repeat(len));
    let scenario = http(GET, (1..=8).map(|len| serves(part(len), Reset)).collect::<Vec<_>>());
    assert_eq!((scenario.received(), scenario.client.end), (&*part(8), Some(End::Reset)));
    assert_eq!(scenario.cause(), Some(ReplayCause::TooManyBackends));
}

#[test]
fn live_stream_ends_with_its_backend() {
    let stream = CHUNKED.replace("OK", "OK\r\nContent-Type: text/event-stream; charset=utf-8")
        + "1\r\na\r\n";
    let scenario = http(GET, [serves(&stream, Fin)]);
    assert_eq!((scenario.received(), scenario.client.fin_received), (&*stream, true));
    assert_eq!(scenario.cause(), Some(ReplayCause::LiveStream));
}

#[test]
fn upgrade_is_covered_until_the_backend_accepts_it() {
    let request = GET.replace("Host: a", "Upgrade: h2c");
    assert_eq!(http(&request, [serves(HALF, Fin), serves(OTHER, Stay)]).received(), WHOLE);
    let scenario = http(&request, [serves("HTTP/1.1 101 Go\r\n\r\n", Fin)]);
    assert_eq!(scenario.cause(), Some(ReplayCause::Upgrade));
}

#[test]
fn slow_catch_up_is_aborted_early() {
    let head = "HTTP/1.1 200 OK\r\nContent-Length: 1001\r\n\r\n";
    let sent = head.to_owned() + &"a".repeat(1000);
    for (per_100_ms, end) in [(40, None), (5, Some(End::Reset))] {
        let mut scenario = http(GET, [serves(&sent, Fin), serves(head, Stay)]);
        for _ in 0..25 {
            scenario.backends[1].unsent.extend(vec![b'a'; per_100_ms]);
            scenario.run_ms(100);
        }
        assert_eq!(
            (scenario.client.end, scenario.cause()),
            (end, end.and(Some(ReplayCause::Pause)))
        );
    }
}

#[test]
fn new_backend_may_be_slow_to_start_response() {
    let mut scenario = http(GET, [serves(HALF, Fin), serves("", Stay)]);
    scenario.run_ms(100_000);
    scenario.backends[1].unsent = OTHER.into();
    scenario.run_ms(100);
    assert_eq!(scenario.received(), WHOLE);
}

#[test]
fn client_queues_for_a_full_backend() {
    let mut config = replay_config(Replay::Http);
    config.pools[0].queue_us = 60_000_000;
    config.pools[0].backends.iter_mut().for_each(|backend| backend.max_connections = Some(1));
    let scripts = [serves(HALF, Stay), serves("", Stay), serves(OTHER, Stay)];
    let mut scenario = Scenario::new(config, GET, scripts);
    scenario.run_ms(100);
    scenario.connect_another_client();
    scenario.run_ms(100);
    scenario.backends[0].then = Reset;
    scenario.run_ms(20_000);
    assert_eq!((scenario.received(), scenario.client.end), (HALF, None));
    (scenario.backends[1].then, scenario.backends[1].awaits) = (Reset, 0);
    scenario.run_ms(100);
    assert_eq!(scenario.received(), WHOLE);
}

#[test]
fn replayed_bytes_are_counted_for_new_backend() {
    let scenario = http(GET, [serves(HALF, Fin), serves(OTHER, Stay)]);
    assert_eq!(
        scenario.bytes_of(scenario.backends[1].addr),
        (GET.len() as u64, OTHER.len() as u64)
    );
}
