//! Validates the health check keys of `[[cluster.pool]]`.

use std::{collections::BTreeMap, error::Error, fmt, path::Path};

use contract::Credential;
use engine::settings::PoolSettings;
use pem_file::PemReader;
use serde::{Deserialize, Deserializer, de};
use worker_config::{Authorities, Bytes, CheckKind, PoolCheck, Trust};

use super::backend_address::is_srv_name;
use super::names_of;
use crate::checker::Checker;
use crate::schema::PoolSection;

/// Default interval between checks of a backend, in milliseconds.
const EVERY_MS: u32 = 2000;
/// Default check timeout in milliseconds, capped at the check interval.
const TIMEOUT_MS: u32 = 5000;
/// Default numbers of consecutive successes that mark a backend up, and of failures that mark it down.
const RISE: u32 = 2;
const FALL: u32 = 3;
/// Default range of HTTP status codes that pass a check.
const DEFAULT_STATUS: (u16, u16) = (200, 399);
/// Maximum length of the data that a check sends or expects, in bytes.
const MAX_BYTES: usize = 1024;
/// Maximum length of a PostgreSQL or MySQL user name, in bytes.
const MAX_USER_LEN: usize = 128;

const HTTP: &[&str] = &["http", "https"];
const ANY: &[&str] = &[
    "connect", "http", "https", "tls", "expect", "mysql", "postgres", "redis", "smtp", "ldap",
    "command",
];

/// An HTTP status code or range: a number, or a string such as `200-299`.
#[derive(Debug, Clone)]
pub struct StatusSpec(String);

impl<'de> Deserialize<'de> for StatusSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct StatusVisitor;
        impl de::Visitor<'_> for StatusVisitor {
            type Value = StatusSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a status such as 200, or a range such as \"200-299\"")
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<StatusSpec, E> {
                Ok(StatusSpec(number.to_string()))
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<StatusSpec, E> {
                Ok(StatusSpec(text.into()))
            }
        }
        deserializer.deserialize_any(StatusVisitor)
    }
}

/// A payload given as a string, which is encoded as UTF-8, or as a list of bytes.
#[derive(Debug, Clone, Default)]
pub struct Payload(Vec<u8>);

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PayloadVisitor;
        impl<'de> de::Visitor<'de> for PayloadVisitor {
            type Value = Payload;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a list of bytes such as [0x30, 0x0c]")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Payload, E> {
                Ok(Payload(text.into()))
            }

            fn visit_seq<A: de::SeqAccess<'de>>(self, mut list: A) -> Result<Payload, A::Error> {
                let mut bytes = Vec::new();
                // The usual error for a string would quote it, and it may be a password.
                while let Some(value) = list.next_element::<serde_json::Value>()? {
                    let number = value.as_i64().ok_or_else(|| {
                        de::Error::custom(
                            "a list must contain only numbers; write text as one string",
                        )
                    })?;
                    bytes.push(u8::try_from(number).map_err(|_| {
                        de::Error::custom(format!("{number} is not a byte; expected 0 to 255"))
                    })?);
                }
                Ok(Payload(bytes))
            }
        }
        deserializer.deserialize_any(PayloadVisitor)
    }
}

/// Returns the health check of each pool that has one. `pools` corresponds to `sections`; paths are relative to `base`.
pub fn checks(
    sections: &[PoolSection],
    pools: &[PoolSettings],
    base: &Path,
    check: &mut Checker,
) -> Vec<PoolCheck> {
    let check_for_pool = |(index, (section, pool)): (u16, (&PoolSection, &PoolSettings))| {
        let key = format!("cluster.pool[{index}]");
        let pool_check = pool_check(section, &key, index, base, check)?;
        require_check_port(pool, &pool_check, &key, check);
        Some(pool_check)
    };
    (0..).zip(sections.iter().zip(pools)).filter_map(check_for_pool).collect()
}

/// Requires `check_port` if a backend has no port. Such a backend is reached on the port that the client connected to,
/// but a health check has no client.
fn require_check_port(pool: &PoolSettings, pool_check: &PoolCheck, key: &str, check: &mut Checker) {
    let mut portless = pool.backends.iter().filter(|backend| {
        backend.endpoint.port == 0 && !is_srv_name(&backend.host, backend.endpoint.port)
    });
    if let Some(backend) = portless.find(|backend| pool_check.port_of(backend).is_none()) {
        let message = format!("missing, and backend \"{}\" has no port to check", backend.name);
        let hint =
            "expected a port on which all backends in the pool listen, e.g. check_port = 8008";
        check.fail(&format!("{key}.check_port"), message, hint);
    }
}

