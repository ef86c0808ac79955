//! Tests `node.toml` with common variations and mistakes. Each must be accepted or produce a helpful error.

use std::fs;

use super::super::{load, load_strict, parse, testing::GOOD, witness};
use super::{ConfigError, NodeConfig, read};

/// Lines that begin with `#` mark where tests can insert keys.
const BASE: &str = r#"[cluster]
name = "books"
secret = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"
vip = ["10.77.0.100/24"]

[[cluster.service]]
name = "db"
kind = "relay"
port = 5432
pool = "pg"
#service

[[cluster.pool]]
name = "pg"
#pool

[[cluster.pool.backend]]
name = "pg1"
address = "10.77.0.21:5432"
#server

[node]
name = "a"
profile = "af_packet"
#node

[node.lan]
device = "lan0"
address = "10.77.0.1/24"

[node.link]
device = "link0"
address = "10.78.0.1/24"

[peer]
name = "b"
lan = "10.77.0.2"
link = "10.78.0.2"
"#;

/// The expected result of parsing a variation.
enum Outcome {
    Accepted,
    /// Rejected with an error that contains these strings.
    Rejected(&'static [&'static str]),
    /// Either accepted, or rejected with an error that contains these strings.
    Either(&'static [&'static str]),
}
use Outcome::{Accepted, Either, Rejected};

