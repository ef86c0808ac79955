use super::parser::MAX_DEPTH;
use super::*;
use crate::{BackendLeg, ConnStats};
use proptest::prelude::*;

fn row(local: &str, remote: &str, state: TcpState, service: &str) -> ConnRow {
    ConnRow {
        group: None,
        shard: 0,
        state,
        local: local.parse().unwrap(),
        remote: remote.parse().unwrap(),
        service: service.to_owned(),
        stats: ConnStats::default(),
        client: None,
        backend: None,
        standby_backend: None,
        forwarded: false,
        mode: None,
    }
}

/// Returns the connection of `web` with a backend leg in SYN-SENT.
fn relayed() -> ConnRow {
    let backend = BackendLeg {
        name: "pg1".into(),
        pool: Some("db".into()),
        state: TcpState::SynSent,
        local: "10.77.0.100:2000".parse().unwrap(),
        remote: "10.0.5.11:5432".parse().unwrap(),
        stats: ConnStats::default(),
    };
    ConnRow { backend: Some(backend.into()), ..web() }
}

fn web() -> ConnRow {
    row("10.77.0.100:80", "10.77.0.9:40001", TcpState::Established, "web")
}

#[track_caller]
fn check(expression: &str, expected: bool) {
    let filter = Filter::parse(expression).unwrap_or_else(|e| panic!("{expression}: {e}"));
    assert_eq!(filter.matches(&web()), expected, "{expression}");
}

#[test]
fn matches_by_address_port_state_and_service() {
    check("", true);
    check("src 10.0.0.0/8 and sport = :80", true);
    check("dst 10.77.0.9", true);
    check("dst 10.77.0.9:40001", true);
    check("dst 10.77.0.8/31", true);
    check("dst 10.77.0.8", false);
    check("dst != 10.77.0.8", true);
    check("src [fd00::]/8", false);
    check("src [::]/0:80", false);
    check("src 10.77.0.0/16:80", true);
    check("src *:80", true);
    check("src :81", false);
    check("dport >= :1024 dport<50000", true);
    check("dport lt 1024", false);
    check("state established", true);
    check("state synchronized", true);
    check("service web", true);
    check("service != web", false);
    check("src 0.0.0.0/0", true);
    check("src ::/0", false);
}

#[test]
fn relayed_connection_matches_on_either_leg() {
    for (expression, expected) in [
        ("dst 10.77.0.9", true),
        ("dst 10.0.5.11:5432", true),
        ("dport = :5432 and dport = :40001", true),
        ("sport = :2000", true),
        ("state syn-sent", true),
        ("state established", true),
        ("dst 10.0.5.12", false),
        ("dst != 10.0.5.11", false),
        ("dport != :5432", false),
        ("dport != :5433", true),
        ("not dst 10.0.5.11", false),
        ("state close-wait", false),
        ("host 10.77.0.9", true),
        ("host 10.77.0.100:80", true),
        ("host 10.0.5.0/24", true),
        ("host 10.0.5.11:80", false),
        ("host != 10.0.5.11", false),
        ("port 2000 port = :40001 port 5432", true),
        ("port > 50000", false),
        ("backend pg1", true),
        ("backend db/pg1", true),
        ("backend 10.0.5.11", true),
        ("backend 10.0.5.11:5432", true),
        ("backend 10.0.5.11:5433", false),
        ("backend 10.77.0.9", false),
        ("backend web/pg1", false),
        ("backend pg", false),
        ("backend != pg1", false),
    ] {
        let filter = Filter::parse(expression).unwrap();
        assert_eq!(filter.matches(&relayed()), expected, "{expression}");
    }
}

#[test]
fn address_on_the_impossible_side_means_the_other_one() {
    let own = ["10.77.0.100", "10.77.0.101"].map(|vip| vip.parse().unwrap());
    for (expression, expected) in [
        ("src 10.77.0.9", true),
        ("not src 10.77.0.9:40001", false),
        ("dst 10.77.0.100:80", true),
        ("src 10.77.0.100", true),
        ("src 10.77.0.101", false),
        ("dst 10.77.0.101", false),
        // A network of clients must not select everyone through a backend or a VIP in it.
        ("src 10.0.5.0/24", false),
        ("dst 10.77.0.96/28", false),
    ] {
        let filter = Filter::parse(expression).unwrap().for_node(&own);
        assert_eq!(filter.matches(&relayed()), expected, "{expression}");
    }
}