fn pool_check(
    section: &PoolSection,
    key: &str,
    pool: u16,
    base: &Path,
    check: &mut Checker,
) -> Option<PoolCheck> {
    reject_unused_keys(section, key, check);
    let backend_ports = backend_ports(section, key, check);
    let kind = check_kind(section, key, base, check)?;

    let mut number = |name: &str, value: Option<u32>, default: u32, min: u32, max: u32| {
        check.range(&format!("{key}.{name}"), value.unwrap_or(default), min, max)
    };
    let every_ms = number("check_every_ms", section.check_every_ms, EVERY_MS, 100, 600_000);
    let rise = number("check_rise", section.check_rise, RISE, 1, 100);
    let fall = number("check_fall", section.check_fall, FALL, 1, 100);
    let port = section.check_port.map(|port| number("check_port", Some(port), 0, 1, 65_535));
    let timeout_ms =
        number("check_timeout_ms", section.check_timeout_ms, TIMEOUT_MS.min(every_ms), 50, 600_000);
    let fast_ms =
        section.check_fast_ms.map(|ms| number("check_fast_ms", Some(ms), 0, 50, every_ms));

    let resets = section.when_down.as_ref().and_then(|word| {
        check.choice(&format!("{key}.when_down"), word, &[("keep", false), ("reset", true)])
    });
    let resets_backups = section.when_up.as_ref().and_then(|word| {
        let choices = [("keep", false), ("reset_backups", true)];
        check.choice(&format!("{key}.when_up"), word, &choices)
    });

    Some(PoolCheck {
        name: section.name.clone(),
        pool,
        kind,
        port: port.map(|port| port as u16),
        backend_ports,
        every_us: u64::from(every_ms) * 1000,
        fast_us: fast_ms.map(|ms| u64::from(ms) * 1000),
        timeout_us: u64::from(timeout_ms) * 1000,
        rise: rise as u8,
        fall: fall as u8,
        resets: resets.unwrap_or(false),
        resets_backups: resets_backups.unwrap_or(false),
    })
}

/// Returns the type of the pool's check with its settings, or `None` if it is missing or unknown.
fn check_kind(
    section: &PoolSection,
    key: &str,
    base: &Path,
    check: &mut Checker,
) -> Option<CheckKind> {
    let kind = match section.check.as_deref()? {
        "connect" => CheckKind::Connect,
        "http" => http(section, key, None, check),
        "https" => {
            let trust = trust(section, key, base, check);
            http(section, key, Some(trust), check)
        }
        "tls" => CheckKind::Tls { host: tls_host(section, key, check) },
        "expect" => expect(section, key, check),
        "mysql" => CheckKind::MySql { user: user(section, key, check) },
        "postgres" => CheckKind::Postgres { user: user(section, key, check) },
        "redis" => CheckKind::Redis,
        "smtp" => CheckKind::Smtp,
        "ldap" => CheckKind::Ldap,
        "command" => CheckKind::Command { program: program(section, key, check) },
        other => {
            let hint = format!("expected {}", quoted(ANY, ", "));
            check.fail(&format!("{key}.check"), format!("unknown value \"{other}\""), hint);
            return None;
        }
    };
    Some(kind)
}

fn backend_ports(section: &PoolSection, key: &str, check: &mut Checker) -> BTreeMap<String, u16> {
    let mut ports = BTreeMap::new();
    for (index, backend) in section.backends.iter().enumerate() {
        let Some(port) = backend.check_port else { continue };
        let key = format!("{key}.backend[{index}].check_port");
        check.require(
            section.check.is_some(),
            &key,
            "this pool has no health check",
            "remove it, or set check in the pool",
        );
        let port = check.range(&key, port, 1, 65_535) as u16;
        // Invalid names have already been reported.
        let names = names_of(backend, &key, &mut Checker::default());
        ports.extend(names.into_iter().map(|name| (name, port)));
    }
    ports
}

