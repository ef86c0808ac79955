//! Tests of pools with a hot standby. The first script is the active backend, and the second one is the standby.

mod recording;

use engine::settings::{PoolMode, Replay, SettingsBuilder, StandbySettings};
use engine::shard::ReplayCause::{self, *};
use engine::shard::{BackendChange, ConnectionId, End, Input, Protection, Staleness};

use super::scenario::Then::{self, Fin, Reset, Stay, Vanish};
use super::scenario::{Scenario, Script, replay_config, serves};
use super::{CHUNKED, GET, HALF, OTHER, WHOLE, command};
use crate::relay::bad_link;
use crate::support::link::Link;
use crate::support::{Random, pattern};

const WAIT_MS: u64 = 5_000;
const LAG: usize = 64 << 10;
const PLAIN: fn(&mut StandbySettings) = |_| {};
const BOTH: fn(&mut StandbySettings) = |options| options.waits_for_both = true;
const HTTP: fn(&mut StandbySettings) = |options| options.is_http = true;

fn config() -> SettingsBuilder {
    let mut config = replay_config(Replay::Off).with(|it| it.pool_blocks = 1024);
    let service = &mut config.services[0];
    (service.send_buffer_bytes, service.recv_buffer_bytes) = (32 << 10, 64 << 10);
    config
}

fn prepare(
    change: impl Fn(&mut StandbySettings),
    request: &str,
    backends: [Script; 2],
) -> Scenario {
    let mut scenario = Scenario::new(config(), request, backends);
    let mut standby = StandbySettings { max_lag_bytes: LAG as u32, ..StandbySettings::default() };
    change(&mut standby);
    scenario.set_mode(PoolMode::Standby(standby));
    scenario
}

fn run(change: impl Fn(&mut StandbySettings), request: &str, backends: [Script; 2]) -> Scenario {
    let mut scenario = prepare(change, request, backends);
    scenario.run_ms(100);
    scenario
}

fn bytes(len: usize) -> Vec<u8> {
    (0..len as u64).map(pattern).collect()
}

impl Scenario {
    /// Returns why the client is unprotected, and why each backend is stale.
    fn causes(&self) -> (Option<ReplayCause>, Vec<Option<ReplayCause>>) {
        let own =
            self.relay().connections().protection(ConnectionId(0)).and_then(Protection::cause);
        (own, self.relay().pools().staleness(0).map(|staleness| staleness.cause()).collect())
    }

    fn assert_protected(&self) {
        assert_eq!(
            self.relay().connections().protection(ConnectionId(0)),
            Some(Protection::Protected)
        );
        assert_eq!(self.causes().1, [None, None]);
    }

    #[track_caller]
    fn assert_dropped(&self, backend: usize, cause: ReplayCause) {
        let stale = (0..2).map(|index| (index == backend).then_some(cause)).collect();
        assert_eq!(self.causes(), (Some(cause), stale));
    }

    /// Checks the mark of one backend, and that the other one has none.
    #[track_caller]
    fn assert_stale(&self, backend: usize, cause: Option<ReplayCause>) {
        let stale = self.causes().1;
        assert_eq!((stale[backend], stale[1 - backend]), (cause, None));
    }

    fn raise_staleness(&mut self, backend: u16, mark: Staleness) {
        self.net.input(|shard, now, out| {
            shard.apply(now, Input::Staleness((0, backend), mark), out).unwrap()
        });
    }

    /// Stops the client from closing in response to a FIN.
    fn keep_client_open(&mut self) {
        self.client.awaits = usize::MAX;
    }

    fn send(&mut self, backend: usize, bytes: impl AsRef<[u8]>, then: Then) {
        self.backends[backend].unsent.extend(bytes.as_ref());
        self.backends[backend].then = then;
        self.run_ms(100);
    }
}

#[test]
fn both_backends_receive_the_data_and_the_client_receives_one_copy() {
    let mut scenario = run(PLAIN, "ping", [serves("pong", Stay), serves("pong", Stay)]);
    assert_eq!(scenario.received(), "pong");
    assert!(scenario.backends.iter().all(|backend| backend.received == b"ping"));
    assert_eq!(scenario.relay().pools().standby_counts(0).protected, 1);
    scenario.run_ms(3 * WAIT_MS);
    scenario.assert_protected();
    scenario.client.then = Fin;
    scenario.run_ms(100);
    assert!(scenario.client.fin_received && scenario.backends.iter().all(|it| it.fin_received));
    assert_eq!(scenario.causes().1, [None, None]);
    assert_eq!(scenario.relay().pools().standby_counts(0).protected, 0);
    scenario.finish();
}

