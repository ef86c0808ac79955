//! Compares the packets that the shard sent with the packets that a script expects.

use std::fmt::Display;

use super::flow::{Flow, options};
use super::packet::{Packet, URG, letters};
use super::syntax::{Number, Opt, Segment};

/// Compares `got` with `expected`. The error describes the first mismatch.
pub fn compare(expected: &Segment, got: &Packet, flow: &Flow) -> Result<(), String> {
    let tcp = &got.tcp;
    check_field("flags", letters(expected.flags), letters(tcp.flags))?;
    if let Some(seq) = expected.seq.filter(|seq| *seq != Number::Any) {
        let expected = flow.relative_to_iss(flow.shard_number(seq));
        check_field("sequence number", expected, flow.relative_to_iss(tcp.seq))?;
    }
    check_optional("length", expected.len, got.payload.len())?;
    if let Some(ack) = expected.ack.filter(|ack| *ack != Number::Any) {
        let expected = flow.relative_to_isn(flow.peer_number(ack));
        check_field("acknowledgment", expected, flow.relative_to_isn(tcp.ack))?;
    }
    check_optional("window", expected.window, tcp.window)?;
    let urgent = expected.urgent.unwrap_or(0);
    if expected.flags & URG != 0 || urgent != 0 {
        check_field("urgent pointer", urgent, tcp.urgent)?;
    }
    if let Some(expected) = &expected.options {
        compare_options(expected, got, flow)?;
    }
    check_optional("ECN", expected.ip.ecn, got.ip.traffic_class & 3)?;
    check_optional("DSCP", expected.ip.dscp, got.ip.traffic_class >> 2)?;
    check_optional("TTL", expected.ip.ttl, got.ip.ttl)?;
    check_optional("fragment field", expected.ip.fragment, got.ip.fragment)?;
    compare_content(expected, got, flow)
}

fn check_field<T: PartialEq + Display>(field: &str, expected: T, got: T) -> Result<(), String> {
    check_equal(expected, got).map_err(|error| format!("{field}: {error}"))
}

/// Checks a field only if the script specifies it.
fn check_optional<T: PartialEq + Display>(
    field: &str,
    expected: Option<T>,
    got: T,
) -> Result<(), String> {
    expected.map_or(Ok(()), |expected| check_field(field, expected, got))
}

pub fn check_equal<T: PartialEq + Display>(expected: T, got: T) -> Result<(), String> {
    if expected == got { Ok(()) } else { Err(format!("expected {expected}, got {got}")) }
}

/// Compares the payload with the content given in the script, or else with the data that the service wrote.
fn compare_content(expected: &Segment, got: &Packet, flow: &Flow) -> Result<(), String> {
    let payload = &got.payload;
    let start = got.tcp.seq.wrapping_sub(flow.iss.unwrap_or(0)).wrapping_sub(1) as usize;
    let written = flow.written.get(start..start.saturating_add(payload.len()));
    match expected.content.as_deref().or(written) {
        Some(bytes) if bytes != payload.as_slice() => {
            let at = bytes.iter().zip(payload).take_while(|(a, b)| a == b).count();
            Err(format!("payload mismatch at byte {at}"))
        }
        _ => Ok(()),
    }
}

fn compare_options(expected: &[Opt], got: &Packet, flow: &Flow) -> Result<(), String> {
    let found = options(&got.tcp.options)?;
    let expected: Vec<&Opt> = expected.iter().filter(|option| **option != Opt::Nop).collect();
    for option in &expected {
        if !found.iter().any(|other| option_matches(option, other, flow)) {
            return Err(format!("options: missing {}", format_option(option, flow)));
        }
    }
    if found.len() == expected.len() {
        Ok(())
    } else {
        Err("options: unexpected extra options".to_owned())
    }
}

fn option_matches(expected: &Opt, found: &Opt, flow: &Flow) -> bool {
    match (expected, found) {
        (
            Opt::Timestamps { value, echo },
            Opt::Timestamps { value: Number::Raw(found_value), echo: Number::Raw(found_echo) },
        ) => {
            let matches = |expected: Number, found: u32, base| match expected {
                Number::Relative(n) => found.wrapping_sub(base) == n as u32,
                Number::Raw(raw) => raw == found,
                Number::Last | Number::Any => true,
            };
            matches(*value, *found_value, flow.first_timestamp()) && matches(*echo, *found_echo, 0)
        }
        (Opt::Sack(expected), Opt::Sack(found)) => {
            let raw = |(start, end): &(Number, Number)| {
                (flow.peer_number(*start), flow.peer_number(*end))
            };
            expected.iter().map(raw).eq(found.iter().map(raw))
        }
        (expected, found) => expected == found,
    }
}

/// Formats a packet in script syntax.
pub fn render(packet: &Packet, flow: &Flow) -> String {
    let tcp = &packet.tcp;
    let len = packet.payload.len();
    let (from, to) = (tcp.seq, tcp.seq.wrapping_add(len as u32));
    let (from, to) = (flow.relative_to_iss(from), flow.relative_to_iss(to));
    let mut text = format!("> {} {from}:{to}({len})", letters(tcp.flags));
    if tcp.flags & super::packet::ACK != 0 {
        text += &format!(" ack {}", flow.relative_to_isn(tcp.ack));
    }
    text += &format!(" win {}", tcp.window);
    if tcp.flags & URG != 0 {
        text += &format!(" urg {}", tcp.urgent);
    }
    let options = options(&tcp.options).unwrap_or_default();
    if !options.is_empty() {
        let options: Vec<String> =
            options.iter().map(|option| format_option(option, flow)).collect();
        text += &format!(" <{}>", options.join(","));
    }
    match packet.ip.traffic_class & 3 {
        0 => text,
        codepoint => text + " ecn " + ["not-ect", "ect1", "ect0", "ce"][usize::from(codepoint)],
    }
}

fn format_option(option: &Opt, flow: &Flow) -> String {
    match option {
        Opt::Mss(mss) => format!("mss {mss}"),
        Opt::WindowScale(shift) => format!("wscale {shift}"),
        Opt::SackPermitted => "sackOK".to_owned(),
        Opt::Timestamps { value, echo } => {
            let value = match value {
                Number::Raw(raw) => relative_timestamp(*raw, flow),
                other => format_number(*other),
            };
            format!("TS val {value} ecr {}", format_number(*echo))
        }
        Opt::Sack(blocks) => {
            let raw = |number: Number| flow.relative_to_isn(flow.peer_number(number));
            let blocks =
                blocks.iter().map(|(start, end)| format!(" {}:{}", raw(*start), raw(*end)));
            format!("sack{}", blocks.collect::<String>())
        }
        Opt::Nop => "nop".to_owned(),
        Opt::End => "eol".to_owned(),
        Opt::Raw(bytes) => format!("hex {bytes:02x?}"),
    }
}

fn relative_timestamp(raw: u32, flow: &Flow) -> String {
    raw.wrapping_sub(flow.first_timestamp()).to_string()
}

fn format_number(format_number: Number) -> String {
    match format_number {
        Number::Relative(n) => n.to_string(),
        Number::Raw(raw) => raw.to_string(),
        Number::Last => "last".to_owned(),
        Number::Any => "*".to_owned(),
    }
}
