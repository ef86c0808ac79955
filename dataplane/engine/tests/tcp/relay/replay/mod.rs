//! Tests of replay, which fails a relay over to another backend.

mod scenario;
mod standby;
mod transparency;
mod versions;
mod work;

use engine::settings::{ProxyHeader, Replay};
use engine::shard::{BackendChange, BackendUpdate, Coverage, End, Input, ReplayCause};

use super::net::{Exchange, Net};
use crate::support::link::Link;
use crate::support::{Random, kick, pattern};
use scenario::Then::{Fin, Reset, Stay, Vanish};
use scenario::{Scenario, Script, replay_config, serves};

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nContent-Length: 0\r\n\r\n";
const HALF: &str = "HTTP/1.1 200 OK\r\nServer: a\r\nContent-Length: 6\r\n\r\nabc";
const WHOLE: &str = "HTTP/1.1 200 OK\r\nServer: a\r\nContent-Length: 6\r\n\r\nabcdef";
const OTHER: &str =
    "HTTP/1.1 200 Fine\r\ncontent-length: 6\r\nServer: b\r\nSet-Cookie: c\r\n\r\nabcdef";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";

fn http(request: &str, backends: impl Into<Vec<Script>>) -> Scenario {
    let mut scenario = Scenario::new(replay_config(Replay::Http), request, backends);
    scenario.run_ms(500);
    scenario
}

fn command(scenario: &mut Scenario, backend: u16, change: BackendChange, reset_connections: bool) {
    let command = BackendUpdate { pool: 0, backend, change, ends: reset_connections };
    scenario.net.input(|shard, now, out| shard.apply(now, Input::Command(&command), out).unwrap());
}

#[test]
fn replay_continues_after_fin_reset_or_silence() {
    for failure in [Fin, Reset, Vanish] {
        let mut scenario = http(GET, [serves(HALF, failure), serves(OTHER, Stay)]);
        scenario.run_ms(6_000);
        assert_eq!((scenario.received(), scenario.counts()), (WHOLE, [1, 0, 0]), "{failure:?}");
        assert_eq!(scenario.backends[1].received, GET.as_bytes());
        assert_ne!(scenario.backends[0].addr, scenario.backends[1].addr);
        assert_eq!(scenario.finish(), Some(Coverage::Replayed));
    }
}

#[test]
fn slow_backend_that_acks_probes_is_kept() {
    let mut scenario = http(GET, [serves(HALF, Stay)]);
    scenario.run_ms(100_000);
    assert_eq!((scenario.received(), scenario.coverage()), (HALF, Some(Coverage::Covered)));
}

#[test]
fn partial_head_is_not_forwarded() {
    assert_eq!(http(GET, [serves(&HALF[..25], Fin), serves(OTHER, Stay)]).received(), OTHER);
}

#[test]
fn differing_response_resets_client_before_wrong_byte() {
    let changes = [
        ("abc", "abX", ReplayCause::Body),
        (": 6", ": 7", ReplayCause::ContentLength),
        ("200", "206", ReplayCause::Status),
        ("Server", "Content-Range", ReplayCause::ContentRange),
        ("Server", "Content-Type", ReplayCause::ContentType),
        ("HTTP", "", ReplayCause::BadResponse),
    ];
    let cases = changes.map(|(from, to, cause)| (HALF.to_owned(), WHOLE.replace(from, to), cause));
    let shorter = |end| {
        (format!("{CHUNKED}4\r\nab"), format!("{CHUNKED}{end}\r\n0\r\n\r\n"), ReplayCause::Body)
    };
    for (first, second, cause) in cases.into_iter().chain(["1\r\na", "2\r\nab"].map(shorter)) {
        let scenario = http(GET, [serves(&first, Fin), serves(second, Stay)]);
        assert_eq!(
            (scenario.received(), scenario.client.end, scenario.cause()),
            (&*first, Some(End::Reset), Some(cause))
        );
        assert_eq!(scenario.finish(), Some(Coverage::Diverged));
    }
}