#[test]
fn connection_continues_on_either_backend_from_the_same_byte() {
    for (lost, cause, stalled) in [(0, ActiveLost, ActiveStalled), (1, StandbyLost, StandbyLost)] {
        for failure in [Fin, Reset, Vanish].into_iter().filter(|it| lost == 0 || *it != Vanish) {
            for survivor_has in ["a", "abc", "abcd"] {
                let mut backends = [serves(survivor_has, Stay), serves(survivor_has, Stay)];
                backends[lost] = serves("abc", failure);
                let mut scenario = run(PLAIN, "x", backends);
                scenario.send(1 - lost, &"abcdef"[survivor_has.len()..], Stay);
                if failure == Vanish {
                    assert_eq!(scenario.received(), "abc");
                    scenario.run_ms(WAIT_MS);
                }
                assert_eq!(scenario.received(), "abcdef", "{lost} {failure:?} {survivor_has}");
                scenario.assert_dropped(lost, if failure == Vanish { stalled } else { cause });
                scenario.client.unsent.push(b'y');
                scenario.run_ms(100);
                assert!(
                    scenario.backends[1 - lost].received == b"xy" && !scenario.client.fin_received
                );
                scenario.finish();
            }
        }
    }
}

#[test]
fn end_of_both_backends_is_forwarded_and_makes_neither_stale() {
    for then in [Fin, Reset] {
        let mut scenario = run(PLAIN, "x", [serves("bye", then), serves("b", Stay)]);
        assert!(!scenario.client.fin_received && scenario.client.end.is_none());
        scenario.send(1, "ye", then);
        assert_eq!(scenario.received(), "bye");
        assert_eq!(scenario.client.fin_received, then == Fin);
        assert_eq!(scenario.client.end, Some(if then == Fin { End::Closed } else { End::Reset }));
        scenario.run_ms(2 * WAIT_MS);
        assert_eq!(scenario.causes().1, [None, None]);
        scenario.finish();
    }
}

#[test]
fn backends_that_have_sent_a_fin_still_receive_data() {
    let mut scenario = run(PLAIN, "x", [serves("", Stay), serves("", Stay)]);
    scenario.keep_client_open();
    (0..2).for_each(|backend| scenario.send(backend, "", Fin));
    assert!(scenario.client.fin_received);
    (scenario.client.unsent, scenario.client.awaits) = (b"y".into(), 0);
    scenario.run_ms(100);
    assert!(
        scenario.client.fin_received && scenario.backends.iter().all(|it| it.received == b"xy")
    );
    scenario.finish();
}

#[test]
fn backend_that_leaves_an_idle_connection_is_stale_only_after_more_data() {
    for (lost, cause) in [(0, ActiveLost), (1, StandbyLost)] {
        for (then, next) in [Fin, Reset]
            .into_iter()
            .flat_map(|then| [None, Some(MissedWrite), Some(cause)].map(|next| (then, next)))
        {
            let mut scenario = run(BOTH, "x", [serves("a", Stay), serves("a", Stay)]);
            scenario.send(lost, "", then);
            scenario.run_ms(WAIT_MS - 200);
            scenario.assert_protected();
            scenario.run_ms(200);
            assert_eq!(scenario.causes(), (Some(cause), vec![None, None]));
            assert!(!scenario.client.fin_received);
            match next {
                None => scenario.client.then = Fin,
                Some(MissedWrite) => scenario.client.unsent.push(b'y'),
                Some(_) => scenario.backends[1 - lost].unsent.push(b'b'),
            }
            scenario.run_ms(100);
            scenario.assert_stale(lost, next);
            scenario.finish();
        }
    }
}

#[test]
fn backend_that_leaves_without_responding_is_stale() {
    let mut scenario = run(BOTH, "x", [serves("", Fin), serves("", Stay)]);
    scenario.run_ms(WAIT_MS);
    scenario.assert_dropped(0, ActiveLost);
}

#[test]
fn different_greetings_stop_the_pool() {
    for options in [PLAIN, BOTH] {
        let mut greeters = [serves("a", Stay), serves("b", Stay)];
        greeters.iter_mut().for_each(|script| script.awaits = 0);
        let scenario = run(options, "", greeters);
        assert_eq!(scenario.causes().1, [Some(Body); 2]);
        assert_eq!(scenario.client.end, Some(End::Reset));
        scenario.finish();
    }
}

