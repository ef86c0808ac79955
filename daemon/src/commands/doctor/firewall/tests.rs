use super::*;

const DEVICE: &str = "holdfast7400";

fn host_config(edit: impl Fn(String) -> String) -> NodeConfig {
    config::testing::read(&edit(config::testing::in_host_mode())).unwrap()
}

fn transparent_config() -> NodeConfig {
    host_config(|text| {
        text.replace("10.77.0.1:80", "[fd77::21]:81")
            .replace("port = 80", "port = 80\nvip = 'fd77::100'")
            .replace("backend =", "transparent = true\nbackend =")
    })
}

fn iptables(rules: &str) -> Firewall {
    let saved = format!("*filter\n{}\nCOMMIT\n", rules.replace("; ", "\n"));
    Firewall::read(&|tool, _| (tool == "iptables-save").then(|| saved.clone()), Scope::Everything)
}

fn nftables(table: &str) -> Firewall {
    let script = ["--net", "sh", "-ec", r#"nft "$0"; nft -j list ruleset"#, table];
    let listing = System::default().run("unshare", &script).unwrap();
    Firewall::read(&|tool, _| (tool == "nft").then(|| listing.clone()), Scope::Everything)
}

/// Returns the commands, and all findings as text.
fn advise(config: &NodeConfig, firewall: &Firewall, zone: Option<&str>) -> (String, String) {
    let traffic = Traffic {
        device: DEVICE,
        uplinks: ["eth0"].into(),
        vips: Vec::new(),
        services: Vec::new(),
        check_sources: Vec::new(),
        backends: Vec::new(),
    };
    let mut cases = needs::local(config, config.node.host.as_ref().unwrap(), &traffic, |_| "eth0");
    cases.extend(needs::forwarded(&config.cluster, &traffic, false));

    let mut report = Report::default();
    let commands = check_needs(firewall, &cases, zone, &mut report);
    check_path_filters(firewall, &config.cluster, DEVICE, &mut report);
    (commands, format!("{:?}", report.findings))
}

#[test]
fn iptables_gets_only_the_missing_rules() {
    let firewall = iptables(
        ":INPUT ACCEPT; :FORWARD DROP; :OUTPUT ACCEPT; -A INPUT -j site; -A site -p udp --dport 7400 -j ACCEPT; \
         -A site -s 10.9.9.9/32 -p udp --dport 7401 -j ACCEPT; -A site -p udp --dport 7401 -j DROP; -A site -j REJECT",
    );
    let expected = "iptables -I INPUT -s 10.77.0.2 -p udp --dport 7401 -j ACCEPT\n\
                    iptables -I FORWARD -i holdfast7400 -j ACCEPT\niptables -I FORWARD -o holdfast7400 -j ACCEPT\n\
                    iptables -I FORWARD -d 10.77.0.100 -j ACCEPT";
    assert_eq!(advise(&host_config(|text| text), &firewall, None).0, expected);
}

#[test]
fn order_and_meaning_of_the_rules_decide() {
    const OK: &str = "found no missing rule";
    const MISSING: &str = "--dport 7400 -j ACCEPT";
    const UNKNOWN: &str = "cannot determine";
    const ACCEPT: &str = "-A INPUT -p udp -m multiport --dports 7400:7401 -j ACCEPT";

    for (rules, expected) in [
        (format!(":INPUT DROP; {ACCEPT}"), &[OK][..]),
        (format!(":INPUT ACCEPT; -A INPUT -j REJECT; {ACCEPT}"), &[MISSING]),
        (":INPUT DROP; -A INPUT -i eth0 -s 10.77.0.0/24 -j ACCEPT".into(), &[OK]),
        (":INPUT DROP; -A INPUT -i eth1 -j ACCEPT; -A INPUT -p tcp --dport 7400 -j ACCEPT".into(), &[MISSING]),
        (":INPUT DROP; -A INPUT -p udp --dport 7400 -j LOG".into(), &[MISSING]),
        (format!(":INPUT DROP; -A INPUT -m recent --update -j DROP; {ACCEPT}"), &[UNKNOWN]),
        (format!(":INPUT DROP; -A INPUT -j NFQUEUE --queue-num 1; {ACCEPT}"), &[UNKNOWN]),
        (":INPUT DROP; -A INPUT -m time --weekdays Mon -j ACCEPT".into(), &[MISSING, UNKNOWN]),
        (":INPUT ACCEPT; -A INPUT -j site; -A site -m limit -j RETURN; -A site -j DROP".into(), &[MISSING, UNKNOWN]),
        (":FORWARD ACCEPT; -A FORWARD -s 10.9.0.0/16 -j DROP; -A FORWARD ! -s 10.0.0.0/8 -j DROP".into(), &[OK]),
    ] {
        let (_, findings) = advise(&host_config(|text| text), &iptables(&rules), None);
        let found = [OK, MISSING, UNKNOWN].into_iter().filter(|text| findings.contains(text));
        assert_eq!(Vec::from_iter(found), expected, "{rules}: {findings}");
    }
}

#[test]
fn appliance_gets_a_warning_only_if_the_host_filters_its_input() {
    let rules = |verdict| format!(":INPUT ACCEPT; -A INPUT -j site; -A site -i eth9 -j {verdict}");
    assert!(
        !iptables(&rules("LOG")).filters("input") && iptables(&rules("REJECT")).filters("input")
    );

    let system = System::with_tools("/".as_ref(), |tool, _| match tool {
        "iptables-save" => Ok("*filter\n:INPUT DROP\n".into()),
        _ => Err("not installed".into()),
    });
    let mut report = Report::default();
    bypassed(&system, &mut report);
    assert!(report.findings[0].message.contains("does not apply to the VIP"));
}

#[test]
#[ignore = "needs root"]
fn firewalld_needs_its_rules_in_the_zone_of_the_interface() {
    let firewall = nftables(
        "table inet firewalld {
            chain filter_IN_public { udp dport 7400 accept; }
            chain filter_IN_internal { udp dport 7401 accept; }
            chain filter_INPUT {
                type filter hook input priority 10
                ct status dnat accept; iifname eth0 jump filter_IN_internal; iifname eth1 jump filter_IN_public; reject
            }
        }",
    );

    let (commands, findings) = advise(&host_config(|text| text), &firewall, Some("internal"));
    let expected = "--zone internal --add-rich-rule 'rule family=ipv4 source address=10.77.0.2 port port=7400 protocol=udp";
    assert!(commands.contains(expected) && !commands.contains("7401"), "{commands}");
    assert!(!findings.contains("cannot determine"), "{findings}");
}

#[test]
#[ignore = "needs root"]
fn firewalld_needs_a_rule_for_transparent_replies_and_no_ipv6_path_filter() {
    const RULE: &str = "ipv6 source address=fd77::21 source-port port=81 ";
    const FILTER: &str = "meta nfproto ipv6 fib saddr . mark . iif oif missing drop";

    let findings = |prerouting: &str, forward: &str| {
        let firewall = nftables(&format!(
            "table inet firewalld {{
                chain filter_PREROUTING {{ type filter hook prerouting priority 10; {prerouting}; }}
                chain filter_FORWARD {{ type filter hook forward priority 10; {forward}; reject; }}
            }}"
        ));
        advise(&transparent_config(), &firewall, None).1
    };

    // A zone forwards between its own interfaces, which does not admit the clients.
    let before = findings(FILTER, "oifname eth0 accept");
    assert!(before.contains("destination address=fd77::100"), "{before}");
    assert!(before.contains(RULE) && before.contains("clients' addresses"), "{before}");

    let after = findings(
        &format!("iifname != {DEVICE} {FILTER}"),
        "ip6 saddr fd77::21 tcp sport 81 accept",
    );
    assert!(!after.contains(RULE) && !after.contains("clients' addresses"), "{after}");
}
