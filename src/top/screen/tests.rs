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
use crate::status::testing;

/// So long that a slow machine does not make the node seem silent.
const EVERY: Duration = Duration::from_secs(60);

/// A primary's status after so many seconds in which it moved 2 MiB each.
fn answer(second: u64) -> Answer {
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
    Answer { status, latency, news: Vec::new() }
}

fn event(seq: u64, text: &str) -> EventRecord {
    let (severity, name) = ("warning".into(), "took_over".into());
    EventRecord { group: None, seq, unix_ms: 3_723_000, severity, name, text: text.into() }
}

/// A screen that has had two answers.
fn screen() -> Screen {
    let mut screen = Screen::new(EVERY);
    screen.take(Ok(answer(1)));
    screen.take(Ok(Answer { news: vec![event(1, "old"), event(2, "new")], ..answer(2) }));
    screen
}

fn buffer(screen: &mut Screen, width: u16, height: u16) -> Buffer {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| screen.draw(frame)).unwrap().buffer.clone()
}

/// The picture as lines of text.
fn picture(screen: &mut Screen, width: u16, height: u16) -> Vec<String> {
    let buffer = buffer(screen, width, height);
    let rows = buffer.content.chunks(width.into());
    rows.map(|row| row.iter().map(|cell| cell.symbol()).collect::<String>().trim_end().into())
        .collect()
}

fn press(screen: &mut Screen, key: KeyCode) -> bool {
    screen.press(KeyEvent::new(key, KeyModifiers::NONE))
}

#[test]
fn a_primary_fits_the_smallest_usual_window() {
    let expected = "\
shop / a  primary for 2.0 s  serves clients  in sync: a, b
throughput  2.0 MiB/s in, 3.0 MiB/s out                                        █
packets     1,500/s in, 0/s out                                                █
connections 0, 0 half-open                                                     ▁
latency     median 12.5 us, 99 % below 12.5 us                                 █
ports       lan 10 Gbit/s
            lan (eth1): 3 FRAMES MISSED
node  is      in sync  link   link 2  LAN
b     backup  yes      heard  -       heard
service  port  connections  half-open  buffers  cookies  refused
web      80    4            0          0 B      none     2 rate
server     address         health         weight  clients  failed  to it  from i
db/pg \"1\"  10.0.5.11:5432  down: refused  1       5        1       10 B   20 B
last events, times in UTC
01:02:03  took_over  new
01:02:03  took_over  old







q: end";
    let found = picture(&mut screen(), 80, 24);
    assert_eq!(found.join("\n"), expected, "\n{}", found.join("\n"));
}

#[test]
fn every_window_shows_what_it_can() {
    let mut screen = screen();
    screen.take(Err(AdminError::NoSocket(PathBuf::from("/run/holdfast/a.sock"))));
    for (width, height) in (1..40).flat_map(|width| (1..12).map(move |height| (width, height))) {
        picture(&mut screen, width, height);
    }
    screen.take(Ok(answer(3)));
    let found = picture(&mut screen, 30, 6);
    assert_eq!(
        found[..3],
        [
            "shop / a  primary for 3.0 s",
            "serves clients  in sync: a, b",
            "throughput  2.0 MiB/s in, 3.0"
        ]
    );
}

#[test]
fn keys_scroll_to_the_last_line_and_end() {
    let mut screen = screen();
    let top = picture(&mut screen, 80, 10);
    assert_eq!(top[9], "q: end   arrows, page keys: scroll; 7 more lines below");
    press(&mut screen, KeyCode::Down);
    assert_eq!(picture(&mut screen, 80, 10)[1..8], top[2..9]);
    (0..9).for_each(|_| assert!(press(&mut screen, KeyCode::PageDown)));
    let end = picture(&mut screen, 80, 10);
    assert_eq!(end[0], top[0], "who serves is always seen");
    assert_eq!(end[8], "01:02:03  took_over  old");
    (0..9).for_each(|_| assert!(press(&mut screen, KeyCode::PageUp)));
    assert_eq!(picture(&mut screen, 80, 10), top);
    assert!(!press(&mut screen, KeyCode::Char('q')));
    assert!(!press(&mut screen, KeyCode::Esc));
    assert!(press(&mut screen, KeyCode::Char('c')));
    assert!(!screen.press(KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL)));
}

