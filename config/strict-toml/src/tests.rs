use std::collections::BTreeMap;

use serde::Deserialize;

use super::*;

#[derive(Debug, PartialEq, Deserialize)]
struct Node {
    name: String,
    port: u16,
    #[serde(default)]
    ratio: f64,
    mode: Option<Mode>,
    #[serde(default)]
    on: bool,
    #[serde(default)]
    service: Vec<Service>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Fast,
    Paced { rate_bps: u64 },
}

#[derive(Debug, PartialEq, Deserialize)]
struct Service {
    #[serde(default)]
    rate_bps: u64,
}

fn message(text: &str) -> String {
    from_toml::<Node>(text, "node.toml").unwrap_err().to_string()
}

#[test]
fn reads_every_kind_of_value() {
    let text = "name = 'a'\nport = 0x50\nratio = 1.5\nmode = 'fast'\n\
                [[service]]\nrate_bps = 1_000\n[[service]]\n[labels]\nrack = 'r1'\n";
    let node: Node = from_toml(text, "node.toml").unwrap();
    assert_eq!((node.port, node.ratio, &node.mode), (80, 1.5, &Some(Mode::Fast)));
    assert_eq!(node.service[0].rate_bps, 1000);
    assert_eq!(node.labels["rack"], "r1");
    let node: Node = from_toml("name='a'\nport=1\nmode={paced={rate_bps=9}}", "x").unwrap();
    assert_eq!(node.mode, Some(Mode::Paced { rate_bps: 9 }));
}

#[test]
fn unknown_keys_report_line_path_and_suggestion() {
    let text = "name = 'a'\nprt = 80\n[[service]]\nrate_bps = 1\n[[service]]\nrate_bsp = 2\n";
    assert_eq!(
        message(text),
        "node.toml:2: unknown key `prt`; did you mean `port`?\n\
         node.toml:6: unknown key `service[1].rate_bsp`; did you mean `rate_bps`?"
    );
}

#[test]
fn unknown_key_without_suggestion_lists_known_keys() {
    let text = "name = 'a'\nport = 1\n[[service]]\nzzz = 2\n";
    assert_eq!(
        message(text),
        "node.toml:4: unknown key `service[0].zzz`; expected one of: rate_bps"
    );
}

#[test]
fn invalid_value_reports_path_and_line() {
    for (text, expected) in [
        ("name = 'a'\nport = 'x'", "2: `port`: \"x\" is not an integer; use digits only"),
        ("name = 'a'\nport = 70000", "2: `port`: 70000 is out of range; expected at most 65535"),
        ("name = 'a'\nport = [1]", "2: `port`: expected an integer, found a list"),
        ("name = ['a']\nport = 1", "1: `name`: expected a single string, found a list"),
        (
            "name = 'a'\nport = 1\n[[service]]\nrate_bps = -1",
            "4: `service[0].rate_bps`: -1 is out of range; expected 0 or more",
        ),
        (
            "name = 'a'\nport = 1\nservice = ['x']",
            "3: `service[0]`: expected a table, found a string",
        ),
        ("name = 'a'\nport = 1\nratio = 'x'", "3: `ratio`: expected a number, found \"x\""),
        (
            "name = 'a'\nport = 1\non = 'yes'",
            "3: `on`: \"yes\" is neither true nor false; write on = true or on = false",
        ),
        ("name = 'a'", "1: `port` is missing"),
    ] {
        assert_eq!(message(text), format!("node.toml:{expected}"));
    }
    let variant = message("name = 'a'\nport = 1\nmode = 'fats'\n");
    assert!(variant.starts_with("node.toml:3: `mode`: unknown value `fats`; did you mean `fast`?"));
    let variant = message("name = 'a'\nport = 1\nmode = {paced = {rate = 1}}\n");
    assert!(variant.contains("unknown key `mode.paced.rate`; did you mean"), "{variant}");
}

