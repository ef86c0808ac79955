//! Relays that change their server.

mod invisible;
mod stage;
mod versions;

use engine::config::{ConfigError, ProxyHeader, Replay};
use engine::shard::{Coverage, End, ReplayCause, ServerChange, ServerOrder};

use super::net::{Net, Talk};
use crate::support::link::Link;
use crate::support::{Chance, kick, pattern};
use stage::Then::{Fin, Reset, Stay, Vanish};
use stage::{Program, Stage, replaying, serves};

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nContent-Length: 0\r\n\r\n";
const HALF: &str = "HTTP/1.1 200 OK\r\nServer: a\r\nContent-Length: 6\r\n\r\nabc";
const WHOLE: &str = "HTTP/1.1 200 OK\r\nServer: a\r\nContent-Length: 6\r\n\r\nabcdef";
const OTHER: &str =
    "HTTP/1.1 200 Fine\r\ncontent-length: 6\r\nServer: b\r\nSet-Cookie: c\r\n\r\nabcdef";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";

fn http(request: &str, servers: impl Into<Vec<Program>>) -> Stage {
    let mut stage = Stage::new(replaying(Replay::Http), request, servers);
    stage.run_ms(500);
    stage
}

fn order(stage: &mut Stage, server: u16, change: ServerChange, ends: bool) {
    let order = ServerOrder { pool: 0, server, change, ends };
    stage.input(|shard, now, out| shard.take_order(now, &order, out));
}

#[test]
fn another_server_goes_on_however_the_first_one_dies() {
    for death in [Fin, Reset, Vanish] {
        let mut stage = http(GET, [serves(HALF, death), serves(OTHER, Stay)]);
        stage.run_ms(6_000);
        assert_eq!((stage.got(), stage.counts()), (WHOLE, [1, 0, 0]), "{death:?}");
        assert_eq!(stage.servers[1].got, GET.as_bytes());
        assert_ne!(stage.servers[0].addr, stage.servers[1].addr);
        assert_eq!(stage.finish(), Some(Coverage::Replayed));
    }
}

#[test]
fn slow_server_that_answers_probes_is_kept() {
    let mut stage = http(GET, [serves(HALF, Stay)]);
    stage.run_ms(100_000);
    assert_eq!((stage.got(), stage.coverage()), (HALF, Some(Coverage::Covered)));
}

#[test]
fn half_a_head_never_reaches_the_client() {
    assert_eq!(http(GET, [serves(&HALF[..25], Fin), serves(OTHER, Stay)]).got(), OTHER);
}

#[test]
fn answer_that_differs_resets_before_a_wrong_byte() {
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
        let stage = http(GET, [serves(&first, Fin), serves(second, Stay)]);
        assert_eq!(
            (stage.got(), stage.client.end, stage.cause()),
            (&*first, Some(End::Reset), Some(cause))
        );
        assert_eq!(stage.finish(), Some(Coverage::Diverged));
    }
}

#[test]
fn unsafe_or_unclear_request_is_sent_once() {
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
        let stage = http(&request, [serves(HALF, Reset)]);
        assert_eq!(stage.servers[0].got, request.as_bytes());
        assert_eq!((stage.got(), stage.counts(), stage.cause()), (HALF, [0, 1, 0], Some(cause)));
    }
}

#[test]
fn unclear_answer_passes_unchanged() {
    let endless = format!("HTTP/1.1 200 {}", "a".repeat(20_000));
    let twice = HALF.replace("Server: a", "Content-Length: 7");
    for answer in ["ICY 200", "HTTP/1.1 101 Go\r\n\r\n", &endless, &twice, &format!("{CHUNKED}x")] {
        let stage = http(GET, [serves(answer, Fin)]);
        assert_eq!((stage.got(), stage.counts()), (answer, [0, 1, 0]));
    }
}