/// A node adopts its primary's `[cluster]` table, so the name must not lead out of the node's own directory.
fn program(section: &PoolSection, key: &str, check: &mut Checker) -> String {
    let name = section.check_command.clone().unwrap_or_default();
    let message = match section.check_command {
        None => "missing".to_owned(),
        Some(_) => format!("invalid file name {name:?}"),
    };
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let hint = "expected the name of a program in node.check_directory, without a path or arguments, e.g. \"galera\"";
    check.require(is_valid, &format!("{key}.check_command"), message, hint);
    name
}

fn quoted(words: &[&str], separator: &str) -> String {
    words.iter().map(|word| format!("\"{word}\"")).collect::<Vec<_>>().join(separator)
}

/// Reports keys that do not apply to the pool's type of check.
fn reject_unused_keys(section: &PoolSection, key: &str, check: &mut Checker) {
    let keys: [(&str, &[&str], bool); 17] = [
        ("check_port", ANY, section.check_port.is_some()),
        ("check_every_ms", ANY, section.check_every_ms.is_some()),
        ("check_fast_ms", ANY, section.check_fast_ms.is_some()),
        ("check_timeout_ms", ANY, section.check_timeout_ms.is_some()),
        ("check_rise", ANY, section.check_rise.is_some()),
        ("check_fall", ANY, section.check_fall.is_some()),
        ("when_down", ANY, section.when_down.is_some()),
        ("when_up", ANY, section.when_up.is_some()),
        ("check_method", HTTP, section.check_method.is_some()),
        ("check_path", HTTP, section.check_path.is_some()),
        ("check_status", HTTP, !section.check_status.0.is_empty()),
        ("check_host", &["http", "tls", "https"], section.check_host.is_some()),
        ("check_send", &["expect"], section.check_send.is_some()),
        ("check_expect", &["expect"], section.check_expect.is_some()),
        ("check_user", &["mysql", "postgres"], section.check_user.is_some()),
        ("check_command", &["command"], section.check_command.is_some()),
        ("check_ca_file", &["https"], section.check_ca_file.is_some()),
    ];
    let kind = section.check.as_deref();
    if kind.is_some_and(|kind| !ANY.contains(&kind)) {
        return;
    }
    for (name, kinds, present) in keys {
        if !present || kind.is_some_and(|kind| kinds.contains(&kind)) {
            continue;
        }
        let message = match kind {
            Some(kind) => format!("does not apply to check \"{kind}\""),
            None => "this pool has no health check".to_owned(),
        };
        let hint = format!("remove it, or set check = {}", quoted(kinds, " or "));
        check.fail(&format!("{key}.{name}"), message, hint);
    }
}

fn http(section: &PoolSection, key: &str, tls: Option<Trust>, check: &mut Checker) -> CheckKind {
    let method = section.check_method.as_deref().unwrap_or("GET");
    let is_valid =
        (1..=16).contains(&method.len()) && method.bytes().all(|byte| byte.is_ascii_uppercase());
    let message = format!("invalid HTTP method \"{method}\"");
    let hint = "expected an uppercase method such as \"GET\" or \"HEAD\"";
    check.require(is_valid, &format!("{key}.check_method"), message, hint);

    let path = section.check_path.as_deref().unwrap_or("/");
    let is_valid = path.starts_with('/') && is_token(path);
    // The query can contain a token.
    let message = format!("invalid path \"{}\"", path.split('?').next().unwrap_or_default());
    let hint =
        "expected a path such as \"/health\"; percent-encode spaces (%20) and non-ASCII characters";
    check.require(is_valid, &format!("{key}.check_path"), message, hint);

    let host = section.check_host.as_deref();
    let message = format!("invalid host \"{}\"", host.unwrap_or_default());
    let hint = "expected a name such as \"db.example.org\", optionally with a port";
    // With TLS, the host is also the server name in the certificate.
    let is_valid = |host| is_token(host) && (tls.is_none() || is_server_name(without_port(host)));
    check.require(host.is_none_or(is_valid), &format!("{key}.check_host"), message, hint);

    let status = passing_statuses(section, key, check);
    let host = host.map(str::to_owned);
    CheckKind::Http { method: method.into(), path: path.into(), host, status, tls }
}

