//! Checks that traffic which is expensive to parse is spread over many steps, and still arrives intact.

use engine::settings::{PoolMode, Replay, SettingsBuilder, StandbySettings};
use engine::shard::{ConnectionId, Coverage, Protection};

use super::scenario::Then::{Reset, Stay};
use super::scenario::{Scenario, replay_config, serves};
use super::{CHUNKED, GET};

/// The budget of a step, and one turn in each direction.
const MAX_WORK: u64 = 1_800_000;
const COUNT: usize = 12_000;

fn config(replay: Replay) -> SettingsBuilder {
    let mut config = replay_config(replay).with(|it| it.pool_blocks = 2048);
    crate::support::limit_replay(&mut config, 1024);
    config
}

fn tiny_chunks() -> String {
    format!("{CHUNKED}{}0\r\n\r\n", "1\r\na\r\n".repeat(COUNT))
}

#[track_caller]
fn assert_bounded(scenario: &Scenario) {
    let (most, total) = (scenario.net.max_work, scenario.relay().work_done());
    assert!(most < MAX_WORK && total > 4 * MAX_WORK, "{most} of {total}");
}

#[test]
fn tiny_chunks_and_heads_take_many_steps() {
    let heads = ("HEAD / HTTP/1.1\r\n\r\n".repeat(COUNT), "HTTP/1.1 200 A\r\n\r\n".repeat(COUNT));
    for (request, response) in [(GET.into(), tiny_chunks()), heads] {
        for waits_for_both in [None, Some(true), Some(false)] {
            let mut backends = [serves(&response, Stay), serves(&response, Stay)];
            backends.iter_mut().for_each(|backend| backend.awaits = request.len());
            let replay = if waits_for_both.is_some() { Replay::Off } else { Replay::Http };
            let mut scenario = Scenario::new(config(replay), &request, backends);
            let mut standby = StandbySettings::default();
            (standby.is_http, standby.waits_for_both) = (true, waits_for_both == Some(true));
            if waits_for_both.is_some() {
                scenario.set_mode(PoolMode::Standby(standby));
            }
            scenario.run_ms(500);
            assert!(scenario.received() == response, "{waits_for_both:?}");
            assert_bounded(&scenario);
            let protection = scenario.relay().connections().protection(ConnectionId(0));
            assert!(
                protection == Some(Protection::Protected)
                    || scenario.coverage() == Some(Coverage::Covered)
            );
        }
    }
}

#[test]
fn chunks_before_a_backend_reset_take_many_steps() {
    let mut config = config(Replay::Http);
    config.services[0].send_buffer_bytes = 8 << 10;
    config.services[0].fixes_recv_buffer = true;
    let response = tiny_chunks().replacen("1\r\na\r\n", &"1\r\na\r\n".repeat(COUNT / 2), 1);
    let mut scenario = Scenario::new(config, GET, [serves(&response, Reset)]);
    scenario.client.is_stalled = true;
    scenario.run_ms(500);
    assert!(scenario.relay().connections().backend_leg(ConnectionId(0)).is_none());
    scenario.client.is_stalled = false;
    scenario.run_ms(2_000);
    assert!(scenario.received() == response);
    assert_bounded(&scenario);
}

#[test]
fn head_that_exceeds_a_narrow_automatic_window_stays_covered() {
    let body = "b".repeat(40_000);
    let cookie = "c".repeat(15_000);
    let responses = format!(
        "HTTP/1.1 200 OK\r\nContent-Length: 40000\r\n\r\n{body}\
         HTTP/1.1 200 OK\r\nContent-Length: 0\r\nSet-Cookie: {cookie}\r\n\r\n"
    );
    // The small send queue keeps the backend's window at its minimum.
    let mut config = config(Replay::Http);
    config.services[0].send_buffer_bytes = 4 << 10;

    let mut scenario = Scenario::new(config, &GET.repeat(2), [serves(&responses, Stay)]);
    scenario.run_ms(2_000);
    assert!(scenario.received() == responses);
    assert_eq!(scenario.coverage(), Some(Coverage::Covered));
}