#[test]
fn post_waits_until_the_new_server_has_caught_up() {
    let mut stage = http(GET, [serves(HALF, Fin), serves("", Stay)]);
    stage.client.unsent = POST.into();
    stage.run_ms(100);
    assert_eq!(stage.servers[1].got, GET.as_bytes());
    stage.servers[1].unsent = OTHER.into();
    stage.run_ms(100);
    assert!(stage.servers[1].got.ends_with(POST.as_bytes()));
    assert_eq!((stage.got(), stage.counts()), (WHOLE, [1, 1, 0]));
}

#[test]
fn idle_client_outlives_its_server_for_a_while() {
    let mut stage = http(GET, [serves(WHOLE, Fin), serves(OTHER, Fin)]);
    stage.client.unsent = GET.into();
    stage.run_ms(9_000);
    assert_eq!((stage.got(), stage.client.got_fin), (&*format!("{WHOLE}{OTHER}"), false));
    stage.run_ms(2_000);
    assert_eq!(stage.client.end, Some(End::Closed));
    stage.finish();
}

#[test]
fn client_that_never_closes_is_reset_long_after_its_fin() {
    let mut stage = http(GET, [serves(WHOLE, Fin)]);
    // It waits for more, whatever comes.
    stage.client.awaits = usize::MAX;
    stage.run_ms(12_000);
    assert_eq!((stage.client.got_fin, stage.client.end), (true, None));
    stage.run_ms(stage.config.tcp.fin_wait_2_us / 1000);
    assert_eq!(stage.client.end, Some(End::Reset));
}

#[test]
fn announced_close_follows_the_answer() {
    let [half, whole] = [HALF, WHOLE].map(|it| it.replace("Server: a", "Connection: close"));
    for servers in [vec![serves(&whole, Fin)], vec![serves(half, Fin), serves(OTHER, Stay)]] {
        let stage = http(GET, servers);
        assert_eq!((stage.got(), stage.client.end), (&*whole, Some(End::Closed)));
        stage.finish();
    }
}

#[test]
fn response_without_a_length_continues_after_a_reset() {
    let answer = |body| format!("HTTP/1.0 200 OK\r\n\r\n{body}");
    let stage = http(GET, [serves(answer("ab"), Reset), serves(answer("abcd"), Fin)]);
    assert_eq!((stage.got(), stage.client.end), (&*answer("abcd"), Some(End::Closed)));
    assert_eq!(stage.finish(), Some(Coverage::Replayed));
}

#[test]
fn plain_conversation_is_repeated_behind_its_proxy_header() {
    let mut config = replaying(Replay::Plain);
    config.pools[0].proxy_header = ProxyHeader::V1;
    let mut stage = Stage::new(config, "ask", [serves("hello", Stay), serves("hello you", Stay)]);
    stage.client.awaits = 5;
    stage.run_ms(100);
    stage.servers[0].then = Reset;
    stage.run_ms(100);
    assert_eq!(stage.got(), "hello you");
    let got = &stage.servers[1].got;
    assert!(got.starts_with(b"PROXY") && got.ends_with(b"\nask") && *got == stage.servers[0].got);
}

#[test]
fn plain_backend_that_is_behind_gets_new_bytes_that_fit_the_journal() {
    for (len, passes) in [(5, true), (2000, false)] {
        let mut config = replaying(Replay::Plain);
        config.pools[0].replay_kib = 1;
        let mut stage =
            Stage::new(config, "ask", [serves("hello", Reset), serves("hello you", Stay)]);
        stage.servers[1].awaits = "ask".len() + len;
        stage.run_ms(100);
        stage.client.unsent = vec![b'x'; len];
        stage.run_ms(100);
        assert_eq!(stage.got(), if passes { "hello you" } else { "hello" });
        // The bytes that end the coverage follow as soon as the backend has caught up.
        stage.servers[1].awaits = 0;
        stage.run_ms(100);
        assert_eq!((stage.got(), stage.servers[1].got.len()), ("hello you", "ask".len() + len));
    }
}

#[test]
fn request_that_kills_servers_is_repeated_three_times() {
    let stage = http(GET, [HALF, "", "HT", ""].map(|answer| serves(answer, Fin)));
    assert_eq!((stage.got(), stage.client.end), (HALF, Some(End::Reset)));
    assert_eq!(stage.finish(), Some(Coverage::Uncovered));
}

