use super::*;
use crate::{
    report::{fixtures, group},
    result::RunResult,
};

fn results() -> Vec<RunResult> {
    let mut results = vec![
        fixtures::run("holdfast over memif, replicated", 6),
        fixtures::run("kernel <epoll> & friends", 31),
    ];
    results[1].marks.clear();
    results[1].stalls = None;
    results
}

fn plot<'a>(groups: &'a [Group<'a>]) -> Plot<'a> {
    Plot { title: "64 B requests, 64 connections", groups, panels: Panel::of(groups) }
}

#[test]
fn svg_labels_each_run_once_and_marks_the_takeover() {
    let results = results();
    let groups = group::groups(&results);
    let svg = plot(&groups).svg().unwrap();
    for text in ["holdfast over memif, replicated", "kernel &lt;epoll&gt; &amp; friends"] {
        assert_eq!(svg.matches(text).count(), 1, "{text}");
    }
    for text in ["takeover", "99.99 %", "99.9 %", "90 %", "seconds", "longest stall"] {
        assert!(svg.contains(text), "{text}");
    }
    assert!(!svg.contains("<image") && !svg.contains("href"), "SVG contains an external reference");
}

#[test]
fn png_is_double_size_and_has_multiple_colors() {
    let results = results();
    let groups = group::groups(&results);
    let plot = plot(&groups);
    let file = plot.png().unwrap();
    let mut reader = png::Decoder::new(std::io::Cursor::new(&file)).read_info().unwrap();
    let mut pixels = vec![0; reader.output_buffer_size().unwrap()];
    let info = reader.next_frame(&mut pixels).unwrap();
    assert_eq!((info.width, info.height), plot.size(2).unwrap());
    let has = |color: RGBColor| pixels.chunks(3).any(|p| p == [color.0, color.1, color.2]);
    assert!(has(color(0)) && has(color(1)) && has(RGBColor(255, 255, 255)));
}

#[test]
fn panels_show_only_measured_data() {
    let mut run = fixtures::run("down", 10);
    run.command = "bulk".into();
    run.latency_ns = None;
    run.stalls = None;
    run.timeline.iter_mut().for_each(|step| step.p99_ns = None);
    let runs = [run];
    assert_eq!(Panel::of(&group::groups(&runs)), [Panel::Throughput]);
}

#[test]
fn empty_run_can_be_plotted() {
    let mut run = fixtures::run("", 10);
    run.timeline.iter_mut().for_each(|step| *step = crate::result::Interval::default());
    run.stalls = Some(crate::result::StallSummary::default());
    let runs = [run];
    let groups = group::groups(&runs);
    assert!(plot(&groups).svg().unwrap().contains("rpc over memif"));
}
