use std::path::PathBuf;

use admin::{Bucket, Distribution, LatencyReport, WorkerStatus};
use ratatui::{
    Terminal,
    backend::TestBackend,
    buffer::Buffer,
    crossterm::event::{KeyCode, KeyEvent, KeyModifiers},
    style::Color,
};
use serde_json::{Value, json};

use super::*;
use crate::commands::status::testing;

/// A long interval, so that the node does not appear unresponsive on a slow test machine.
const INTERVAL: Duration = Duration::from_secs(60);

/// Returns the response of a primary that has received 2 MiB/s for `second` seconds.
fn response_at(second: u64) -> Response {
    let mut status = testing::primary();
    status.now_us = second * 1_000_000;
    let counters = [("lan_rx_bytes", 2 << 20), ("lan_tx_bytes", 3 << 20), ("lan_rx_frames", 1500)];
    let counters = counters.map(|(name, each)| (name.to_owned(), each * second));
    let counters = counters.into_iter().collect();
    status.workers = vec![WorkerStatus { counters, ..WorkerStatus::default() }];
    let buckets = vec![Bucket { from: 1, to: 12_500, count: 9 * second }];
    let found = Distribution { count: 9 * second, buckets, ..Distribution::default() };
    let mut latency = LatencyReport::default();
    latency.all.insert("rx_to_tx_ns".into(), found);
    Response { status, latency, new_events: Vec::new() }
}

fn event(seq: u64, text: &str) -> EventRecord {
    let (severity, name) = ("warning".into(), "took_over".into());
    EventRecord { group: None, seq, unix_ms: 3_723_000, severity, name, text: text.into() }
}

/// Returns a screen that has received two responses.
fn screen() -> Screen {
    let mut screen = Screen::new(INTERVAL);
    screen.update(Ok(response_at(1)));
    screen.update(Ok(Response {
        new_events: vec![event(1, "old"), event(2, "new")],
        ..response_at(2)
    }));
    screen
}

fn buffer(screen: &mut Screen, width: u16, height: u16) -> Buffer {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| screen.draw(frame)).unwrap().buffer.clone()
}

/// Draws the screen and returns its lines as text.
fn render(screen: &mut Screen, width: u16, height: u16) -> Vec<String> {
    let buffer = buffer(screen, width, height);
    let rows = buffer.content.chunks(width.into());
    rows.map(|row| row.iter().map(|cell| cell.symbol()).collect::<String>().trim_end().into())
        .collect()
}

fn press(screen: &mut Screen, key: KeyCode) -> bool {
    screen.press(KeyEvent::new(key, KeyModifiers::NONE))
}

#[test]
fn primary_fits_an_80x24_window() {
    let expected = "\
shop / a  primary for 2.0 s  serving clients  in sync: a, b
throughput  2.0 MiB/s in, 3.0 MiB/s out                                        █
packets     1,500/s in, 0/s out                                                █
connections 0, 0 half-open                                                     ▁
latency     median 12.5 us, p99 12.5 us                                        █
ports       lan 10 Gbit/s
            lan (eth1): 3 FRAMES MISSED
node  role    in sync  link  link 2  LAN
b     backup  yes      up    -       up
service  port  connections  half-open  buffers  cookies  refused
web      80    4            0          0 B      none     2 rate
backend    address         health         weight  clients  failed  tx    rx
db/pg \"1\"  10.0.5.11:5432  down: refused  1       5        1       10 B  20 B
recent events (UTC)
01:02:03  took_over  new
01:02:03  took_over  old







q: quit";
    let found = render(&mut screen(), 80, 24);
    assert_eq!(found.join("\n"), expected, "\n{}", found.join("\n"));
}

#[test]
fn renders_at_any_window_size() {
    let mut screen = screen();
    screen.update(Err(AdminError::NoSocket(PathBuf::from("/run/holdfast/a.sock"))));
    for (width, height) in (1..40).flat_map(|width| (1..12).map(move |height| (width, height))) {
        render(&mut screen, width, height);
    }
    screen.update(Ok(response_at(3)));
    let found = render(&mut screen, 30, 6);
    assert_eq!(
        found[..3],
        [
            "shop / a  primary for 3.0 s",
            "serving clients  in sync: a, b",
            "throughput  2.0 MiB/s in, 3.0"
        ]
    );
}

#[test]
fn keys_scroll_and_quit() {
    let mut screen = screen();
    let top = render(&mut screen, 80, 10);
    assert_eq!(top[9], "q: quit   arrows, page keys: scroll; 7 more lines below");
    press(&mut screen, KeyCode::Down);
    assert_eq!(render(&mut screen, 80, 10)[1..8], top[2..9]);
    (0..9).for_each(|_| assert!(press(&mut screen, KeyCode::PageDown)));
    let end = render(&mut screen, 80, 10);
    assert_eq!(end[0], top[0], "the header must stay visible");
    assert_eq!(end[8], "01:02:03  took_over  old");
    (0..9).for_each(|_| assert!(press(&mut screen, KeyCode::PageUp)));
    assert_eq!(render(&mut screen, 80, 10), top);
    assert!(!press(&mut screen, KeyCode::Char('q')));
    assert!(!press(&mut screen, KeyCode::Esc));
    assert!(press(&mut screen, KeyCode::Char('c')));
    assert!(!screen.press(KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL)));
}