#[test]
fn unsafe_or_ambiguous_request_is_not_replayed() {
    let fields = [
        ("Content-Length: 1", ReplayCause::RequestBody),
        ("Transfer-Encoding: chunked", ReplayCause::RequestBody),
        ("A : b", ReplayCause::BadRequest),
        ("A: b\nC: d", ReplayCause::BadRequest),
        ("Authorization: NTLM a", ReplayCause::Authorization),
    ];
    let others = [
        (POST, ReplayCause::Post),
        ("POST\0", ReplayCause::OtherMethod),
        ("CONNECT a:1 HTTP/1.1\r\n\r\n", ReplayCause::Connect),
        ("GET / HTTP/1.1\n\n", ReplayCause::BadRequest),
    ];
    let requests = fields.map(|(field, cause)| (GET.replace("Host: a", field), cause)).into_iter();
    for (request, cause) in
        requests.chain(others.map(|(other, cause)| (format!("{GET}{other}"), cause)))
    {
        let scenario = http(&request, [serves(HALF, Reset)]);
        assert_eq!(scenario.backends[0].received, request.as_bytes());
        assert_eq!(
            (scenario.received(), scenario.counts(), scenario.cause()),
            (HALF, [0, 1, 0], Some(cause))
        );
    }
}

#[test]
fn unparsable_response_is_forwarded_unchanged() {
    let endless = format!("HTTP/1.1 200 {}", "a".repeat(20_000));
    let duplicate_length = HALF.replace("Server: a", "Content-Length: 7");
    for response in
        ["ICY 200", "HTTP/1.1 101 Go\r\n\r\n", &endless, &duplicate_length, &format!("{CHUNKED}x")]
    {
        let scenario = http(GET, [serves(response, Fin)]);
        assert_eq!((scenario.received(), scenario.counts()), (response, [0, 1, 0]));
    }
}

#[test]
fn post_waits_until_the_new_backend_has_caught_up() {
    let mut scenario = http(GET, [serves(HALF, Fin), serves("", Stay)]);
    scenario.client.unsent = POST.into();
    scenario.run_ms(100);
    assert_eq!(scenario.backends[1].received, GET.as_bytes());
    scenario.backends[1].unsent = OTHER.into();
    scenario.run_ms(100);
    assert!(scenario.backends[1].received.ends_with(POST.as_bytes()));
    assert_eq!((scenario.received(), scenario.counts()), (WHOLE, [1, 1, 0]));
}

#[test]
fn idle_client_briefly_outlives_its_backend() {
    let mut scenario = http(GET, [serves(WHOLE, Fin), serves(OTHER, Fin)]);
    scenario.client.unsent = GET.into();
    scenario.run_ms(9_000);
    assert_eq!(
        (scenario.received(), scenario.client.fin_received),
        (&*format!("{WHOLE}{OTHER}"), false)
    );
    scenario.run_ms(2_000);
    assert_eq!(scenario.client.end, Some(End::Closed));
    scenario.finish();
}

#[test]
fn client_that_never_closes_is_reset_long_after_its_fin() {
    let mut scenario = http(GET, [serves(WHOLE, Fin)]);
    // The client keeps waiting for more data, even after the FIN.
    scenario.client.awaits = usize::MAX;
    scenario.run_ms(12_000);
    assert_eq!((scenario.client.fin_received, scenario.client.end), (true, None));
    scenario.run_ms(scenario.net.config.tcp.fin_wait_2_us / 1000);
    assert_eq!(scenario.client.end, Some(End::Reset));
}

#[test]
fn connection_close_header_is_honored() {
    let [half, whole] =
        [HALF, WHOLE].map(|response| response.replace("Server: a", "Connection: close"));
    for backends in [vec![serves(&whole, Fin)], vec![serves(half, Fin), serves(OTHER, Stay)]] {
        let scenario = http(GET, backends);
        assert_eq!((scenario.received(), scenario.client.end), (&*whole, Some(End::Closed)));
        scenario.finish();
    }
}

#[test]
fn response_without_a_length_continues_after_a_reset() {
    let response = |body| format!("HTTP/1.0 200 OK\r\n\r\n{body}");
    let scenario = http(GET, [serves(response("ab"), Reset), serves(response("abcd"), Fin)]);
    assert_eq!((scenario.received(), scenario.client.end), (&*response("abcd"), Some(End::Closed)));
    assert_eq!(scenario.finish(), Some(Coverage::Replayed));
}

#[test]
fn raw_exchange_is_replayed_after_proxy_header() {
    let mut config = replay_config(Replay::Plain);
    config.pools[0].proxy_header = ProxyHeader::V1;
    let mut scenario =
        Scenario::new(config, "ask", [serves("hello", Stay), serves("hello you", Stay)]);
    scenario.client.awaits = 5;
    scenario.run_ms(100);
    scenario.backends[0].then = Reset;
    scenario.run_ms(100);
    assert_eq!(scenario.received(), "hello you");
    let received = &scenario.backends[1].received;
    assert!(
        received.starts_with(b"PROXY")
            && received.ends_with(b"\nask")
            && *received == scenario.backends[0].received
    );
}

