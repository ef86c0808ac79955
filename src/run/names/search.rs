//! Resolves a name as glibc does with `hosts: files dns`: from `/etc/hosts`, or else through the search domains.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use domain::base::{Name, Rtype, iana::Rcode};

use super::query::{self, Response};
use super::resolver::Resolver;

/// Returns the addresses of one IP version. `name` ends with a dot if no search domain applies. `previous` is the full
/// name under which it was last found.
pub async fn resolve(
    resolver: &Resolver,
    name: &str,
    previous: &str,
    kind: Rtype,
) -> Result<Response, String> {
    let bare = name.trim_end_matches('.');
    if let Some(response) = from_hosts(&resolver.hosts, bare, kind) {
        return Ok(response);
    }

    let candidates = candidates(resolver, name);
    let other_kind = if kind == Rtype::A { Rtype::AAAA } else { Rtype::A };
    let mut first_failure = None;
    let mut empty_response = None;
    let mut uses_search_domains = true;
    for candidate in &candidates {
        let has_search_domain = candidate != bare;
        if has_search_domain && !uses_search_domains {
            continue;
        }

        let is_last = Some(candidate) == candidates.last();
        match query::lookup(resolver, candidate, kind).await {
            Ok(response) if !response.addresses.is_empty() => return Ok(response),
            // Both IP versions must settle on the same domain, so the search passes an existing
            // name only if it is known to have no address of the other version either.
            Ok(response) if response.code == Rcode::NOERROR && !is_last => {
                let other = query::lookup(resolver, candidate, other_kind).await;
                let has_no_address = other.is_ok_and(|other| other.addresses.is_empty());
                if !has_no_address {
                    return Ok(response);
                }
            }
            Ok(response) => empty_response = Some(response),
            // An outage must not move the backend to a host of the same name in a later domain.
            Err(error) if candidate == previous => return Err(error.message),
            Err(error) => {
                // SERVFAIL may concern only this domain, so it does not end the search.
                if has_search_domain && !error.is_server_failure {
                    uses_search_domains = false;
                }
                first_failure.get_or_insert(error.message);
            }
        }
    }

    // A candidate whose lookup failed may have addresses, so a failure overrides an empty response.
    match first_failure {
        Some(message) => Err(message),
        None => empty_response.ok_or_else(String::new),
    }
}

/// Returns the names to query, in order.
fn candidates(resolver: &Resolver, name: &str) -> Vec<String> {
    if let Some(absolute) = name.strip_suffix('.') {
        return vec![absolute.into()];
    }
    let searched = resolver.search.iter().map(|domain| format!("{name}.{domain}"));
    let mut names: Vec<_> = searched.filter(|name| name.parse::<Name<Vec<u8>>>().is_ok()).collect();
    let is_first = name.matches('.').count() as u64 >= resolver.ndots;
    names.insert(if is_first { 0 } else { names.len() }, name.into());
    names
}

/// Ignores loopback addresses, since Debian maps the machine's own name to one, and a backend cannot use it.
fn from_hosts(hosts: &str, name: &str, kind: Rtype) -> Option<Response> {
    let listed = hosts.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_ascii_whitespace();
        let address: IpAddr = words.next()?.parse().ok()?;
        (!address.is_loopback() && words.any(|word| word.eq_ignore_ascii_case(name)))
            .then_some(address)
    });
    let mut addresses: BTreeSet<_> = listed.collect();
    addresses.first()?;
    addresses.retain(|address| address.is_ipv4() == (kind == Rtype::A));
    Some(Response {
        name: name.into(),
        server: None,
        code: Rcode::NOERROR,
        addresses,
        ttl: Some(Duration::ZERO),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_domains_follow_resolv_conf() {
        for (file, name, expected) in [
            ("search a b", "db", "db.a db.b db"),
            ("search a b", "db.x", "db.x db.x.a db.x.b"),
            ("search a b", "db.", "db"),
            ("search a\noptions ndots:2", "db.x", "db.x.a db.x"),
            ("search a\ndomain b c", "db", "db.b db"),
            ("search . a..b c # comment", "db", "db.c db"),
            ("", "db", "db.lan db"),
        ] {
            assert_eq!(
                candidates(&Resolver::parse(file, "left.lan"), name).join(" "),
                expected,
                "{file}"
            );
        }
    }

    #[test]
    fn hosts_file_answers_for_both_ip_versions() {
        let hosts =
            "127.0.1.1 left\n10.0.5.11\tdb.lan DB # old\r\n10.0.5.12 db\r\n#10.0.5.13 db\nx db";
        let count = |name, kind| from_hosts(hosts, name, kind).map(|found| found.addresses.len());
        assert_eq!([count("db", Rtype::A), count("db", Rtype::AAAA)], [Some(2), Some(0)]);
        assert_eq!([count("old", Rtype::A), count("left", Rtype::A)], [None, None]);
    }
}