#[test]
fn unresponsive_node_is_flagged_until_it_responds() {
    let mut screen = Screen::new(INTERVAL);
    assert_eq!(render(&mut screen, 80, 5)[0], "querying the node …");
    let gone = || Err(AdminError::NotListening(PathBuf::from("/run/a.sock")));
    screen.update(gone());
    let first = render(&mut screen, 80, 5).join(" ");
    assert!(
        first.starts_with("the node is not responding: cannot connect to /run/a.sock"),
        "{first}"
    );
    screen.update(Ok(response_at(1)));
    assert!(render(&mut screen, 80, 5)[0].contains("serving clients"));
    screen.update(gone());
    let old = render(&mut screen, 80, 24).join(" ");
    assert!(old.contains("the data below is stale") && old.contains("web"), "{old}");
    assert!(!old.contains("serving clients"), "a stale role must not be shown: {old}");
    screen.update(Ok(response_at(9)));
    // Simulate a stalled node: the request is still pending, so there is no error yet.
    screen.last_update = Instant::now().checked_sub(2 * INTERVAL).unwrap();
    assert!(render(&mut screen, 80, 5)[0].contains("not responding; the data below is stale"));
}

#[test]
fn spare_shows_the_primary_and_the_reason() {
    let mut response = response_at(1);
    let member = &mut response.status.member;
    (member.node, member.primary) = ("b".into(), Some("a".into()));
    (member.state, member.pair_in_sync) = (controlplane::NodeState::Spare, false);
    member.reason = Some("it is drained".into());
    member.peers[0].link.heard = false;
    response.status.vips[0].owned = false;
    let mut screen = Screen::new(INTERVAL);
    screen.update(Ok(response));
    let found = render(&mut screen, 80, 24);
    assert_eq!(found[0], "shop / b  spare for 1.0 s  primary is a  not in sync");
    assert_eq!(found[1], "it is drained");
    assert_eq!(found[9], "b     backup  yes      down  -       up");
}

#[test]
fn status_of_older_release_is_rendered() {
    let mut status = serde_json::to_value(testing::primary()).unwrap();
    let fields = status.as_object_mut().unwrap();
    for name in ["versions", "services", "pools", "handover", "register"] {
        fields.remove(name);
    }
    status["member"]["peers"] = json!([]);
    status["workers"] =
        json!([{ "index": 0, "core": null, "shards": [], "connections": 0, "counters": {} }]);
    let parse = |value: Value| serde_json::from_value::<Status>(value).unwrap();
    let mut screen = Screen::new(INTERVAL);
    for _ in 0..2 {
        let (status, latency) = (parse(status.clone()), LatencyReport::default());
        screen.update(Ok(Response { status, latency, new_events: Vec::new() }));
    }
    let found = render(&mut screen, 80, 12);
    assert_eq!(found[1].split("  ").next().unwrap(), "throughput");
    assert!(found[4].starts_with("latency     median -, p99 -"), "{}", found[4]);
    assert!(!found.iter().any(|line| line.starts_with("backend")), "{found:?}");
}

#[test]
fn external_text_is_escaped() {
    const HOSTILE: &str = "x\x1b[2J\n\u{202e}y";
    const SHOWN: &str = r"x\u{1b}[2J\n\u{202e}y";
    let mut response = response_at(1);
    let status = &mut response.status;
    status.cluster = HOSTILE.into();
    status.member.reason = Some(HOSTILE.into());
    status.member.peers[0].name = HOSTILE.into();
    status.services[0].name = HOSTILE.into();
    status.pools[0].backends[0].name = HOSTILE.into();
    response.new_events = vec![event(1, HOSTILE)];
    let mut screen = Screen::new(INTERVAL);
    screen.update(Ok(response));
    let found = render(&mut screen, 120, 30).join("\n");
    assert_eq!(found.matches(SHOWN).count(), 6, "{found}");
}

#[test]
fn colors_can_be_disabled() {
    let mut screen = screen();
    let has_colors = |buffer: Buffer| buffer.content.iter().any(|cell| cell.fg != Color::Reset);
    screen.colors = true;
    assert!(has_colors(buffer(&mut screen, 80, 24)));
    screen.colors = false;
    assert!(!has_colors(buffer(&mut screen, 80, 24)));
}

#[test]
fn bars_leave_gaps_for_missing_data() {
    let values = [(10, Some(7)), (10, Some(14)), (11, Some(0)), (13, Some(7)), (14, None)];
    assert_eq!(lines::bars(&values, 6), " █▁ ▄ ");
    assert_eq!(lines::bars(&values, 2), "█ ");
    assert_eq!(lines::bars(&[], 2), "  ");
}