#[test]
fn data_that_neither_backend_takes_makes_neither_stale() {
    // The client ends before or after the first backend, and the second backend may take the data after all.
    for (is_client_first, recovers) in [(true, false), (false, false), (true, true), (false, true)]
    {
        let mut scenario = run(BOTH, "x", [serves("a", Stay), serves("a", Stay)]);
        scenario.backends.iter_mut().for_each(|backend| backend.is_stalled = true);
        scenario.client.unsent = bytes(LAG + 10_000);
        scenario.client.then = if is_client_first { Reset } else { Stay };
        scenario.run_ms(1_000);
        scenario.send(0, "", Reset);
        scenario.client.then = Reset;
        scenario.run_ms(100);
        scenario.backends[1].is_stalled = !recovers;
        scenario.send(1, "", if recovers { Stay } else { Reset });
        scenario.run_ms(WAIT_MS);
        scenario.assert_stale(0, recovers.then_some(MissedWrite));
        scenario.finish();
    }
}

/// Returns a scenario in which nothing listens on the ports of the `closed` backends.
fn with_closed_ports(closed: &[usize], request: &str) -> Scenario {
    let mut config = config();
    closed.iter().for_each(|backend| config.pools[0].backends[*backend].endpoint.port += 1);
    let mut scenario = Scenario::new(config, request, [serves("", Stay), serves("", Stay)]);
    scenario.set_mode(PoolMode::Standby(StandbySettings::default()));
    scenario
}

#[test]
fn refusal_marks_a_backend_that_was_running_unless_it_is_the_last() {
    for closed in [&[0][..], &[1], &[0, 1]] {
        for known in [Staleness::default(), Staleness::SEEN] {
            let mut scenario = with_closed_ports(closed, "");
            for backend in 0..2 {
                scenario.raise_staleness(backend, known);
            }
            scenario.run_ms(1_000);
            scenario.assert_stale(closed[0], (known == Staleness::SEEN).then_some(Refused));
        }
    }
}

#[test]
fn data_before_an_early_reset_reaches_both_backends_or_marks_one() {
    for closed in [&[][..], &[0], &[1]] {
        let mut scenario = with_closed_ports(closed, "last");
        scenario.client.then = Reset;
        scenario.drops_backend_packets = true;
        scenario.run_ms(100);
        let client = scenario.relay().connections().info(ConnectionId(0)).unwrap();
        assert!(client.state == engine::tcp::State::Closed && scenario.backends[0].addr.is_none());
        scenario.drops_backend_packets = false;
        scenario.run_ms(WAIT_MS);
        let served = scenario.backends.iter().filter(|it| it.received == b"last").count();
        assert_eq!(served, 2 - closed.len());
        let stale = scenario.causes().1;
        assert_eq!((0..2).filter(|it| stale[*it].is_some()).collect::<Vec<_>>(), closed);
        scenario.finish();
    }
}

#[test]
fn mirror_that_was_ahead_continues_when_an_upgrade_changes_the_release_rule() {
    let mut scenario = run(PLAIN, "x", [serves("abc", Stay), serves("a", Stay)]);
    let mut standby = scenario.net.config.pools[0].standby().unwrap();
    BOTH(&mut standby);
    scenario.set_mode(PoolMode::Standby(standby));
    scenario.send(0, "de", Stay);
    assert_eq!(scenario.received(), "abc");
    scenario.send(1, "bcd", Stay);
    assert_eq!(scenario.received(), "abcd");
    scenario.assert_protected();
    scenario.finish();
}

#[test]
fn mark_reaches_a_renamed_pool_from_before_and_after_the_reload() {
    for is_before in [true, false] {
        let then = if is_before { Reset } else { Stay };
        let mut scenario = run(BOTH, "x", [serves("a", then), serves("ab", Stay)]);
        let mut config = config();
        config.pools[0].name = "renamed".into();
        config.pools[0].backends.reverse();
        scenario.reload(config);
        scenario.send(0, "", Reset);
        assert_eq!(scenario.received(), "ab");
        scenario.assert_stale(1, Some(ActiveLost));
        scenario.finish();
    }
}

#[test]
fn backend_on_a_failed_host_does_not_replace_one_that_closes_normally() {
    for (dead, cause) in [(0, ActiveLost), (1, StandbyLost)] {
        let mut scenario = run(PLAIN, "x", [serves("a", Stay), serves("a", Stay)]);
        scenario.keep_client_open();
        scenario.send(dead, "", Vanish);
        scenario.run_ms(1_000);
        scenario.send(1 - dead, "", Fin);
        scenario.run_ms(WAIT_MS);
        assert_eq!(scenario.causes(), (Some(cause), vec![None, None]));
        assert!(scenario.client.fin_received);
    }
}

