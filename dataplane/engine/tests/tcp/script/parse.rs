//! The script parser. See `scripts/README.md` for the grammar.

use super::icmp::Kind;
use super::packet::flags;
use super::syntax::{
    Assertion, Command, Comparison, Connect, Content, Icmp, Inbound, Line, Number, Opt, Script,
    Segment, Service,
};
use super::words::{Reader, Word, hex, number, split};

/// The line that separates the header from the script body.
const DIVIDER: &str = "---";
/// The flow used by lines that do not name one.
const DEFAULT_FLOW: &str = "a";

/// Parses a script. Errors include the path and line number.
pub fn parse(path: &str, text: &str) -> Result<Script, String> {
    let count = text.lines().take_while(|line| line.trim_end() != DIVIDER).count();
    let has_header = count < text.lines().count();
    let header: String = text.lines().take(count).map(|line| format!("{line}\n")).collect();
    let header = if has_header { header } else { String::new() };
    let header = header.parse().map_err(|error| format!("{path}: {error}"))?;
    let mut lines: Vec<Line> = Vec::new();
    let start = if has_header { count + 1 } else { 0 };
    for (at, text) in text.lines().enumerate().skip(start) {
        let parsed = split(text).and_then(|words| line(words, text.trim(), at + 1));
        lines.extend(parsed.map_err(|error| format!("{path}:{}: {error}\n  {text}", at + 1))?);
    }
    Ok(Script { path: path.to_owned(), header, lines })
}

fn line(words: Vec<Word>, text: &str, number: usize) -> Result<Option<Line>, String> {
    if words.is_empty() {
        return Ok(None);
    }
    let mut words = Reader::new(words);
    let mut wait_us = (0, 0);
    if let Some(Word::Bare(word)) = words.peek()
        && let Some(time) = word.strip_prefix('+')
    {
        wait_us = match time.split_once("..") {
            Some((min, max)) => (micros(min)?, micros(max)?),
            None => (micros(time)?, micros(time)?),
        };
        words.next();
    }
    let mut flow = DEFAULT_FLOW.to_owned();
    if let Some(Word::Bare(word)) = words.peek()
        && let Some(name) = word.strip_prefix('[')
    {
        name.strip_suffix(']').ok_or("missing \"]\" after the flow name")?.clone_into(&mut flow);
        words.next();
    }
    let command = command(&mut words)?;
    words.end()?;
    Ok(Some(Line { number, text: text.to_owned(), wait_us, flow, command }))
}

/// Parses a decimal number of seconds and returns it in microseconds.
fn micros(text: &str) -> Result<u64, String> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if fraction.len() > 6 {
        return Err(format!("invalid time {text}: expected at most six decimal places"));
    }
    let whole: u64 = if whole.is_empty() { 0 } else { number(whole)? };
    Ok(whole * 1_000_000 + number::<u64>(&format!("{fraction:0<6}"))?)
}

fn command(words: &mut Reader) -> Result<Command, String> {
    let verb = words.word("a command")?;
    Ok(match verb.as_str() {
        "<" | "<+" => Command::Send { packet: inbound(words)?, together: verb == "<+" },
        ">" => Command::Expect(segment(words)?),
        "nothing" => Command::Nothing,
        "drain" => Command::Drain,
        "handshake" => Command::Handshake(syn_segment(words)?),
        "connected" => Command::Connected(syn_segment(words)?),
        "connect" => Command::Connect(connect(words)?),
        "feed" => feed(&words.word("from:to(each)")?)?,
        "isn" => Command::PeerIsn(sequence(&words.word("a number")?)?),
        "write" => {
            let content = content(words)?;
            let takes =
                if words.accept("takes") { Some(words.number("a byte count")?) } else { None };
            Command::Service(Service::Write { content, takes })
        }
        "read" => Command::Service(Service::Read(content(words)?)),
        "close" => Command::Service(Service::Close),
        "abort" => Command::Service(Service::Abort),
        other => Command::Assert(assertion(other, words)?),
    })
}

fn assertion(verb: &str, words: &mut Reader) -> Result<Assertion, String> {
    Ok(match verb {
        "state" => Assertion::State(words.word("a state")?),
        "events" => Assertion::Events(words.rest()?),
        "readable" => Assertion::Readable(words.number("a byte count")?),
        "urgent" => Assertion::Urgent(words.number("a byte count")?),
        "counter" => Assertion::Counter(words.word("a name")?, comparison(words)?),
        "malformed" => Assertion::Malformed(words.word("a name")?, comparison(words)?),
        "info" => Assertion::Info(words.word("a name")?, comparison(words)?),
        "memory" => Assertion::Memory(words.word("a name")?, comparison(words)?),
        _ => return Err(format!("unknown command \"{verb}\"")),
    })
}