#[test]
fn operator_precedence_is_not_then_and_then_or() {
    check("not service web or state established", true);
    check("not (service web or state established)", false);
    check("service echo and state closing or sport = 80", true);
    check("service echo and (state closing or sport = 80)", false);
    check("!!service web && ! state close-wait", true);
    check(
        "src 10.0.0.0/8 and dport = :40001 and (state established or state close-wait) \
         and not service echo",
        true,
    );
}

#[track_caller]
fn error(expression: &str, column: usize, part: &str) {
    let error = Filter::parse(expression).expect_err(expression);
    assert_eq!(error.column, column, "{expression}: {error}");
    assert!(error.message.contains(part), "{expression}: {error}");
}

#[test]
fn errors_point_at_the_column() {
    error("prot = 80", 1, "invalid condition");
    error("sport = :80 and", 16, "missing");
    error("backend", 8, "POOL/NAME");
    error("host db1", 6, "invalid address");
    error("sport 80", 7, "invalid operator");
    error("sport = 65536", 9, "invalid port");
    error("src 10.0.0.0/33", 5, "prefix");
    error("src 10.0.0", 5, "invalid address");
    error("src [fd00::1", 5, "bracket");
    error("(state established", 19, "missing closing parenthesis");
    error("state established)", 18, "unmatched closing parenthesis");
    error("state open", 7, "invalid state");
    error("service web or or", 16, "invalid condition");
    error("ä or service web", 1, "invalid condition");
    error(&"(".repeat(200), MAX_DEPTH + 1, "deep");
    error(&"not ".repeat(200), 4 * MAX_DEPTH + 1, "deep");
}

prop_compose! {
    fn any_test()(
        side in prop::sample::select(vec!["src", "dst"]),
        address in any::<u32>().prop_map(std::net::Ipv4Addr::from_bits),
        prefix in 0u8..=32,
        port in any::<u16>(),
        operator in prop::sample::select(vec!["=", "!=", "<", "<=", ">", ">="]),
        state in prop::sample::select(TcpState::ALL.to_vec()),
        kind in 0..4,
    ) -> String {
        match kind {
            0 => format!("{side} {address}/{prefix}"),
            1 => format!("{}port {operator} :{port}", &side[..1]),
            2 => format!("state {state}"),
            _ => "service web".to_owned(),
        }
    }
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in ".{0,200}") {
        if let Err(error) = Filter::parse(&text) {
            prop_assert!(error.column >= 1 && error.column <= text.chars().count() + 1);
        }
    }

    #[test]
    fn arbitrary_token_sequences_never_panic(words in prop::collection::vec(
        prop::sample::select(vec![
            "src", "dst", "sport", "dport", "host", "port", "backend", "state", "service", "and", "or", "not", "(", ")",
            "=", "!=", "10.0.0.0/8", ":80", "established", "web", "[::1]:80", "*",
        ]), 0..20)) {
        let _ = Filter::parse(&words.join(" "));
    }

    #[test]
    fn combines_like_boolean_algebra(a in any_test(), b in any_test()) {
        let eval = |text: &str| Filter::parse(text).unwrap().matches(&web());
        prop_assert_eq!(eval(&format!("{a} and {b}")), eval(&a) && eval(&b));
        prop_assert_eq!(eval(&format!("{a} {b}")), eval(&a) && eval(&b));
        prop_assert_eq!(eval(&format!("{a} or {b}")), eval(&a) || eval(&b));
        prop_assert_eq!(eval(&format!("not ({a} or {b})")), !eval(&a) && !eval(&b));
    }

    #[test]
    fn network_contains_addresses_with_its_prefix(
        net in any::<u32>(), address in any::<u32>(), prefix in 0u8..=32,
    ) {
        let network = Network { address: IpAddr::V4(net.into()), prefix };
        let same = (0..prefix).all(|bit| (net ^ address) & (1 << (31 - bit)) == 0);
        prop_assert_eq!(network.contains(IpAddr::V4(address.into())), same);
    }
}