#[test]
fn client_receives_one_interim_response_across_a_failover() {
    let interim = "HTTP/1.1 100 Continue\r\n\r\n";
    for active in ["", interim] {
        let mut scenario = run(HTTP, GET, [serves(active, Reset), serves("", Stay)]);
        scenario.run_ms(WAIT_MS);
        scenario.send(1, interim, Stay);
        assert_eq!(scenario.received(), interim);
        scenario.send(1, WHOLE, Stay);
        assert_eq!(scenario.received(), format!("{interim}{WHOLE}"));
        scenario.finish();
    }
}

#[test]
fn idle_timeout_closes_both_backends_and_makes_neither_stale() {
    let mut config = config();
    config.services[0].idle_timeout_us = Some(20_000_000);
    let mut scenario = Scenario::new(config, "x", [serves("", Stay), serves("", Stay)]);
    scenario.set_mode(PoolMode::Standby(StandbySettings::default()));
    scenario.send(0, "a", Stay);
    scenario.run_ms(2 * WAIT_MS);
    scenario.send(1, "a", Stay);
    scenario.run_ms(40_000);
    assert!(scenario.backends.iter().all(|backend| backend.fin_received));
    assert_eq!(scenario.causes().1, [None, None]);
    scenario.finish();
}

#[test]
fn difference_in_a_stateful_pool_resets_the_client_and_marks_both_backends() {
    for active_first in [true, false] {
        let mut scenario = run(BOTH, "x", [serves("", Stay), serves("", Stay)]);
        let mut order = [(0, "missing"), (1, "42")];
        order.rotate_left(active_first.into());
        order.into_iter().for_each(|(backend, text)| scenario.send(backend, text, Stay));
        assert_eq!(scenario.causes().1, [Some(Body); 2]);
        assert_eq!((scenario.received(), scenario.client.end), ("", Some(End::Reset)));
        assert!(scenario.backends.iter().all(|backend| backend.end == Some(End::Reset)));
        scenario.finish();
    }
}

#[test]
fn stateless_standby_whose_output_differs_is_dropped() {
    for active_first in [true, false] {
        let mut scenario =
            run(|it| it.is_stateless = true, "x", [serves("", Stay), serves("", Stay)]);
        let mut order = [(0, "abc"), (1, "aXcdef")];
        order.rotate_left(active_first.into());
        order.into_iter().for_each(|(backend, text)| scenario.send(backend, text, Stay));
        assert_eq!(scenario.causes(), (Some(Body), vec![None, None]));
        assert_eq!(scenario.backends[1].end, Some(End::Reset));
        scenario.send(0, "", Reset);
        assert_eq!((scenario.received(), scenario.client.end), ("abc", Some(End::Reset)));
        scenario.finish();
    }
}

#[test]
fn client_is_reset_if_the_standby_differs_after_its_promotion() {
    let mut scenario = run(PLAIN, "x", [serves("abc", Reset), serves("a", Stay)]);
    scenario.run_ms(WAIT_MS);
    scenario.assert_dropped(0, ActiveLost);
    scenario.send(1, "Xcdef", Stay);
    assert_eq!((scenario.received(), scenario.client.end), ("abc", Some(End::Reset)));
    scenario.finish();
}

#[test]
fn promoted_standby_that_ends_before_it_has_caught_up_is_stale_too() {
    for client in [Stay, Reset] {
        let mut scenario = run(PLAIN, "x", [serves("abc", Reset), serves("a", Stay)]);
        scenario.run_ms(WAIT_MS);
        scenario.client.then = client;
        scenario.run_ms(100);
        scenario.send(1, "", Reset);
        assert_eq!(scenario.causes().1, [Some(ActiveLost), Some(StandbyLost)], "{client:?}");
        scenario.finish();
    }
}

#[test]
fn promoted_standby_that_never_catches_up_with_an_ended_client_is_stale_too() {
    let mut scenario = run(PLAIN, "x", [serves("abc", Reset), serves("a", Stay)]);
    scenario.run_ms(WAIT_MS);
    scenario.client.then = Reset;
    scenario.run_ms(100);
    assert_eq!(scenario.causes().1, [Some(ActiveLost), None]);
    scenario.run_ms(WAIT_MS);
    assert_eq!(scenario.causes().1, [Some(ActiveLost), Some(StandbySlow)]);
    scenario.finish();
}