fn comparison(words: &mut Reader) -> Result<Comparison, String> {
    let relation = match words.peek() {
        Some(Word::Bare(word)) if word == "at-least" || word == "at-most" => word.clone(),
        _ => return Ok(Comparison { relation: "is".to_owned(), value: words.number("a number")? }),
    };
    words.next();
    Ok(Comparison { relation, value: words.number("a number")? })
}

fn content(words: &mut Reader) -> Result<Content, String> {
    match words.next() {
        Some(Word::Text(bytes)) => Ok(Content::Bytes(bytes)),
        Some(Word::Bare(word)) if word == "all" => Ok(Content::All),
        Some(Word::Bare(word)) => number(&word).map(Content::Len),
        other => Err(format!("expected a byte count or a quoted string, found {other:?}")),
    }
}

fn connect(words: &mut Reader) -> Result<Connect, String> {
    let to = if words.accept("to") { Some(address(words)?) } else { None };
    let fails = if words.accept("fails") { Some(words.word("an error name")?) } else { None };
    Ok(Connect { to, fails })
}

fn address(words: &mut Reader) -> Result<std::net::IpAddr, String> {
    let text = words.word("an address")?;
    text.parse().map_err(|_| format!("invalid address \"{text}\""))
}

fn feed(text: &str) -> Result<Command, String> {
    let (from, to, each) = seq_range(text)?;
    let (Number::Relative(from), Some(Number::Relative(to)), Some(each)) = (from, to, each) else {
        return Err("invalid feed range: expected from:to(each)".to_owned());
    };
    Ok(Command::Feed { from, to, each })
}

fn inbound(words: &mut Reader) -> Result<Inbound, String> {
    if words.accept("icmp") {
        return icmp(words).map(Inbound::Icmp);
    }
    if words.accept("raw") {
        return hex(&words.rest()?.concat()).map(Inbound::Raw);
    }
    segment(words).map(Inbound::Segment)
}

fn icmp(words: &mut Reader) -> Result<Icmp, String> {
    let name = words.word("an ICMP error name or type/code")?;
    let kind = match (Kind::from_name(&name), name.split_once('/')) {
        (Some(kind), _) => kind,
        (None, Some((kind, code))) => Kind::Numbers(number(kind)?, number(code)?),
        (None, None) => {
            return Err(format!("invalid ICMP error \"{name}\": expected a name or type/code"));
        }
    };
    let mtu = if words.accept("mtu") { words.number("an MTU")? } else { 0 };
    let badsum = words.accept("badsum");
    if !words.accept("quote") {
        return Err("missing quoted segment in ICMP error: expected \"quote FLAGS from:to(len)\""
            .to_owned());
    }
    let quoted = if words.accept("bytes") { words.number("a byte count")? } else { 8 };
    Ok(Icmp { kind, mtu, quote: segment(words)?, quoted, badsum })
}

/// Parses the attributes of a SYN whose sequence number and length are implied.
fn syn_segment(words: &mut Reader) -> Result<Segment, String> {
    let mut segment = Segment::default();
    attributes(words, &mut segment)?;
    segment.options.get_or_insert(vec![Opt::Mss(1000)]);
    Ok(segment)
}

fn segment(words: &mut Reader) -> Result<Segment, String> {
    let mut segment = Segment { flags: flags(&words.word("flags")?)?, ..Segment::default() };
    let text = words.word("from:to(len)")?;
    let (from, to, len) = seq_range(&text)?;
    if let (Number::Relative(from), Some(Number::Relative(to)), Some(len)) = (from, to, len)
        && from + i64::try_from(len).unwrap_or(i64::MAX) != to
    {
        return Err(format!("invalid range {text}: expected from + len to equal to"));
    }
    (segment.seq, segment.len) = (Some(from), len);
    attributes(words, &mut segment)?;
    Ok(segment)
}

/// Parses the optional attributes that follow a segment's flags and range, in any order.
fn attributes(words: &mut Reader, segment: &mut Segment) -> Result<(), String> {
    while let Some(word) = words.next() {
        let word = match word {
            Word::Options(text) => {
                segment.options = Some(options(&text)?);
                continue;
            }
            Word::Text(bytes) => {
                segment.content = Some(bytes);
                continue;
            }
            Word::Bare(word) => word,
        };
        match word.as_str() {
            "ack" => segment.ack = Some(sequence(&words.word("a number")?)?),
            "win" => segment.window = Some(words.number("a window")?),
            "urg" => segment.urgent = Some(words.number("an urgent pointer")?),
            other => ip_attribute(other, words, segment)?,
        }
    }
    Ok(())
}