/// Returns the inclusive ranges of the HTTP status codes that pass the check.
fn passing_statuses(section: &PoolSection, key: &str, check: &mut Checker) -> Vec<(u16, u16)> {
    let mut ranges = Vec::new();
    for StatusSpec(word) in &section.check_status.0 {
        let range = status_range(word);
        let message = format!("invalid HTTP status \"{word}\"");
        let hint = "expected 100 to 599, a range such as \"200-299\", or a list of these";
        check.require(range.is_some(), &format!("{key}.check_status"), message, hint);
        ranges.extend(range);
    }

    if ranges.is_empty() {
        ranges.push(DEFAULT_STATUS);
    }
    ranges
}

/// Returns the certificate authorities that an `https` check trusts.
fn trust(section: &PoolSection, key: &str, base: &Path, check: &mut Checker) -> Trust {
    let Some(file) = &section.check_ca_file else { return Trust::Anyone };
    let key = format!("{key}.check_ca_file");
    match authorities(&base.join(file)) {
        Ok((authorities, unused)) => {
            unused.iter().for_each(|warning| check.fail_nonfatal(&key, warning, "remove it"));
            Trust::Authorities(authorities)
        }
        Err(error) => {
            let hint = "expected a PEM file with the CA certificates that signed the backends' certificates";
            check.fail(&key, error.to_string(), hint);
            Trust::Anyone
        }
    }
}

/// Returns the CAs in a file, and a warning for each other section.
fn authorities(file: &Path) -> Result<(Authorities, Vec<String>), Box<dyn Error>> {
    let (mut reader, mut authorities) = (PemReader::default(), Authorities::default());
    for (location, der) in reader.certificates(file)? {
        authorities
            .add(der)
            .map_err(|error| format!("invalid CA certificate in {location}: {error}"))?;
    }
    Ok((authorities, reader.finish()?))
}

/// Validates the database user name. It cannot contain NUL, which terminates the name on the wire.
fn user(section: &PoolSection, key: &str, check: &mut Checker) -> String {
    let user = section.check_user.clone().unwrap_or_default();
    let message = match &section.check_user {
        None => "missing".to_owned(),
        Some(_) => format!("invalid user name \"{user}\""),
    };
    let hint = "expected a user that can log in without a password, e.g. \"holdfast\"";
    let is_valid = (1..=MAX_USER_LEN).contains(&user.len()) && !user.contains('\0');
    check.require(is_valid, &format!("{key}.check_user"), message, hint);
    user
}

/// Returns whether `text` can be used as a single token in an HTTP request header.
fn is_token(text: &str) -> bool {
    (1..=MAX_BYTES).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn status_range(word: &str) -> Option<(u16, u16)> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    let number =
        |text: &str| text.trim().parse().ok().filter(|status| (100..=599).contains(status));
    let (first, last) = (number(first)?, number(last)?);
    (first <= last).then_some((first, last))
}

/// Validates the SNI host name, which must not be an IP address (RFC 6066 section 3).
fn tls_host(section: &PoolSection, key: &str, check: &mut Checker) -> Option<String> {
    let host = section.check_host.as_deref()?;
    let good = is_server_name(host) && host.parse::<std::net::IpAddr>().is_err();
    let message = format!("invalid server name \"{host}\"");
    let hint = "expected a name such as \"db.example.org\", without a port";
    check.require(good, &format!("{key}.check_host"), message, hint);
    Some(host.to_owned())
}

fn is_server_name(host: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=253).contains(&host.len()) && host.bytes().all(is_valid)
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |it| it.0)
}

fn expect(section: &PoolSection, key: &str, check: &mut Checker) -> CheckKind {
    let Payload(send) = section.check_send.clone().unwrap_or_default();
    let message = format!("{} bytes is too long", send.len());
    let hint = format!("expected at most {MAX_BYTES} bytes");
    check.require(send.len() <= MAX_BYTES, &format!("{key}.check_send"), message, &hint);
    let Payload(expect) = section.check_expect.clone().unwrap_or_default();
    let message = match &section.check_expect {
        None => "missing".to_owned(),
        Some(_) => format!("has {} bytes", expect.len()),
    };
    let hint = format!(
        "expected 1 to {MAX_BYTES} bytes that the backend's response must contain, such as \"+PONG\""
    );
    let is_valid = (1..=MAX_BYTES).contains(&expect.len());
    check.require(is_valid, &format!("{key}.check_expect"), message, &hint);
    CheckKind::Expect { send: Credential::new(Bytes(send)), expect: Bytes(expect) }
}