#[test]
fn both_rule_releases_only_what_both_backends_have_produced() {
    let mut scenario =
        run(|it| it.waits_for_both = true, "x", [serves("abcdef", Stay), serves("ab", Stay)]);
    assert_eq!(scenario.received(), "ab");
    scenario.run_ms(WAIT_MS - 1_000);
    scenario.send(1, "c", Stay);
    scenario.run_ms(WAIT_MS - 1_000);
    assert_eq!(scenario.received(), "abc");
    scenario.run_ms(1_000);
    assert_eq!(scenario.received(), "abcdef");
    scenario.assert_dropped(1, StandbySlow);
    scenario.finish();
}

#[test]
fn slow_standby_lags_then_pauses_the_download_and_then_is_dropped() {
    let data = bytes(8 * LAG);
    let mut scenario = run(PLAIN, "x", [serves(&data[..LAG], Stay), serves("", Stay)]);
    scenario.run_ms(3 * WAIT_MS);
    scenario.assert_protected();
    scenario.send(0, &data[LAG..], Stay);
    let paused_at = scenario.client.received.len();
    assert!((LAG..LAG + 4096).contains(&paused_at) && scenario.used_blocks() < 160, "{paused_at}");

    // Halving the lag ends the pause, but less progress does not prolong it.
    scenario.run_ms(WAIT_MS - 1_000);
    scenario.send(1, &data[..LAG], Stay);
    assert!(scenario.client.received.len() > 2 * LAG);
    scenario.run_ms(WAIT_MS - 1_000);
    scenario.send(1, &data[LAG..][..1_000], Stay);
    scenario.assert_protected();
    scenario.run_ms(1_200);
    scenario.assert_dropped(1, StandbySlow);
    assert!(scenario.client.received == data);
    scenario.finish();
}

#[test]
fn backend_that_stops_reading_pauses_the_upload_until_it_is_dropped() {
    for (stalled, cause) in [(0, ActiveStalled), (1, StandbySlow)] {
        let mut scenario = run(PLAIN, "", [serves("", Stay), serves("", Stay)]);
        (scenario.client.unsent, scenario.backends[stalled].is_stalled) = (bytes(16 * LAG), true);
        scenario.run_ms(WAIT_MS - 500);
        scenario.assert_protected();
        assert!(
            scenario.backends[1 - stalled].received.len() < 4 * LAG && scenario.used_blocks() < 160
        );
        scenario.run_ms(2_000);
        scenario.assert_dropped(stalled, cause);
        assert!(scenario.backends[1 - stalled].received == bytes(16 * LAG));
        scenario.finish();
    }
}

#[test]
fn client_that_does_not_read_costs_neither_backend() {
    let data = bytes(8 * LAG);
    let mut scenario = prepare(PLAIN, "x", [serves(&data, Fin), serves(&data, Fin)]);
    (scenario.client.is_stalled, scenario.client.then) = (true, Fin);
    scenario.run_ms(3 * WAIT_MS);
    scenario.assert_protected();
    scenario.client.is_stalled = false;
    scenario.run_ms(2_000);
    assert!(scenario.client.received == data && scenario.client.fin_received);
    assert_eq!(scenario.causes().1, [None, None]);
    scenario.finish();
}

#[test]
fn standby_that_is_behind_when_the_client_resets_must_catch_up() {
    for (rest, causes) in
        [("k", [None; 2]), ("X", [Some(Body); 2]), ("", [None, Some(StandbySlow)])]
    {
        let mut scenario = run(PLAIN, "write", [serves("ok", Stay), serves("o", Stay)]);
        scenario.client.then = Reset;
        scenario.run_ms(1_000);
        assert_eq!((scenario.backends[0].end, scenario.backends[1].end), (Some(End::Reset), None));
        scenario.send(1, rest, Stay);
        scenario.run_ms(WAIT_MS);
        assert_eq!(
            (scenario.causes().1, scenario.backends[1].end),
            (causes.into(), Some(End::Reset))
        );
        scenario.finish();
    }
}

#[test]
fn standby_receives_the_fin_only_after_it_has_caught_up() {
    let mut scenario = run(PLAIN, "x", [serves("abc", Stay), serves("a", Stay)]);
    scenario.client.then = Fin;
    scenario.send(0, "", Stay);
    assert!(scenario.backends[0].fin_received && !scenario.backends[1].fin_received);
    scenario.send(1, "bc", Stay);
    assert!(scenario.backends[1].fin_received && scenario.client.fin_received);
    assert_eq!(scenario.causes().1, [None, None]);
    scenario.finish();
}

