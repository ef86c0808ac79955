use host::firewall::{Run, Scope};

use super::*;
use crate::machine::system::System;

const STATE: &str = "does not block the VIP's clients, because their connections are not tracked";

/// Asserts that the findings contain `expected`, or that there are none if it is empty.
fn assert_finds(run: Run<'_>, advised: &str, rules: &str, expected: &str) {
    let traffic = Traffic {
        device: "holdfast7400",
        uplinks: ["eth0"].into(),
        vips: ["192.0.2.100", "2001:db8::100"].map(|text| text.parse().unwrap()).into(),
        services: ["192.0.2.100:80", "[2001:db8::100]:80"].map(|text| text.parse().unwrap()).into(),
        check_sources: ["254.72.0.1", "fd48::1"].map(|text| text.parse().unwrap()).into(),
        backends: ["192.0.2.21:81", "[2001:db8::21]:81"]
            .map(|text| (text.parse().unwrap(), Some("eth0")))
            .into(),
    };
    let mut report = Report::default();
    check(&Firewall::read(run, Scope::Everything), &traffic, advised, &mut report);

    let text = format!("{:?}", report.findings);
    assert!(
        text.contains(expected) && report.findings.is_empty() == expected.is_empty(),
        "{rules}: {text}"
    );
}

fn assert_iptables(table: &str, rules: &str, advised: &str, expected: &str) {
    let chains = ":PREROUTING ACCEPT\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:POSTROUTING ACCEPT";
    let run = |tool: &str, _: &[&str]| match tool {
        "iptables-save" => {
            Some(format!("*{table}\n{chains}\n-A {}\nCOMMIT\n", rules.replace("; ", "\n-A ")))
        }
        "ipset" => Some("create bogons hash:net\nadd bogons 240.0.0.0/4\n".into()),
        _ => None,
    };
    assert_finds(&run, advised, rules, expected);
}

#[test]
fn iptables_rules_that_miss_the_clients_are_reported() {
    for (rules, expected) in [
        ("FORWARD -s 10.9.0.0/24 -m conntrack --ctstate NEW -j DROP", STATE),
        ("FORWARD -m state --state NEW -j site; site -s 10.9.0.0/24 -j REJECT", STATE),
        ("FORWARD -p tcp -m connlimit --connlimit-above 9 -j DROP", STATE),
        ("FORWARD -o holdfast+ -j ACCEPT; FORWARD -s 10.9.0.0/24 -j DROP", "an earlier rule"),
        (
            "FORWARD -p tcp --dport 80 -m state --state NEW -j ACCEPT; FORWARD -j DROP",
            "does not admit",
        ),
        ("INPUT -s 10.9.0.0/24 -j DROP", "the input hook"),
        ("INPUT -s 10.9.0.0/24 -j DROP; FORWARD -s 10.9.0.0/24 -j DROP", ""),
        ("INPUT -s 127.0.0.0/8 ! -i lo -j DROP; INPUT -j DROP", ""),
        ("FORWARD -p tcp -m tcp --dport 22 -m state --state NEW -j DROP", ""),
        ("FORWARD -o docker0 -m state --state NEW -j DROP", ""),
        ("FORWARD -m state --state INVALID -j DROP", ""),
        ("FORWARD -p tcp ! --tcp-flags FIN,SYN,RST,ACK SYN -m state --state NEW -j DROP", ""),
    ] {
        assert_iptables("filter", rules, "", expected);
    }

    let advised = "iptables -I FORWARD -o holdfast7400 -j ACCEPT";
    assert_iptables("filter", "FORWARD -s 10.9.0.0/24 -j DROP", advised, "would stop blocking");
}