#[test]
fn stalled_client_outlives_many_backends_in_bounded_memory() {
    const REQUESTS: usize = 8;
    let response =
        format!("HTTP/1.1 200 OK\r\nContent-Length: 40000\r\n\r\n{}", "a".repeat(40_000));
    let mut config = replaying(Replay::Http);
    config.services[0].send_buffer_bytes = 16 * 1024;
    let backends: Vec<_> = (0..REQUESTS).map(|_| serves(&response, Reset)).collect();
    let mut stage = Stage::new(config, &GET.repeat(REQUESTS), backends);
    stage.client.is_stalled = true;
    stage.run_ms(15_000);
    assert_eq!(stage.coverage(), Some(Coverage::Replayed));
    // One send buffer, one response and the journal.
    assert!(stage.used_blocks() <= 34, "{} blocks", stage.used_blocks());

    stage.client.is_stalled = false;
    stage.run_ms(2_000);
    assert!(stage.got() == response.repeat(REQUESTS), "{} bytes", stage.got().len());
    stage.finish();
}

#[test]
fn order_after_a_takeover_moves_the_client_if_a_server_comes_in_time() {
    for (wait_ms, got, end) in [(2_000, WHOLE, None), (6_000, HALF, Some(End::Reset))] {
        let mut stage = http(GET, [serves(HALF, Vanish), serves(OTHER, Stay)]);
        stage.input(|shard, now, _| shard.take_over(now));
        stage.input(kick);
        order(&mut stage, 1, ServerChange::Down, true);
        order(&mut stage, 0, ServerChange::Down, true);
        stage.run_ms(wait_ms);
        order(&mut stage, 1, ServerChange::Up, false);
        stage.run_ms(500);
        assert_eq!((stage.got(), stage.client.end), (got, end));
        stage.finish();
    }
}

#[test]
fn only_unanswered_requests_count_against_the_limit() {
    let mut config = replaying(Replay::Http);
    config.pools[0].replay_kib = 1;
    let mut stage = Stage::new(config, "", [serves("", Stay)]);
    for (count, uncovered) in [(30, 0), (30, 0), (40, 1)] {
        stage.client.unsent = GET.repeat(count).into();
        stage.run_ms(100);
        stage.servers[0].unsent = WHOLE.repeat(count).into();
        stage.run_ms(100);
        assert_eq!(stage.counts(), [0, uncovered, 0]);
    }
    assert_eq!(stage.got(), WHOLE.repeat(100));
}

#[test]
fn reload_that_switches_off_lets_a_replay_finish() {
    let mut stage = http(GET, [serves(HALF, Fin), serves("", Stay)]);
    stage.reload(replaying(Replay::Off));
    stage.servers[1].unsent = OTHER.into();
    stage.run_ms(100);
    assert_eq!((stage.got(), stage.counts()), (WHOLE, [1, 1, 0]));
}

#[test]
fn reload_that_switches_on_covers_new_clients_only() {
    for (age_ms, coverage) in [(0, Some(Coverage::Covered)), (100, None)] {
        let mut stage = Stage::new(replaying(Replay::Off), GET, [serves(WHOLE, Stay)]);
        stage.run_ms(age_ms);
        stage.reload(replaying(Replay::Http));
        assert_eq!(stage.finish(), coverage);
    }
}

#[test]
fn setting_is_invisible_when_off_and_refused_with_forward() {
    assert!(!toml::to_string(&replaying(Replay::Off).pools[0]).unwrap().contains("replay"));
    let mut config = replaying(Replay::Http);
    config.pools[0].forward = true;
    assert!(matches!(config.validate(), Err(ConfigError::ForwardedReplay { .. })));
}