#[test]
fn backends_may_stop_at_different_points_only_if_the_client_cancels_a_response() {
    for (shorter, cause) in [(0, ActiveLost), (1, StandbyLost)] {
        for before_fin in ["a", ""] {
            let mut scenario =
                run(PLAIN, "x", [serves(before_fin, Stay), serves(before_fin, Stay)]);
            (scenario.client.then, scenario.backends[1 - shorter].awaits) = (Fin, usize::MAX);
            scenario.run_ms(100);
            scenario.backends[1 - shorter].awaits = 0;
            scenario.send(1 - shorter, "b", Fin);
            assert_eq!(scenario.received(), format!("{before_fin}b"));
            scenario.assert_stale(shorter, before_fin.is_empty().then_some(cause));
            scenario.finish();
        }
    }
}

#[test]
fn http_rules_ignore_other_fields_and_interim_responses() {
    let put = "PUT / HTTP/1.1\r\nContent-Length: 21\r\n\r\nHEAD / HTTP/1.1\r\n\r\n..";
    let requests = format!("{put}HEAD / HTTP/1.1\r\n\r\n{GET}");
    let head = |name| format!("HTTP/1.1 200 OK\r\nContent-Length: 9\r\nETag: \"{name}\"\r\n\r\n");
    let active = format!("{WHOLE}{}{HALF}", head("a"));
    let standby = format!("HTTP/1.1 100 Continue\r\n\r\n{OTHER}{}{OTHER}", head("bb"));
    for active_first in [true, false] {
        let mut scenario = run(HTTP, &requests, [serves("", Stay), serves("", Stay)]);
        let mut order = [(0, &active), (1, &standby)];
        order.rotate_left(active_first.into());
        order.into_iter().for_each(|(backend, text)| scenario.send(backend, text, Stay));
        scenario.assert_protected();
        scenario.send(0, "", Fin);
        assert_eq!(scenario.received(), format!("{active}def"));
        scenario.finish();
    }
}

#[test]
fn http_difference_names_the_field() {
    let stateless: fn(&mut StandbySettings) = |it| (it.is_http, it.is_stateless) = (true, true);
    let tagged = |tag| format!("HTTP/1.1 200 OK\r\nETag: \"{tag}\"\r\nContent-Length: 0\r\n\r\n");
    for (active, standby, cause) in [
        (WHOLE.into(), WHOLE.replace("200", "500"), Status),
        (WHOLE.into(), WHOLE.replace('6', "7"), ContentLength),
        (format!("{CHUNKED}1\r\na\r\n0\r\n\r\n"), format!("{CHUNKED}2\r\nab\r\n"), Body),
        (tagged("a"), tagged("b"), ETag),
    ] {
        let scenario = run(stateless, GET, [serves(&active, Stay), serves(&standby, Stay)]);
        assert_eq!((scenario.causes().0, scenario.received()), (Some(cause), &*active));
        scenario.finish();

        // The backends of a stateful pool have their own validators.
        let scenario = run(HTTP, GET, [serves(&active, Stay), serves(&standby, Stay)]);
        assert_eq!(scenario.causes().1, [(cause != ETag).then_some(cause); 2]);
        scenario.finish();
    }
}

#[test]
fn switched_protocol_is_compared_byte_for_byte() {
    let head = |date| format!("HTTP/1.1 101 Switching Protocols\r\nDate: {date}\r\n\r\n");
    let scripts = [serves(head("1") + "ab", Stay), serves(head("22") + "abc", Stay)];
    let mut scenario = run(HTTP, GET, scripts);
    scenario.assert_protected();
    scenario.send(0, "", Reset);
    assert_eq!(scenario.received(), head("1") + "abc");
    scenario.finish();
}

/// Returns the payload of a complete chunked response.
fn unchunk(response: &str) -> String {
    let mut lines = response.strip_prefix(CHUNKED).expect(response).split("\r\n");
    let mut payload = String::new();
    while let len @ 1.. = usize::from_str_radix(lines.next().expect(response), 16).expect(response)
    {
        payload += lines.next().filter(|chunk| chunk.len() == len).expect(response);
    }
    assert_eq!(lines.collect::<Vec<_>>(), ["", ""]);
    payload
}

#[test]
fn chunked_response_survives_the_loss_of_the_active_backend_at_any_byte() {
    let active = format!("{CHUNKED}4\r\nabcd\r\n1\r\ne\r\n5\r\nfghij\r\n0\r\n\r\n");
    let standby = format!("{CHUNKED}2\r\nab\r\n3\r\ncde\r\n1\r\nf\r\n4\r\nghij\r\n0\r\n\r\n");
    for (cut, waits) in
        (CHUNKED.len() - 3..active.len()).flat_map(|cut| [(cut, false), (cut, true)])
    {
        let options = |it: &mut StandbySettings| (it.is_http, it.waits_for_both) = (true, waits);
        let mut scenario = run(options, GET, [serves(&active[..cut], Fin), serves("", Stay)]);
        scenario.max_write = 1 + cut % 5;
        scenario.send(1, &standby, Stay);
        scenario.run_ms(500);
        assert_eq!(unchunk(scenario.received()), "abcdefghij", "{cut} {waits}");
        scenario.assert_dropped(0, ActiveLost);
    }
}