#[test]
fn a_silent_node_is_told_of_until_it_answers_again() {
    let mut screen = Screen::new(EVERY);
    assert_eq!(picture(&mut screen, 80, 5)[0], "asking the node …");
    let gone = || Err(AdminError::NotAnswering(PathBuf::from("/run/a.sock")));
    screen.take(gone());
    let first = picture(&mut screen, 80, 5).join(" ");
    assert!(
        first.starts_with("this node does not answer: nobody answers on /run/a.sock"),
        "{first}"
    );
    screen.take(Ok(answer(1)));
    assert!(picture(&mut screen, 80, 5)[0].contains("serves clients"));
    screen.take(gone());
    let old = picture(&mut screen, 80, 24).join(" ");
    assert!(old.contains("what is below is old") && old.contains("web"), "{old}");
    assert!(!old.contains("serves clients"), "nobody knows that: {old}");
    screen.take(Ok(answer(9)));
    // Frozen: the question waits for an answer, and there is no error yet.
    screen.heard = Instant::now().checked_sub(2 * EVERY).unwrap();
    assert!(picture(&mut screen, 80, 5)[0].contains("does not answer, and what is below is old"));
}

#[test]
fn a_backup_names_the_primary_and_what_is_wrong() {
    let mut answer = answer(1);
    let member = &mut answer.status.member;
    (member.node, member.primary) = ("b".into(), Some("a".into()));
    (member.state, member.pair_in_sync) = (controlplane::NodeState::Spare, false);
    member.reason = Some("it is drained".into());
    member.peers[0].link.heard = false;
    answer.status.vips[0].owned = false;
    let mut screen = Screen::new(EVERY);
    screen.take(Ok(answer));
    let found = picture(&mut screen, 80, 24);
    assert_eq!(found[0], "shop / b  spare for 1.0 s  primary is a  not in sync");
    assert_eq!(found[1], "it is drained");
    assert_eq!(found[9], "b     backup  yes      silent  -       heard");
}

#[test]
fn an_older_node_lacks_some_parts() {
    let mut status = serde_json::to_value(testing::primary()).unwrap();
    let fields = status.as_object_mut().unwrap();
    for name in ["versions", "services", "pools", "handover", "register"] {
        fields.remove(name);
    }
    status["member"]["peers"] = json!([]);
    status["workers"] =
        json!([{ "index": 0, "core": null, "shards": [], "connections": 0, "counters": {} }]);
    let parse = |value: Value| serde_json::from_value::<Status>(value).unwrap();
    let mut screen = Screen::new(EVERY);
    for _ in 0..2 {
        let (status, latency) = (parse(status.clone()), LatencyReport::default());
        screen.take(Ok(Answer { status, latency, news: Vec::new() }));
    }
    let found = picture(&mut screen, 80, 12);
    assert_eq!(found[1].split("  ").next().unwrap(), "throughput");
    assert!(found[4].starts_with("latency     median -, 99 % below -"), "{}", found[4]);
    assert!(!found.iter().any(|line| line.starts_with("server")), "{found:?}");
}

#[test]
fn text_of_others_is_only_text() {
    const HOSTILE: &str = "x\x1b[2J\n\u{202e}y";
    const SHOWN: &str = r"x\u{1b}[2J\n\u{202e}y";
    let mut answer = answer(1);
    let status = &mut answer.status;
    status.cluster = HOSTILE.into();
    status.member.reason = Some(HOSTILE.into());
    status.member.peers[0].name = HOSTILE.into();
    status.services[0].name = HOSTILE.into();
    status.pools[0].backends[0].name = HOSTILE.into();
    answer.news = vec![event(1, HOSTILE)];
    let mut screen = Screen::new(EVERY);
    screen.take(Ok(answer));
    let found = picture(&mut screen, 120, 30).join("\n");
    assert_eq!(found.matches(SHOWN).count(), 6, "{found}");
}

#[test]
fn colours_can_be_left_out() {
    let mut screen = screen();
    let has_colours = |buffer: Buffer| buffer.content.iter().any(|cell| cell.fg != Color::Reset);
    screen.colours = true;
    assert!(has_colours(buffer(&mut screen, 80, 24)));
    screen.colours = false;
    assert!(!has_colours(buffer(&mut screen, 80, 24)));
}

#[test]
fn bars_leave_a_gap_where_nothing_is_known() {
    let values = [(10, Some(7)), (10, Some(14)), (11, Some(0)), (13, Some(7)), (14, None)];
    assert_eq!(lines::bars(&values, 6), " █▁ ▄ ");
    assert_eq!(lines::bars(&values, 2), "█ ");
    assert_eq!(lines::bars(&[], 2), "  ");
}