#[test]
fn all_invalid_values_are_reported_together() {
    let text = "name = 'a'\nport = 'x'\non = 'yes'\n[[service]]\nrate_bps = 'fast'\nrat = 1\n";
    let lines = message(text);
    let lines: Vec<_> = lines.lines().map(|line| &line[..11]).collect();
    assert_eq!(lines, ["node.toml:2", "node.toml:3", "node.toml:5", "node.toml:6"]);
}

#[test]
fn lenient_value_forms_are_accepted() {
    for text in [
        "name = 7\nport = '80'\non = 'True'\n[service]\nrate_bps = '1k'\n[[labels]]\nrack = 1",
        "name = '7'\nport = 80.0\non = true\nservice = {rate_bps = 1000}\n[labels]\nrack = '1'",
    ] {
        let node: Node = from_toml(text, "node.toml").unwrap();
        assert_eq!((node.name.as_str(), node.port, node.on), ("7", 80, true));
        assert_eq!((node.service[0].rate_bps, node.labels["rack"].as_str()), (1000, "1"));
    }
}

#[test]
fn list_written_as_string_suggests_list_syntax() {
    #[derive(Debug, Deserialize)]
    struct Lists {
        #[serde(default)]
        words: Vec<String>,
        #[serde(default)]
        ranges: OneOrMore<String>,
    }
    let read = |text: &str| from_toml::<Lists>(text, "x").map_err(|error| error.to_string());
    let lists = read("words = 'a'\nranges = '1 - 2'").unwrap();
    assert_eq!((lists.words, lists.ranges.0), (vec!["a".to_owned()], vec!["1 - 2".to_owned()]));
    assert_eq!(
        read("words = '/bin/x -v'").unwrap_err(),
        "x:1: `words`: write a list: [\"/bin/x\", …]"
    );
    assert_eq!(read("ranges = 'role=server,id=0'").unwrap().ranges.0, ["role=server,id=0"]);
    assert_eq!(read("ranges = '1, 2'").unwrap_err(), "x:1: `ranges`: write a list: [\"1\", \"2\"]");
}

#[test]
fn key_without_unit_suffix_suggests_full_key() {
    let service_error = |line: &str| message(&format!("name = 'a'\nport = 1\n[service]\n{line}"));
    assert_eq!(
        service_error("rate = '2k'"),
        "node.toml:4: unknown key `service.rate`; write rate_bps = 2000"
    );
    assert!(service_error("rate = 2").ends_with("; did you mean `rate_bps`?"));
}

#[test]
fn advice_is_looked_up_without_indices() {
    let advice = |path: &str| match path {
        "service.speed" => Some("write rate_bps"),
        "port" => Some("expected 1 to 9"),
        _ => None,
    };
    let text = "name = 'a'\nport = 'x'\n[[service]]\nspeed = 1\n";
    let error = from_toml_with::<Node>(text, "x", advice).unwrap_err();
    assert!(error.problems[0].ends_with("; expected 1 to 9"), "{error}");
    assert_eq!(error.problems[1], "x:4: unknown key `service[0].speed`; write rate_bps");
}

#[test]
fn keys_map_to_line_numbers() {
    let text = "name = 'a'\nport = 1\n\n[[service]]\nrate_bps = 1\n[[service]]\n\nrate_bps = 2\n";
    let (_, lines) = from_toml_with::<Node>(text, "x", |_| None).unwrap();
    for (key, line) in [
        ("port", 2),
        ("service[0].rate_bps", 5),
        ("service[1].rate_bps", 8),
        ("service[1].missing", 6),
        ("service", 4),
        ("missing.rate", 1),
    ] {
        assert_eq!(lines.of(key), line, "{key}");
    }
    let (_, lines) =
        from_toml_with::<Node>("name = 'a'\nport = 1\n[service]\nrate_bps = 1", "x", |_| None)
            .unwrap();
    assert_eq!((lines.of("service[0].rate_bps"), lines.of("service[0]")), (4, 3));
}