/// A fragment of [`BASE`], its replacement, and the expected outcome.
type Case = (&'static str, &'static str, Outcome);
/// A case in a table whose entries all replace the same fragment.
type Replacement = (&'static str, Outcome);

const PORT: &str = "port = 5432";
const BACKEND: &str = "10.77.0.21:5432";
const BACKEND_HEADER: &str = "[[cluster.pool.backend]]";
const BACKEND_IN_TABLES: &str =
    "[[cluster.pool.backend]]\nname = \"pg1\"\naddress = \"10.77.0.21:5432\"";

const SYNTAX: &[Case] = &[
    (PORT, "port = 5432,", Rejected(&[":9: ", "unexpected text after the value"])),
    (PORT, "port: 5432", Rejected(&[":9: ", "port = …"])),
    (PORT, "port 5432", Rejected(&[":9: ", "expected `key = value` or"])),
    ("\"pg1\"", "pg1", Rejected(&[":18: ", "must be quoted", "name = \"…\""])),
    ("\"pg1\"", "“pg1”", Rejected(&[":18: ", "typographic quotation mark", "straight quotes"])),
    ("#pool", "check = \"expect\"\ncheck_expect = \"C:\\pong\"", Rejected(&[":16: ", "backslash"])),
    (
        "#pool",
        "check = \"expect\"\ncheck_send = \"info\\ x\\r\\n\"\ncheck_expect = \"x\"",
        Rejected(&["backslash"]),
    ),
    (BASE, "", Rejected(&[":1: `cluster` is missing", "getting-started.md"])),
    (
        BASE,
        "frontend db\n  bind 10.77.0.100:5432\n  default_backend pg\n",
        Rejected(&[":2: ", "set `port` in [[cluster.service]]", ":3: ", "set `pool`"]),
    ),
    (BASE, "global\n  maxconn 100\n", Rejected(&["haproxy.md"])),
    ("#service", "allow = [\"10.0.0.0/8\",\t\"192.168.0.0/16\",]", Accepted),
    ("#node", "\n\n", Accepted),
];

const TABLES: &[Case] = &[
    ("[[cluster.pool]]", "[cluster.pool]", Accepted),
    ("[[cluster.service]]", "[cluster.service]", Accepted),
    (BACKEND_HEADER, "[cluster.pool.backend]", Accepted),
    ("[node]", "[[node]]", Accepted),
    (
        "#node",
        "[cluster.pool]\nname = \"x\"",
        Rejected(&["duplicate table [cluster.pool]", "[[cluster.pool]]"]),
    ),
    ("[[cluster.pool]]", "[[pool]]", Rejected(&[":13: unknown key `pool`", "[[cluster.pool]]"])),
    (
        BACKEND_HEADER,
        "[[cluster.pool.server]]",
        Rejected(&["`cluster.pool[0].server`", "backend = [{"]),
    ),
    (
        BACKEND_HEADER,
        "[[cluster.backend]]",
        Rejected(&["`cluster.backend`", "[[cluster.pool.backend]]"]),
    ),
    ("name = \"pg1\"\n", "", Rejected(&[":17: `cluster.pool[0].backend[0].name` is missing"])),
    ("[[cluster.pool]]\nname = \"pg\"\n", "", Rejected(&["cluster"])),
];

const SERVICES: &[Case] = &[
    (PORT, "port = \"5432\"", Accepted),
    (PORT, "port = \"50000-50009\"", Either(&[":9: ", "port"])),
    (PORT, "port = [80, 443]", Either(&[":9: ", "port"])),
    (PORT, "port = 0", Rejected(&[":9: cluster.service[0].port: ", "1 to 65535"])),
    (
        PORT,
        "bind = \"10.77.0.100:5432\"",
        Rejected(&[":9: unknown key", "`cluster.service[0].bind`", "port = 5432"]),
    ),
    ("pool = \"pg\"", "pool = \"PG\"", Rejected(&[":10: ", "unknown pool \"PG\"", "\"pg\""])),
    (
        "kind = \"relay\"",
        "kind = \"tcp\"",
        Rejected(&[":8: ", "unknown value \"tcp\"", "\"relay\""]),
    ),
    ("kind = \"relay\"", "kind = \"proxy\"", Rejected(&["unknown value \"proxy\"", "\"relay\""])),
    (
        "kind = \"relay\"\n",
        "",
        Rejected(&[":6: `cluster.service[0].kind` is missing", "\"relay\""]),
    ),
];

const BACKEND_LISTS: &[Replacement] = &[
    ("backend = [{ name = \"pg1\", address = \"10.77.0.21:5432\" }]", Accepted),
    ("backend = [\"10.77.0.21:5432\"]", Rejected(&["backend[0]", "backend = [{ name ="])),
    ("backend = \"10.77.0.21:5432\"", Rejected(&["backend", "backend = [{ name ="])),
    ("backends = [\"10.77.0.21:5432\"]", Rejected(&["backends", "backend = [{ name ="])),
    ("servers = [\"10.77.0.21:5432\"]", Rejected(&["servers", "backend = [{ name ="])),
    ("", Accepted),
];

const SERVICE_KEYS: &[Replacement] = &[
    (
        "[[cluster.service]]\nname = \"db2\"\nkind = \"echo\"\nport = 5432",
        Rejected(&["cluster.service[1]", "\"db\""]),
    ),
    ("mode = \"tcp\"", Rejected(&[":11: ", "mode", "kind = \"relay\""])),
    ("timeout_client = \"1h\"", Rejected(&["timeout_client", "idle_timeout_s"])),
    ("idle_timeout = \"1h\"", Rejected(&["idle_timeout`", "idle_timeout_s = 3600"])),
    ("idle_timeout_s = \"1h\"", Accepted),
    ("idle_timeout_s = \"1500ms\"", Rejected(&["1500ms is not a whole number of seconds"])),
    ("maxconn = 100", Rejected(&["maxconn", "max_connections"])),
    ("keepalive = true", Rejected(&["keepalive`", "keepalive_s"])),
    ("log = true", Rejected(&["log`", "log_connections = true"])),
    ("vip = \"10.77.0.100\"", Either(&["vip"])),
    ("allow = \"10.0.0.5/8\"", Accepted),
    (
        "allow = \"10.0.0.0/8, 192.168.0.0/16\"",
        Rejected(&[":11: ", "allow", "write a list: [\"10.0.0.0/8\", \"192.168.0.0/16\"]"]),
    ),
    ("proxy_from = \"0.0.0.0/0\"", Accepted),
    ("proxy_from = \"any\"", Rejected(&["invalid network \"any\"", "10.0.0.0/8"])),
];

const ROUTES: &[Replacement] = &[
    (
        "route = [{ server_name = [], pool = \"pg\" }]",
        Rejected(&["server_name", "empty", "api.example.org"]),
    ),
    (
        "route = { server_name = \"*\", pool = \"pg\" }",
        Rejected(&[":11: ", "server_name", "pool handles all other clients"]),
    ),
    (
        "route = { server_name = \"https://a.example.org\", pool = \"pg\" }",
        Rejected(&["server_name", "write only the host name"]),
    ),
    ("route = { server_name = \"a.example.org.\", pool = \"pg\" }", Either(&["server_name"])),
    ("route = { server_name = \"A.Example.org\", pool = \"pg\" }", Accepted),
    ("route = { server_name = \"bücher.example\", pool = \"pg\" }", Rejected(&["punycode"])),
    ("route = { sni = \"a.example.org\", pool = \"pg\" }", Rejected(&["sni", "server_name ="])),
];

const CHECKS: &[Replacement] = &[
    (
        "check = true",
        Rejected(&[":15: cluster.pool[0].check: unknown value \"true\"", "\"connect\""]),
    ),
    ("check = \"tcp\"", Either(&["\"tcp\"", "\"connect\""])),
    ("check = \"httpchk\"", Rejected(&["\"httpchk\"", "\"http\""])),
    ("check = \"pgsql\"", Either(&["\"pgsql\"", "\"connect\""])),
    ("check = \"redis\"", Either(&["\"redis\"", "\"expect\""])),
    ("check = \"https\"\ncheck_path = \"/readyz\"", Either(&["check"])),
    ("check = \"connect\"\ncheck_every = \"2s\"", Rejected(&[":16: ", "check_every_ms = 2000"])),
    ("check = \"connect\"\ncheck_every_ms = \"2s\"", Accepted),
    ("check = \"connect\"\ncheck_every_ms = 2", Rejected(&[":16: ", "100 to 600000 milliseconds"])),
    ("check = \"http\"\ncheck_port = \"8008\"", Accepted),
    ("check = \"http\"\ncheck_path = \"primary\"", Rejected(&["check_path", "\"/"])),
    ("check = \"http\"\ncheck_path = \"GET /primary\"", Rejected(&["check_path", "\"/"])),
    (
        "check = \"http\"\ncheck_path = \"https://10.77.0.21/ready\"",
        Rejected(&["check_path", "\"/"]),
    ),
    ("check_path = \"/primary\"", Rejected(&["check_path", "set check = \"http\""])),
    ("check = \"http\"\ncheck_status = \"2xx\"", Rejected(&["check_status", "\"200-299\""])),
    (
        "check = \"http\"\ncheck_status = \"200,204\"",
        Rejected(&["write a list: [\"200\", \"204\"]"]),
    ),
    ("check = \"expect\"\ncheck_expect = 220", Either(&["check_expect"])),
    ("check = \"expect\"\ncheck_expect = \"^220\"", Accepted),
    ("check = \"expect\"\ncheck_expect = \"x\"\ncheck_send = \"\\x30\\x0c\"", Accepted),
    ("check = \"expect\"\ncheck_expect = \"x\"\ncheck_send = [0x30, 12]", Either(&["check_send"])),
    (
        "check = \"connect\"\nwhen_down = \"shutdown-sessions\"",
        Rejected(&["when_down", "\"reset\""]),
    ),
];

const POOLS: &[Replacement] = &[
    ("connect_timeout_ms = \"500\"", Accepted),
    ("connect_timeout_ms = 5", Rejected(&["100 to 600000 milliseconds"])),
    ("connect_timeout = \"5s\"", Rejected(&["connect_timeout_ms = 5000"])),
    ("connect_timeout = 5", Rejected(&["connect_timeout_ms"])),
    ("balance = \"roundrobin\"", Accepted),
    ("balance = \"leastconn\"", Rejected(&["\"leastconn\"", "\"least\""])),
    ("balance = \"first\"", Rejected(&["\"first\"", "\"round_robin\""])),
    ("proxy_header = true", Rejected(&["proxy_header", "\"none\", \"v1\", \"v2\""])),
    ("proxy_header = \"send-proxy\"", Rejected(&["proxy_header", "\"v1\""])),
    ("source = \"10.77.0.100\"", Accepted),
    ("source = \"10.77.0.100:600-1023\"", Rejected(&["source", "cluster.vip"])),
];

const BACKENDS: &[Case] = &[
    (BACKEND, "10.77.0.21", Either(&[":19: ", "address"])),
    (
        "address = \"10.77.0.21:5432\"",
        "address = \"10.77.0.21\"\nport = 5432",
        Rejected(&["port`", "address = \"10"]),
    ),
    (BACKEND, "fd77::21:5432", Rejected(&["address", "]:5432\""])),
    (BACKEND, "tcp://10.77.0.21:5432", Rejected(&["address", ":5432\""])),
    (BACKEND, "10.77.0.21:postgresql", Rejected(&["address", ":5432\""])),
    (BACKEND, "localhost:5432", Either(&["address"])),
    (BACKEND, "127.0.0.1:5432", Rejected(&["127.0.0.1 is not the address of a remote host"])),
    (BACKEND, "db:5432", Either(&["address"])),
    (BACKEND, "db.example.org.:5432", Either(&["address"])),
    (BACKEND, "10.77.0.1:5432", Rejected(&["a node's own", "the backend's machine"])),
    (BACKEND, "10.77.0.2:5432", Rejected(&["a node's own", "the backend's machine"])),
    ("\"pg1\"", "\"pg 1\"", Rejected(&[":18: ", "invalid name \"pg 1\""])),
    ("\"pg1\"", "\"rack1/pg1\"", Rejected(&["invalid name \"rack1/pg1\""])),
    ("#server", "send_proxy = true", Rejected(&["proxy_header = \"v1\""])),
    ("#server", "maxconn = 100", Rejected(&["max_connections"])),
    ("#server", "max_connections = 1", Accepted),
    ("#server", "backup = \"yes\"", Rejected(&[":20: ", "write backup = true"])),
    ("#server", "backup = \"true\"", Accepted),
    ("#server", "weight = 0.5", Rejected(&["0.5 is not an integer", "0 to 256"])),
    ("#server", "weight = 1000", Rejected(&["weight", "0 to 256"])),
];

const NODES: &[Case] = &[
    ("[\"10.77.0.100/24\"]", "\"10.77.0.100/24\"", Accepted),
    ("10.77.0.100/24", "10.77.0.100", Rejected(&[":4: cluster.vip[0]", "prefix length"])),
    ("#node", "cores = 2", Accepted),
    ("#node", "cores = \"2\"", Accepted),
    ("#node", "claim = \"/sbin/claim -v\"", Rejected(&["write a list: [\"/sbin/claim\", …]"])),
];

/// Returns [`BASE`] with the first `old` replaced by `new`.
fn base_with(old: &str, new: &str) -> String {
    assert!(BASE.contains(old), "{old} not found in BASE");
    BASE.replacen(old, new, 1)
}

/// Returns whether `message` contains Rust or serde terms, which do not help an operator.
fn is_jargon(message: &str) -> bool {
    let mut words = message.split(|ch: char| !ch.is_ascii_alphanumeric());
    let types = ["u8", "u16", "u32", "u64", "i64", "f64", "struct", "enum", "sequence", "Section"];
    let is_type = words.any(|word| types.contains(&word) || word.ends_with("Section"));
    is_type
        || ["invalid type", "invalid value", "missing field"].iter().any(|it| message.contains(it))
}

#[test]
fn every_case_is_accepted_or_has_a_helpful_error() {
    let cases = [SYNTAX, TABLES, SERVICES, BACKENDS, NODES].into_iter().flatten();
    let mut cases: Vec<_> = cases.map(|(old, new, outcome)| (*old, new, outcome)).collect();
    for (old, table) in [
        (BACKEND_IN_TABLES, BACKEND_LISTS),
        ("#service", SERVICE_KEYS),
        ("#service", ROUTES),
        ("#pool", CHECKS),
        ("#pool", POOLS),
    ] {
        cases.extend(table.iter().map(|(new, outcome)| (old, new, outcome)));
    }
    let mut failures = Vec::new();
    for (old, new, outcome) in cases {
        let result = read(&base_with(old, new)).map_err(|error| error.to_string());
        let passes = match (&result, outcome) {
            (Ok(_), Accepted | Either(_)) => true,
            (Ok(_), Rejected(_)) | (Err(_), Accepted) => false,
            (Err(message), Rejected(words) | Either(words)) => {
                let has_line = |line: &str| {
                    let rest = line.strip_prefix("/etc/holdfast/node.toml:");
                    rest.is_some_and(|rest| rest.starts_with(|it: char| it.is_ascii_digit()))
                };
                words.iter().all(|word| message.contains(word))
                    && message.lines().all(has_line)
                    && !is_jargon(message)
            }
        };
        if !passes {
            failures.push(format!(
                "{new}\n  -> {}",
                result.map_or_else(|it| it, |_| "accepted".into())
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn lenient_forms_equal_strict_forms() {
    let manifest = |old, new| read(&base_with(old, new)).unwrap().manifest().text().to_owned();
    for (old, strict, lenient) in [
        (PORT, PORT, "port = \"5432\""),
        ("#service", "idle_timeout_s = 5400", "idle_timeout_s = \"1h 30min\""),
        (
            "#pool",
            "check = \"connect\"\ncheck_every_ms = 2500",
            "check = \"connect\"\ncheck_every_ms = \"2.5s\"",
        ),
        ("#pool", "balance = \"round_robin\"", "balance = \"Round-Robin\""),
        ("[[cluster.pool]]", "[[cluster.pool]]", "[cluster.pool]"),
    ] {
        assert_eq!(manifest(old, lenient), manifest(old, strict), "{lenient}");
    }
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

/// Reads the same configuration as saved by Windows editors or pasted from web pages.
#[test]
fn saved_or_pasted_file_is_read_whole_or_rejected_with_its_line() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    let read = |bytes: &[u8]| -> Result<NodeConfig, ConfigError> {
        fs::write(&path, bytes).unwrap();
        load(&path, &mut Vec::new())
    };
    let expected = read(BASE.as_bytes()).unwrap().manifest();

    let marked = format!("\u{feff}{}", BASE.replace('\n', "\r\n"));
    for (variant, bytes) in [
        ("CRLF", BASE.replace('\n', "\r\n").into_bytes()),
        ("byte order mark", marked.clone().into_bytes()),
        ("UTF-16LE", utf16(&marked, u16::to_le_bytes)),
        ("UTF-16BE", utf16(&marked, u16::to_be_bytes)),
        ("tabs", BASE.replace(" = ", "\t=\t").into_bytes()),
        ("trailing spaces", BASE.replace('\n', "  \n").into_bytes()),
    ] {
        let config = read(&bytes).unwrap_or_else(|error| panic!("{variant}: {error}"));
        assert_eq!(config.manifest().text(), expected.text(), "{variant}");
    }

    for (bytes, expected) in [
        (BASE.replace('\n', "\r").into_bytes(), "1: carriage return"),
        (utf16(BASE, u16::to_le_bytes), "1: NUL character, as in UTF-16 without"),
        ([BASE.as_bytes(), b"# f\xfcr\n"].concat(), "39: bytes that are not valid UTF-8"),
        ([BASE.as_bytes(), b"x = \"\xfc\"\n"].concat(), "39: bytes that are not valid UTF-8"),
        (BASE.replace(" \"", " „").replace("\"\n", "“\n").into_bytes(), "2: typographic"),
        (BASE.replace(" \"", " ‘").replace("\"\n", "’\n").into_bytes(), "2: typographic"),
        (BASE.replace(' ', "\u{a0}").into_bytes(), "2: no-break"),
        (format!("```toml\n{BASE}```\n").into_bytes(), "1: Markdown code fence"),
        (format!("encryption none\n{BASE}").into_bytes(), "1: expected `key = value`"),
        (format!("{BASE}...\n").into_bytes(), "39: expected `key = value`"),
        (format!("{BASE}…\n").into_bytes(), "39: expected `key = value`"),
        (format!("{marked}Then start the node:\r\n").into_bytes(), "39: expected `key = value`"),
    ] {
        let message = read(&bytes).unwrap_err().to_string();
        assert!(message.starts_with(&format!("{}:{expected}", path.display())), "{message}");
    }
}

#[test]
fn invalid_values_report_the_line_of_their_key() {
    let text = base_with(PORT, "port = 0")
        .replace("#server", "weight = 257")
        .replace("#node", "cores = [1, 1]");
    let message = read(&text).unwrap_err().to_string();
    let keys = ["cluster.pool[0].backend[0].weight", "cluster.service[0].port", "node.cores"];
    for (key, line) in keys.iter().zip([20, 9, 25]) {
        let expected = format!("/etc/holdfast/node.toml:{line}: {key}: ");
        assert!(message.contains(&expected), "{expected} not found in {message}");
    }
    let several = BASE.replace("[peer]", "[[peer]]")
        + "\n[[peer]]\nname = \"c\"\nlan = \"10.77.0.x\"\nlink = \"10.78.0.3\"\n";
    let message = read(&several).unwrap_err().to_string();
    assert!(message.contains("node.toml:42: peer[1].lan: "), "{message}");
}

/// Profile override files are also written by hand, so they have the same reader.
#[test]
fn profile_file_errors_have_line_numbers() {
    let directory = tempfile::tempdir().unwrap();
    let node = base_with("#node", "profile_file = \"site.toml\"");
    let read = |text: &str| {
        fs::write(directory.path().join("site.toml"), text).unwrap();
        parse(&node, &directory.path().join("node.toml"), &mut Vec::new())
            .map_err(|error| error.to_string())
    };
    let config =
        read("\u{feff}# Our NICs\r\nburst_size = \"16\"\r\n[idle]\r\nsleep_us = \"1ms\"\r\n");
    let profile = config.unwrap().profiles.lan;
    assert_eq!((profile.burst_size, profile.idle.sleep_us), (16, 1000));
    let message = read("\nstrategy spin\n").unwrap_err();
    assert!(message.contains("site.toml:2: expected `key = value`"), "{message}");
    let message = read("burst_size = 1.5\n[idle]\nslep_us = 7\n").unwrap_err();
    let lines: Vec<_> = message.lines().collect();
    assert_eq!(lines.len(), 2, "{message}");
    assert!(lines[0].contains("node.toml:25: node.profile_file: "), "{message}");
    assert!(lines[0].contains("site.toml:1: `burst_size`: 1.5 is not an integer"), "{message}");
    assert!(lines[1].contains("site.toml:3: ") && lines[1].contains("`sleep_us`"), "{message}");
}

/// Existing deployments may have such a backend and must still start, although its clients time out.
#[test]
fn unroutable_backend_is_rejected_only_by_check() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    let refused = |text: &str| {
        fs::write(&path, text).unwrap();
        let starts = load(&path, &mut Vec::new()).unwrap();
        let refused = load_strict(&path, &mut Vec::new()).err().map(|error| error.to_string());
        assert_eq!(starts.nonfatal.len(), usize::from(refused.is_some()));
        refused
    };
    let far = base_with(BACKEND, "10.79.0.21:5432");
    let message = refused(&far).unwrap();
    let expected =
        "node.toml:19: cluster.pool[0].backend[0].address: 10.79.0.21 is in another network";
    assert!(message.contains(expected) && message.contains("node.lan.gateway"), "{message}");
    let with_gateway =
        far.replace("device = \"lan0\"", "device = \"lan0\"\ngateway = \"10.77.0.254\"");
    assert_eq!(refused(&with_gateway), None);
    assert_eq!(refused(&base_with(BACKEND, "db.example.org:5432")), None);
    let in_subnet_of_vip = far.replace("10.77.0.100/24", "10.79.0.100/24");
    assert!(refused(&in_subnet_of_vip).is_some(), "the node has no address to resolve it from");
    assert_eq!(refused(BASE), None);
}

#[test]
fn witness_file_has_the_same_reader() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("witness.toml");
    let read = |text: &str| {
        fs::write(&path, utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)).unwrap();
        witness::load(&path).map_err(|error| error.to_string())
    };
    let text = format!(
        "[cluster]\nname = 'lab'\nsecret = '{}'\n[register]\nkind = 'raft'\n\
         voters = {{ a = '10.79.0.1:7500', b = '10.79.0.2:7500', w = '10.79.0.3:7500' }}\n[witness]\nname = 'w'\n",
        "ab".repeat(32)
    );
    assert_eq!(read(&text.replace('\n', "\r\n")).unwrap().raft.others.len(), 2);

    let message = read(&text.replace("'raft'", "'pair'")).unwrap_err();
    assert!(message.contains("witness.toml:5: register.kind: "), "{message}");
    let message = read(&format!("level debug\n{text}")).unwrap_err();
    assert!(message.contains("witness.toml:1: expected `key = value`"), "{message}");
}

#[test]
fn key_file_yields_all_its_keys_or_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let node = GOOD.replace("cores = [0]", "key_file = \"link.keys\"");
    let read = |bytes: &[u8]| {
        fs::write(directory.path().join("link.keys"), bytes).unwrap();
        let config = parse(&node, &directory.path().join("node.toml"), &mut Vec::new());
        config.map(|config| config.keys).map_err(|error| error.to_string())
    };
    let two = format!("{} # new\n\n{}\n", "cd".repeat(32), "ab".repeat(32));
    let expected = read(two.as_bytes()).unwrap();
    assert_eq!(expected.ids().count(), 2);

    for form in [
        two.replace('\n', "\r\n").into_bytes(),
        two.replace('\n', "\r").into_bytes(),
        format!("\u{feff}\n {}", two.replace('\n', " \u{a0}\n")).into_bytes(),
        utf16(&format!("\u{feff}{two}"), u16::to_le_bytes),
        [b"# f\xfcr\n", two.as_bytes()].concat(),
    ] {
        assert_eq!(read(&form).unwrap(), expected);
    }

    for (form, expected) in [
        (utf16(&two, u16::to_le_bytes), "line 1: unexpected character U+0000"),
        ([two.as_bytes(), b"\xfc"].concat(), "line 4: unexpected character U+FFFD"),
    ] {
        let message = read(&form).unwrap_err();
        assert!(message.contains(expected) && message.contains("as UTF-8"), "{message}");
    }
}