#[test]
fn raw_data_is_forwarded_during_catch_up_if_it_fits() {
    for (len, passes) in [(5, true), (2000, false)] {
        let mut config = replay_config(Replay::Plain);
        crate::support::limit_replay(&mut config, 1);
        let mut scenario =
            Scenario::new(config, "ask", [serves("hello", Reset), serves("hello you", Stay)]);
        scenario.backends[1].awaits = "ask".len() + len;
        scenario.run_ms(100);
        scenario.client.unsent = vec![b'x'; len];
        scenario.run_ms(100);
        assert_eq!(scenario.received(), if passes { "hello you" } else { "hello" });
        // Data that would end the coverage is forwarded as soon as the backend has caught up.
        scenario.backends[1].awaits = 0;
        scenario.run_ms(100);
        assert_eq!(
            (scenario.received(), scenario.backends[1].received.len()),
            ("hello you", "ask".len() + len)
        );
    }
}

#[test]
fn request_that_kills_backends_is_replayed_three_times() {
    let scenario = http(GET, [HALF, "", "HT", ""].map(|response| serves(response, Fin)));
    assert_eq!((scenario.received(), scenario.client.end), (HALF, Some(End::Reset)));
    assert_eq!(scenario.finish(), Some(Coverage::Uncovered));
}

#[test]
fn stalled_client_outlives_many_backends_in_bounded_memory() {
    const REQUESTS: usize = 8;
    let response =
        format!("HTTP/1.1 200 OK\r\nContent-Length: 40000\r\n\r\n{}", "a".repeat(40_000));
    let mut config = replay_config(Replay::Http);
    config.services[0].send_buffer_bytes = 16 * 1024;
    let backends: Vec<_> = (0..REQUESTS).map(|_| serves(&response, Reset)).collect();
    let mut scenario = Scenario::new(config, &GET.repeat(REQUESTS), backends);
    scenario.client.is_stalled = true;
    scenario.run_ms(15_000);
    assert_eq!(scenario.coverage(), Some(Coverage::Replayed));
    // The limit covers one send buffer, one response and the journal.
    assert!(scenario.used_blocks() <= 34, "{} blocks", scenario.used_blocks());

    scenario.client.is_stalled = false;
    scenario.run_ms(2_000);
    assert!(
        scenario.received() == response.repeat(REQUESTS),
        "{} bytes",
        scenario.received().len()
    );
    scenario.finish();
}

#[test]
fn command_after_takeover_fails_over_if_backend_recovers() {
    for (wait_ms, received, end) in [(2_000, WHOLE, None), (6_000, HALF, Some(End::Reset))] {
        let mut scenario = http(GET, [serves(HALF, Vanish), serves(OTHER, Stay)]);
        scenario.net.input(|shard, now, _| shard.take_over(now));
        scenario.net.input(kick);
        command(&mut scenario, 1, BackendChange::Down, true);
        command(&mut scenario, 0, BackendChange::Down, true);
        scenario.run_ms(wait_ms);
        command(&mut scenario, 1, BackendChange::Up, false);
        scenario.run_ms(500);
        assert_eq!((scenario.received(), scenario.client.end), (received, end));
        scenario.finish();
    }
}

#[test]
fn only_outstanding_requests_count_against_limit() {
    let mut config = replay_config(Replay::Http);
    crate::support::limit_replay(&mut config, 1);
    let mut scenario = Scenario::new(config, "", [serves("", Stay)]);
    for (count, uncovered) in [(30, 0), (30, 0), (40, 1)] {
        scenario.client.unsent = GET.repeat(count).into();
        scenario.run_ms(100);
        scenario.backends[0].unsent = WHOLE.repeat(count).into();
        scenario.run_ms(100);
        assert_eq!(scenario.counts(), [0, uncovered, 0]);
    }
    assert_eq!(scenario.received(), WHOLE.repeat(100));
}

#[test]
fn connection_stays_covered_after_a_reload_disables_replay_or_removes_its_pool() {
    for is_removed in [false, true] {
        let mut scenario = http(GET, [serves(HALF, Stay), serves(OTHER, Stay)]);
        let mut config = replay_config(Replay::Off);
        config.pools[0].name += if is_removed { "-new" } else { "" };
        scenario.reload(config);
        scenario.backends[0].then = Fin;
        scenario.run_ms(100);
        assert_eq!((scenario.received(), scenario.coverage()), (WHOLE, Some(Coverage::Replayed)));
        scenario.finish();
    }
}