#[test]
fn syntax_errors_report_line_and_remedy() {
    for (line, expected) in [
        ("port = = 1", "extra `=`"),
        (
            "Then start it:",
            "expected `key = value` or a [table] header; remove the line, or comment it out with #",
        ),
        ("...", "expected `key = value` or"),
        ("…", "expected `key = value` or"),
        ("port 5432", "expected `key = value` or"),
        ("port: 5432", "use = instead of a colon: port = …"),
        ("port = 5432,", "unexpected text after the value"),
        ("port = ", "missing value after ="),
        ("port = 'a' 'b'", "more than one value"),
        ("mode = fast", "strings must be quoted, e.g. mode = \"…\""),
        ("on = True", "write true or false in lowercase, e.g. on = true"),
        ("port = 10.0.0.1", "invalid number; strings must be quoted"),
        ("mode = \"C:\\pong\"", "invalid escape"),
        ("mode = \"fast", "unterminated string"),
        ("name = 'b'", "duplicate key `name`; remove one"),
        ("service = [1,\n\n[labels]\nx = 'y'", "unclosed list; add the closing ]"),
        (
            "[labels]\nx = 'y'\n[labels]\nx = 'z'",
            "duplicate table [labels]; merge the two, or write [[labels]] for each",
        ),
    ] {
        let text = format!("name = 'a'\n{line}\n");
        let message = message(&text);
        let at = if line.starts_with('[') { 4 } else { 2 };
        assert!(message.starts_with(&format!("node.toml:{at}: {expected}")), "{line}: {message}");
        assert_eq!(message.lines().count(), 1, "{message}");
    }
}

#[test]
fn messages_do_not_leak_secrets() {
    for line in
        ["name = s3cret", "s3cret!!", "name s3cret", "name = [['s3cret']]", "name = \"s3cret"]
    {
        assert!(!message(&format!("port = 1\n{line}\n")).contains("s3cret"), "{line}");
    }
}

#[test]
fn messages_escape_control_characters() {
    let message = message("name = 'a'\nport = \"\\u001b[2J\"\n\"\\u001b[2J\" = 1\n");
    assert!(!message.contains('\u{1b}') && message.contains(r"\u{1b}[2J"), "{message}");
}

#[test]
fn override_errors_use_override_line_numbers() {
    let base = "name = 'a'\nport = 1\n\n\n\n[labels]\nx = 'y'\n";
    let node: Node = from_toml_over(base, "port = 2\n[labels]\nz = 'w'\n", "o.toml").unwrap();
    assert_eq!((node.port, node.labels.len()), (2, 2));
    let error = from_toml_over::<Node>(base, "\nport = 'x'\n", "o.toml").unwrap_err().to_string();
    assert!(error.starts_with("o.toml:2: `port`"), "{error}");
}

#[test]
fn text_that_is_not_toml_is_never_skipped() {
    let stray = "expected `key = value` or a [table] header; remove the line";
    for (line, expected) in [
        ("My node", stray),
        ("Here’s the file:", stray),
        ("Here's the file:", stray),
        ("/etc/holdfast/node.toml", stray),
        ("on off", stray),
        ("root@a:~# cat node.toml", stray),
        ("[root@a ~]# cat node.toml", stray),
        ("```toml", "Markdown code fence; remove the line"),
        ("~~~", "Markdown code fence"),
        ("$ cat node.toml", "shell prompt"),
        ("> on = true", "shell prompt or quotation marker"),
        ("     1\ton = true", "the line starts with a number; remove any copied line numbers"),
        ("     1\t", "the line starts with a number"),
        ("1: [labels]", "the line starts with a number"),
        ("1 = one", "strings must be quoted"),
    ] {
        let message = message(&format!("{line}\r\nname = 'a'\nport = 1\n"));
        assert!(message.starts_with(&format!("node.toml:1: {expected}")), "{line}: {message}");
        assert_eq!(message.lines().count(), 1, "{message}");
    }
}