/// A request, the head of its answer, and the body.
fn exchange(chance: &mut Chance) -> [String; 3] {
    let len = 1 + if chance.one_in(3) { chance.below(20_000) } else { chance.below(50) };
    let body: String = (0..len).map(|at| char::from(b'a' + pattern(at) % 26)).collect();
    let head = |status| format!("HTTP/1.1 {status} A\r\nDate: ~\r\nContent-Length: {len}\r\n\r\n");
    let chunks = format!("{len:x};a\r\n{body}\r\n1\r\nb\r\n0\r\nA: b\r\n\r\n");
    match chance.below(6) {
        0 => [GET.replace("GET", "HEAD"), head(200), String::new()],
        1 => [GET.into(), head(304), String::new()],
        2 => [GET.replace("GET", "OPTIONS"), head(204), String::new()],
        3 => [GET.into(), CHUNKED.into(), chunks],
        4 => [GET.into(), format!("HTTP/1.1 103 A\r\n\r\n{}", head(200)), body],
        _ => [GET.into(), head(206), body],
    }
}

#[test]
fn pipelined_answers_survive_deaths_at_any_byte() {
    let cases = std::env::var("PROPTEST_CASES").map_or(64, |cases| cases.parse().unwrap());
    for seed in 0..cases {
        let chance = &mut Chance(seed);
        let all: Vec<_> = (0..5).map(|_| exchange(chance)).collect();
        let requests = |from: usize| all[from..].iter().map(|it| &*it[0]).collect::<String>();
        // Each server has dates of another length.
        let answers = |some: &[[String; 3]], server: usize| {
            some.iter()
                .map(|it| it[1].replace('~', &"~".repeat(server)) + &it[2])
                .collect::<String>()
        };
        let (mut servers, mut asked, mut from) = (Vec::new(), Vec::new(), 0);
        for number in 0..4 {
            let mut server = serves(answers(&all[from..], number), Stay);
            server.awaits = requests(from).len();
            asked.push(requests(from));
            if number < 3 {
                let dies_in = (from + chance.below(3) as usize).min(4);
                let part = chance.below(answers(&all[dies_in..=dies_in], number).len() as u64);
                server.unsent.truncate(answers(&all[from..dies_in], number).len() + part as usize);
                (server.then, from) = ([Fin, Reset, Vanish][chance.below(3) as usize], dies_in);
            }
            servers.push(server);
        }
        let mut config = replaying(Replay::Http);
        config.services[0].send_buffer_bytes = 4096 << chance.below(4);
        let mut stage = Stage::new(config, &requests(0), servers);
        let short = answers(&all, 0).len() < 1000;
        stage.piece =
            if short { 1 + chance.below(20) } else { 500 + chance.below(20_000) } as usize;
        stage.link = Link::new(super::bad(), seed);
        stage.set_options(|options| options.replay_pause_us = u64::MAX);
        stage.run_ms(200_000);
        let got = versions::unchunked(&stage.got().replace('~', ""));
        assert!(got == versions::unchunked(&answers(&all, 0)), "seed {seed}");
        for (server, asked) in stage.servers.iter().zip(asked) {
            assert_eq!(server.got, asked.as_bytes(), "seed {seed}");
        }
        assert_eq!(stage.finish(), Some(Coverage::Replayed), "seed {seed}");
    }
}

#[test]
fn journals_get_along_with_little_memory_and_full_servers() {
    let mut config = replaying(Replay::Plain);
    config.pool_blocks = 96;
    config.pools[0].queue_us = 600_000_000;
    config.pools[0].backends.iter_mut().for_each(|server| server.max_connections = Some(4));
    let mut net = Net::new(config, super::bad(), 2);
    for talk in 0..20 {
        net.begin(Talk { up: talk * 2_000, down: 30_000, ..Talk::default() });
    }
    assert!(net.run_until(600_000_000, |net| net.clients.iter().all(|side| side.end.is_some())));
    assert!(
        net.clients.iter().all(|side| (side.received, side.end) == (30_000, Some(End::Closed)))
    );
    let counts = net.relay.pools().next().expect("one pool").replay;
    assert!((1..20).contains(&counts.uncovered) && counts.diverged == 0, "{counts:?}");
    net.assert_empty();
}