#[test]
fn backend_that_was_down_becomes_stale_only_when_a_client_sends_data() {
    let mut scenario = prepare(PLAIN, "", [serves("", Stay), serves("", Stay)]);
    command(&mut scenario, 0, BackendChange::Down, false);
    scenario.run_ms(100);
    assert_eq!(scenario.causes(), (Some(NoStandby), vec![None, None]));
    command(&mut scenario, 0, BackendChange::Up, false);
    for _ in 0..2 {
        scenario.client.unsent.push(b'x');
        scenario.run_ms(100);
        assert_eq!(scenario.causes().1, [Some(MissedWrite), None]);
        // The unprotected connection makes the backend stale again after an operator has enabled it.
        let cleared = scenario.relay().pools().staleness(0).next().unwrap().cleared();
        scenario.raise_staleness(0, cleared);
        assert_eq!(scenario.causes().1, [None, None]);
    }
    scenario.finish();
}

#[test]
fn mark_from_another_shard_moves_connections_and_keeps_new_ones_away() {
    let mut marked = run(PLAIN, "x", [serves("a", Reset), serves("ab", Stay)]);
    let mark = marked.relay().pools().staleness(0).next().unwrap();
    marked.raise_staleness(0, Default::default());
    assert_eq!(marked.causes().1[0], Some(ActiveLost), "an older value must not remove a mark");

    let mut scenario = run(PLAIN, "x", [serves("abc", Stay), serves("a", Stay)]);
    scenario.raise_staleness(0, mark);
    scenario.send(1, "bcd", Stay);
    assert_eq!((scenario.received(), scenario.causes().0), ("abcd", Some(Stale)));
    assert_eq!(scenario.backends[0].end, Some(End::Reset));
    scenario.backends.push(Script::default());
    scenario.connect_another_client();
    scenario.run_ms(100);
    assert_eq!(scenario.backends[2].addr, scenario.backends[1].addr);

    scenario.raise_staleness(1, mark);
    scenario.run_ms(100);
    assert_eq!(scenario.client.end, Some(End::Reset), "no client may use a stale backend");
}

#[test]
fn all_clients_of_a_stateful_pool_have_the_same_roles() {
    for is_stateless in [false, true] {
        let mut scenario = run(|it| it.is_stateless = is_stateless, "x", Default::default());
        scenario.backends.extend([Script::default(), Script::default()]);
        scenario.connect_another_client();
        scenario.run_ms(100);
        assert_eq!(scenario.backends[2].addr == scenario.backends[0].addr, !is_stateless);
        scenario.backends[1].then = Reset;
        scenario.run_ms(WAIT_MS + 100);
        let unprotected = scenario.relay().pools().standby_counts(0).unprotected;
        assert_eq!(scenario.causes().1[1].is_some(), !is_stateless);
        assert_eq!(unprotected, if is_stateless { 1 } else { 2 });
    }
}

#[test]
fn reload_follows_reordered_and_replaced_backends() {
    let mut scenario = run(PLAIN, "x", [serves("a", Stay), serves("ab", Stay)]);
    let mut config = config();
    config.pools[0].backends.reverse();
    scenario.reload(config.clone());
    scenario.send(0, "", Reset);
    assert_eq!((scenario.received(), scenario.causes().1), ("ab", vec![None, Some(ActiveLost)]));
    config.pools[0].backends[1].endpoint.port += 1;
    scenario.reload(config);
    assert_eq!(scenario.causes().1, [None, Some(MissedWrite)]);
    scenario.finish();
}

#[test]
fn backend_that_a_reload_removes_loses_its_connections() {
    let mut scenario = run(PLAIN, "x", [serves("a", Stay), serves("a", Stay)]);
    let mut config = config();
    for (backend, end) in [(1, None), (0, Some(End::Reset))] {
        config.pools[0].backends[backend].endpoint.port += 1;
        scenario.reload(config.clone());
        scenario.run_ms(100);
        assert_eq!((scenario.backends[backend].end, scenario.client.end), (Some(End::Reset), end));
    }
}