#[test]
fn misleading_characters_are_named() {
    for (line, expected) in [
        ("name = “a”", "typographic quotation mark (U+201C) in column 8; use straight quotes"),
        ("name = \"ä”", "typographic quotation mark (U+201D) in column 10"),
        ("name = 'a’", "typographic quotation mark (U+2019) in column 10"),
        ("service = [\"a”]", "typographic quotation mark (U+201D) in column 14"),
        (
            "name\u{a0}= 'a'",
            "no-break or other special space (U+00A0) in column 5; use an ordinary",
        ),
        ("na\u{200b}me = 'a'", "invisible character (U+200B) in column 3; remove it"),
        ("\u{feff}name = 'a'", "invisible character (U+FEFF) in column 1"),
        ("name = 'a' # \x1b[0m", "control character (U+001B) in column 14; remove it"),
        ("# note\u{2028}name = 'a'", "Unicode line break (U+2028) in column 7; use an ordinary"),
        ("# note\rname = 'a'\r", "carriage return without a line feed; save the file with LF"),
    ] {
        let message = message(&format!("port = 1\n{line}\n"));
        assert!(message.starts_with(&format!("node.toml:2: {expected}")), "{line}: {message}");
        assert_eq!(message.lines().count(), 1, "{message}");
    }
}

#[test]
fn strings_and_comments_may_contain_any_printable_character() {
    let name = "“a”\u{a0}\u{200b}";
    let text =
        format!("# {name}\nname = \"{name}\"\nport = 1\n[labels]\nx = \'\'\'\n```\n\'\'\'\n");
    let node: Node = from_toml(&text, "x").unwrap();
    assert_eq!((node.name.as_str(), node.labels["x"].as_str()), (name, "```\n"));
    assert_eq!(message(&format!("{text}y = ")), "node.toml:8: missing value after =");
}

#[test]
fn number_of_messages_is_bounded() {
    assert!(message(&"a = “b”\n".repeat(500)).ends_with("; 490 more lines have errors"));
    let keys: String = (0..2 * MAX_MESSAGES).map(|number| format!("k{number} = 1\n")).collect();
    let problems = from_toml::<Node>(&keys, "x").unwrap_err().problems;
    assert_eq!(problems.len(), MAX_MESSAGES + 1);
    assert!(problems[MAX_MESSAGES].contains("too many errors"));
}

/// Rescanning the text or the line for each item would take hours on these inputs.
#[test]
fn long_lines_and_many_lines_are_read() {
    for item in ["\r", "'' ", "\\\"", "\\\"”", "\0"] {
        assert!(message(&format!("a = {}", item.repeat(500_000))).starts_with("node.toml:1: "));
    }
    let text = format!("name = 'a'\nport = 1\n{}", "[[service]]\n".repeat(100_000));
    let (_, lines) = from_toml_with::<Node>(&text, "x", |_| None).unwrap();
    assert_eq!(lines.of("service[99999]"), 100_002);
    assert!(message(&"a = b\n".repeat(40_000)).ends_with("39990 more lines have errors"));
}

#[test]
fn documents_that_would_exhaust_memory_are_rejected() {
    let tables = format!("k{} = 1\n", ".a".repeat(50)).repeat(MAX_ITEMS / 50);
    assert!(message(&tables).contains("exceeds the limit of 500000 keys"));
    let dots = ".".repeat(MAX_ITEMS);
    assert!(from_toml::<Node>(&format!("name = '{dots}' # {dots}\nport = 1"), "x").is_ok());
    let errors = format!("port = 1\n{}", "a = b\n".repeat(MAX_RECOVERED_BYTES / 6));
    assert_eq!(message(&errors), "node.toml:2: strings must be quoted, e.g. a = \"…\"");
}