fn ip_attribute(word: &str, words: &mut Reader, segment: &mut Segment) -> Result<(), String> {
    let (ip, corruption) = (&mut segment.ip, &mut segment.corruption);
    match word {
        "ecn" => ip.ecn = Some(codepoint(&words.word("a codepoint")?)?),
        "dscp" => ip.dscp = Some(words.number("a codepoint")?),
        "ttl" => ip.ttl = Some(words.number("a hop count")?),
        "from" => ip.source = Some(address(words)?),
        "to" => ip.destination = Some(address(words)?),
        "ipopt" => ip.options = hex(&words.word("hex bytes")?)?,
        "label" => ip.flow_label = Some(words.number("a flow label")?),
        "ext" => ip.extensions.push(extension(words)?),
        "frag" => ip.fragment = Some(words.number("fragment flags and offset")?),
        "badsum" => corruption.tcp_checksum = true,
        "badipsum" => corruption.ip_checksum = true,
        "pad" => corruption.padding = words.number("a byte count")?,
        "doff" => corruption.data_offset = Some(words.number("a data offset in words")?),
        "rsvd" => corruption.reserved = words.number("a value for the reserved bits")?,
        "cut" => corruption.truncate = words.number("a byte count")?,
        other => return Err(format!("unknown segment attribute \"{other}\"")),
    }
    Ok(())
}

/// Parses an extension header: its type, by name or number, and the bytes after its next header field.
fn extension(words: &mut Reader) -> Result<(u8, Vec<u8>), String> {
    let kind = match words.word("an extension header type")?.as_str() {
        "hop-by-hop" => 0,
        "routing" => 43,
        "fragment" => 44,
        "destination" => 60,
        other => number(other)?,
    };
    Ok((kind, hex(&words.word("hex bytes")?)?))
}

fn codepoint(name: &str) -> Result<u8, String> {
    let names = ["not-ect", "ect1", "ect0", "ce"];
    let at = names.iter().position(|known| *known == name);
    let at =
        at.ok_or_else(|| format!("invalid ECN codepoint \"{name}\": expected one of {names:?}"))?;
    u8::try_from(at).map_err(|error| error.to_string())
}

type SeqRange = (Number, Option<Number>, Option<usize>);

/// Parses `from:to(len)`, where `*` matches any value.
fn seq_range(text: &str) -> Result<SeqRange, String> {
    let invalid = || format!("invalid range \"{text}\": expected from:to(len)");
    let (from, rest) = text.split_once(':').ok_or_else(invalid)?;
    let (to, len) = rest.strip_suffix(')').and_then(|r| r.split_once('(')).ok_or_else(invalid)?;
    let len = if len == "*" { None } else { Some(number(len)?) };
    Ok((sequence(from)?, Some(sequence(to)?), len))
}

fn sequence(text: &str) -> Result<Number, String> {
    Ok(match (text, text.strip_prefix('=')) {
        ("*", _) => Number::Any,
        ("last", _) => Number::Last,
        (_, Some(raw)) => Number::Raw(number(raw)?),
        (relative, None) => Number::Relative(number(relative)?),
    })
}

fn options(text: &str) -> Result<Vec<Opt>, String> {
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts.map(option).collect()
}

fn option(text: &str) -> Result<Opt, String> {
    let words: Vec<&str> = text.split_whitespace().collect();
    Ok(match words.as_slice() {
        ["mss", value] => Opt::Mss(number(value)?),
        ["wscale", shift] => Opt::WindowScale(number(shift)?),
        ["sackOK"] => Opt::SackPermitted,
        ["nop"] => Opt::Nop,
        ["eol"] => Opt::End,
        ["TS", "val", value, "ecr", echo] => {
            Opt::Timestamps { value: sequence(value)?, echo: sequence(echo)? }
        }
        ["sack", blocks @ ..] => {
            let block = |text: &&str| {
                let (start, end) =
                    text.split_once(':').ok_or("invalid SACK block: expected start:end")?;
                Ok::<_, String>((sequence(start)?, sequence(end)?))
            };
            Opt::Sack(blocks.iter().map(block).collect::<Result<_, _>>()?)
        }
        ["hex", bytes @ ..] => Opt::Raw(hex(&bytes.concat())?),
        _ => return Err(format!("invalid TCP option \"{text}\"")),
    })
}