#[test]
fn backend_that_missed_data_before_the_pool_had_a_standby_is_stale() {
    let mut scenario = Scenario::new(config(), "x", [serves("a", Stay)]);
    scenario.run_ms(100);
    scenario.reload_with(config(), Some(StandbySettings::default()));
    scenario.assert_stale(1, Some(MissedWrite));
    scenario.finish();
}

#[test]
fn relay_from_before_the_standby_makes_the_other_backend_stale() {
    let mut scenario = Scenario::new(config(), "", [serves("a", Stay)]);
    scenario.run_ms(100);
    scenario.reload_with(config(), Some(StandbySettings::default()));
    assert_eq!(scenario.causes(), (Some(Reload), vec![None, None]));
    scenario.client.unsent.push(b'y');
    scenario.run_ms(100);
    assert_eq!(scenario.causes().1, [None, Some(MissedWrite)]);
    scenario.finish();
}

#[test]
fn backend_that_never_receives_the_last_data_of_a_reset_client_becomes_stale() {
    for (lost, failure) in [(0, Vanish), (1, Vanish), (0, Reset), (1, Reset)] {
        let mut scenario = run(PLAIN, "x", [serves("", Stay), serves("", Stay)]);
        scenario.backends[lost].is_stalled = true;
        scenario.send(lost, "", if failure == Vanish { Vanish } else { Stay });
        (scenario.client.unsent, scenario.client.then) = (bytes(LAG + 10_000), Reset);
        scenario.run_ms(1_000);
        assert_eq!(scenario.relay().pools().standby_counts(0).protected, 0);
        scenario.send(lost, "", failure);
        scenario.run_ms(2_000_000);
        let stale = scenario.causes().1;
        assert_eq!((stale[lost], stale[1 - lost]), (Some(MissedWrite), None), "{lost} {failure:?}");
    }
}

#[test]
fn slow_active_backend_is_not_replaced_by_a_standby_that_has_reset() {
    let mut scenario = run(PLAIN, "x", [serves("", Stay), serves("a", Reset)]);
    scenario.run_ms(2 * WAIT_MS);
    scenario.assert_dropped(1, StandbyLost);
    scenario.send(0, "ab", Stay);
    assert_eq!(scenario.received(), "ab");
    scenario.finish();
}

#[test]
fn mirror_keeps_its_standby_and_release_rule_after_a_reload() {
    for standby in [None, Some(StandbySettings::default())] {
        let mut scenario = run(BOTH, "x", [serves("ab", Stay), serves("a", Stay)]);
        scenario.reload_with(config(), standby);
        scenario.send(0, "c", Reset);
        scenario.assert_protected();
        assert_eq!(scenario.received(), "a");
        scenario.send(1, "bcd", Stay);
        assert_eq!(scenario.received(), "abcd");
        scenario.finish();
    }
}

/// Random streams, endings and limits on a lossy link. The scenario checks the invariants and snapshots at every step.
#[test]
fn client_receives_a_prefix_of_the_output_whatever_happens() {
    for seed in 0..60 {
        let mut rng = Random(seed);
        let mut below = |end: usize| rng.below(end as u64) as usize;
        let data = bytes(below(3 * LAG));
        let ends = [Stay, Fin, Reset, Vanish];
        let (failing, has_memory) = (below(2), below(4) > 0);
        let mut backends = [serves(&data, Stay), serves(&data, Stay)];
        backends[failing] = serves(&data[..below(data.len() + 1)], ends[below(4)]);
        let mut scenario = Scenario::new(
            config().with(|it| it.pool_blocks = if has_memory { 1024 } else { 48 }),
            "",
            backends,
        );
        let mut options = StandbySettings::default();
        (options.is_http, options.waits_for_both, options.is_stateless) =
            (below(2) == 0, below(2) == 0, below(2) == 0);
        (options.max_lag_bytes, options.wait_us) = (LAG as u32, 20_000_000);
        scenario.set_mode(PoolMode::Standby(options));
        (scenario.net.link, scenario.client.unsent) =
            (Link::new(bad_link(), seed), bytes(1 + below(2 * LAG)));
        let (upload, is_orderly) = (scenario.client.unsent.clone(), below(4) > 0);
        scenario.client.then = if is_orderly { Stay } else { Reset };
        scenario.run_ms(60_000);
        assert!(data.starts_with(&scenario.client.received), "seed {seed}");
        assert!(
            scenario.backends.iter().all(|backend| upload.starts_with(&backend.received)),
            "seed {seed}"
        );
        if is_orderly && has_memory {
            assert!(
                scenario.client.received == data
                    && scenario.backends[1 - failing].received == upload,
                "seed {seed}"
            );
        }
    }
}