#[test]
fn enabling_replay_covers_only_new_clients() {
    for (age_ms, coverage) in [(0, Some(Coverage::Covered)), (100, None)] {
        let mut scenario = Scenario::new(replay_config(Replay::Off), GET, [serves(WHOLE, Stay)]);
        scenario.run_ms(age_ms);
        scenario.reload(replay_config(Replay::Http));
        assert_eq!(scenario.finish(), coverage);
    }
}

/// Returns a random request, and the head and body of its response.
fn random_exchange(rng: &mut Random) -> [String; 3] {
    let len = 1 + if rng.one_in(3) { rng.below(20_000) } else { rng.below(50) };
    let body: String = (0..len).map(|at| char::from(b'a' + pattern(at) % 26)).collect();
    let head = |status| format!("HTTP/1.1 {status} A\r\nDate: ~\r\nContent-Length: {len}\r\n\r\n");
    let chunks = format!("{len:x};a\r\n{body}\r\n1\r\nb\r\n0\r\nA: b\r\n\r\n");
    match rng.below(6) {
        0 => [GET.replace("GET", "HEAD"), head(200), String::new()],
        1 => [GET.into(), head(304), String::new()],
        2 => [GET.replace("GET", "OPTIONS"), head(204), String::new()],
        3 => [GET.into(), CHUNKED.into(), chunks],
        4 => [GET.into(), format!("HTTP/1.1 103 A\r\n\r\n{}", head(200)), body],
        _ => [GET.into(), head(206), body],
    }
}

#[test]
fn pipelined_responses_survive_failure_at_any_byte() {
    let cases = std::env::var("PROPTEST_CASES").map_or(64, |cases| cases.parse().unwrap());
    for seed in 0..cases {
        let rng = &mut Random(seed);
        let all: Vec<_> = (0..5).map(|_| random_exchange(rng)).collect();
        let requests =
            |from: usize| all[from..].iter().map(|exchange| &*exchange[0]).collect::<String>();
        // Each backend sends `Date` headers of a different length.
        let responses = |exchanges: &[[String; 3]], backend: usize| {
            exchanges
                .iter()
                .map(|exchange| exchange[1].replace('~', &"~".repeat(backend)) + &exchange[2])
                .collect::<String>()
        };
        let (mut backends, mut expected, mut from) = (Vec::new(), Vec::new(), 0);
        for number in 0..4 {
            let mut backend = serves(responses(&all[from..], number), Stay);
            backend.awaits = requests(from).len();
            expected.push(requests(from));
            if number < 3 {
                let dies_in = (from + rng.below(3) as usize).min(4);
                let part = rng.below(responses(&all[dies_in..=dies_in], number).len() as u64);
                backend
                    .unsent
                    .truncate(responses(&all[from..dies_in], number).len() + part as usize);
                (backend.then, from) = ([Fin, Reset, Vanish][rng.below(3) as usize], dies_in);
            }
            backends.push(backend);
        }
        let mut config = replay_config(Replay::Http);
        config.services[0].send_buffer_bytes = 4096 << rng.below(4);
        let mut scenario = Scenario::new(config, &requests(0), backends);
        let short = responses(&all, 0).len() < 1000;
        scenario.max_write =
            if short { 1 + rng.below(20) } else { 500 + rng.below(20_000) } as usize;
        scenario.net.link = Link::new(super::bad_link(), seed);
        scenario.set_replay(|it| it.max_pause_us = u64::MAX);
        scenario.run_ms(200_000);
        let received = versions::unchunked(&scenario.received().replace('~', ""));
        assert!(received == versions::unchunked(&responses(&all, 0)), "seed {seed}");
        for (backend, expected) in scenario.backends.iter().zip(expected) {
            assert_eq!(backend.received, expected.as_bytes(), "seed {seed}");
        }
        assert_eq!(scenario.finish(), Some(Coverage::Replayed), "seed {seed}");
    }
}

#[test]
fn replay_works_with_little_memory_and_full_backends() {
    let mut config = replay_config(Replay::Plain);
    config.pool_blocks = 96;
    config.pools[0].queue_us = 600_000_000;
    config.pools[0].backends.iter_mut().for_each(|backend| backend.max_connections = Some(4));
    let mut net = Net::new(config, super::bad_link(), 2);
    for index in 0..20 {
        net.begin(Exchange::new(index * 2_000, 30_000));
    }
    assert!(net.run_until(600_000_000, |net| net.clients.iter().all(|side| side.end.is_some())));
    assert!(
        net.clients.iter().all(|side| (side.received, side.end) == (30_000, Some(End::Closed)))
    );
    let counts = net.counts().replay;
    assert!((1..20).contains(&counts.uncovered) && counts.diverged == 0, "{counts:?}");
    net.assert_empty();
}