#[test]
fn nat_rules_that_name_a_vip_are_reported() {
    for (rules, expected) in [
        ("PREROUTING -d 192.0.2.100/32 -j REDIRECT", "DNAT needs"),
        (
            "PREROUTING -d 192.0.2.100/32 -p tcp -m tcp --dport 2222 -j DNAT --to-destination 10.0.0.1:22",
            "DNAT needs",
        ),
        (
            "PREROUTING -m addrtype --dst-type LOCAL -j site; site -d 192.0.2.100/32 -p udp -j DNAT",
            "DNAT needs",
        ),
        ("PREROUTING -d 192.0.2.11/32 -j DNAT --to-destination 10.0.0.1", ""),
        ("POSTROUTING -s 10.0.0.0/24 -j SNAT --to-source 192.0.2.100", "SNAT to a VIP"),
        (
            "POSTROUTING -p tcp -j SNAT --to-source 192.0.2.90-192.0.2.110:1024-2048",
            "SNAT to a VIP",
        ),
        ("POSTROUTING -p tcp -j SNAT --to-source [2001:db8::100]:1024", "SNAT to a VIP"),
        ("POSTROUTING -s 10.0.0.0/24 -j SNAT --to-source 192.0.2.11", ""),
    ] {
        assert_iptables("nat", rules, "", expected);
    }
}

#[test]
fn iptables_rules_that_drop_the_nodes_traffic_get_a_command() {
    let command = "iptables -I PREROUTING -t mangle -i holdfast7400 -j ACCEPT";
    for (rules, expected) in [
        ("PREROUTING -s 224.0.0.0/3 -j DROP", command),
        ("PREROUTING -m set --match-set bogons src -j DROP", command),
        ("PREROUTING -s 192.0.2.0/24 ! -i eth0 -j DROP", command),
        ("POSTROUTING -s 240.0.0.0/4 -j DROP", "-s 254.72.0.1 -j ACCEPT"),
        ("FORWARD -d 240.0.0.0/4 -j DROP", "-d 254.72.0.1 -j ACCEPT"),
        ("PREROUTING -d 240.0.0.0/4 -j DROP", ""),
        ("PREROUTING -s 224.0.0.0/3 -i eth0 -j DROP", ""),
        ("PREROUTING -i holdfast7400 -j ACCEPT; PREROUTING -s 224.0.0.0/3 -j DROP", ""),
    ] {
        assert_iptables("mangle", rules, "", expected);
    }
}

#[test]
#[ignore = "needs root"]
fn nftables_rules_are_evaluated_alike() {
    for (rules, expected) in [
        ("ip6 saddr 2001:db8:9::/48 tcp dport { 22, 70-90 } ct state new counter drop", STATE),
        ("ct state vmap { established : accept, new : jump clients }", STATE),
        ("ct state established,untracked accept; goto clients", STATE),
        ("tcp flags syn ct count over 9 reject", STATE),
        ("tcp dport 80 add @counts { ip saddr ct count over 9 } drop", STATE),
        ("ip daddr 192.0.2.100 accept; jump clients", "an earlier rule"),
        ("ip saddr @bogons drop", "nft insert rule inet site base iifname holdfast7400 accept"),
        ("ip6 saddr fc00::/7 drop", "drops the health checks"),
        ("iifname eth0 ip saddr @bogons drop", ""),
        ("udp dport 80 ct state new drop", ""),
        ("tcp flags & (fin|syn|rst|ack) != syn ct state new drop", ""),
        ("tcp flags syn / syn,ack jump clients", ""),
    ] {
        let table = format!(
            "table inet site {{
                set bogons {{ type ipv4_addr; flags interval; elements = {{ 0.0.0.0/8, 240.0.0.0/4 }}; }}
                set counts {{ type ipv4_addr; flags dynamic; }}
                chain clients {{ ip saddr 10.9.0.0/24 drop; }}
                chain base {{ type filter hook prerouting priority 0; {rules}; }}
            }}"
        );
        let script = ["--net", "sh", "-ec", r#"nft "$0"; nft -j list ruleset"#, &table];
        let listing = System::default().run("unshare", &script).unwrap();
        assert_finds(&|tool, _| (tool == "nft").then(|| listing.clone()), "", rules, expected);
    }
}
