use super::features::*;
use super::{CONFLICTS, Feature};
use crate::testing::read;

const NETWORK: &str = "[[node.network]]\ndevice = 'eth3'\naddress = '198.51.100.11/24'";

/// The lines that turn each feature on, with the tables to which they belong. [`file`] handles those without any.
static EDITS: [(&Feature, &[(&str, &str)]); 28] = [
    (&FORWARDING, &[("pool", "forward = true")]),
    (&DIRECT, &[("pool", "forward = 'direct'")]),
    (&REPLAY, &[("pool", "replay = true")]),
    (&STANDBY, &[("pool", "standby = true"), ("pool", "standby_stateless = true")]),
    (&STATEFUL_STANDBY, &[("pool", "standby = true")]),
    (&STICKY, &[("pool", "sticky_s = 60")]),
    (&TRANSPARENT, &[("pool", "transparent = true")]),
    (&SINGLE_WRITER, &[("pool", "balance = 'single_writer'")]),
    (&SHARED_WRITER, &[("pool", "balance = 'single_writer'")]),
    (&RETRIES, &[("pool", "retries = 3")]),
    (&NO_REDISPATCH, &[("pool", "redispatch = false")]),
    (&PROXY_HEADER, &[("pool", "proxy_header = 'v2'")]),
    (&HOST_NAMES, &[]),
    (&TLS, &[("service", "tls_cert_file = 'site.pem'")]),
    (&COMMIT_EARLY, &[("service", "commit = 'early'")]),
    (&COMMIT_MAJORITY, &[("service", "commit = 'majority'")]),
    (&COMMIT_NONE, &[("cluster", "commit.rule = 'none'")]),
    (&CLEAR_LOG, &[("cluster", "encryption = 'none'")]),
    (&SPLIT_BRAIN, &[]),
    (&LEARNER, &[]),
    (&GROUPS, &[("cluster", "groups = 2")]),
    (&FEWER_COPIES, &[("cluster", "groups = 2"), ("cluster", "copies = 2")]),
    (&FLOOD, &[("cluster", "ingress = 'flood'")]),
    (&ROUTED, &[("cluster", "ingress = 'routed'")]),
    (&CLAIM, &[("node", "claim = ['/bin/true']")]),
    (&NETWORKS, &[("end", NETWORK)]),
    (&HOST_MODE, &[]),
    (&APPLIANCE, &[]),
];

fn includes(features: &[&Feature], wanted: &Feature) -> bool {
    features.iter().any(|feature| std::ptr::eq(*feature, wanted))
}

/// Returns a file with these features. It is in host mode if they require that.
fn file(features: &[&Feature]) -> String {
    let has = |feature| includes(features, feature);
    let lines = |table| {
        let edits = EDITS.iter().filter(|(feature, _)| has(feature)).flat_map(|(_, edits)| *edits);
        let mut lines = Vec::from_iter(edits.filter(|edit| edit.0 == table).map(|edit| edit.1));
        lines.sort_unstable();
        lines.dedup();
        lines.join("\n")
    };

    let is_host = has(&HOST_MODE) || has(&ROUTED) && !has(&APPLIANCE);
    let mut ports = match is_host {
        true => "address = '192.0.2.11'\n".to_owned(),
        false => "profile = 'packet_socket'\n\
                  lan = { device = 'eth1', address = '192.0.2.11/24' }\n\
                  link = { device = 'eth2', address = '10.78.0.11/24' }\n"
            .to_owned(),
    };
    let peers = if has(&SPLIT_BRAIN) { &[("b", 12)][..] } else { &[("b", 12), ("c", 13)] };
    for (name, host) in peers {
        ports += &match is_host {
            true => format!("[[peer]]\nname = '{name}'\naddress = '192.0.2.{host}'\n"),
            false => format!(
                "[[peer]]\nname = '{name}'\nlan = '192.0.2.{host}'\nlink = '10.78.0.{host}'\n"
            ),
        };
    }

    let voter = if has(&LEARNER) { "witness" } else { "a" };
    let register = match has(&SPLIT_BRAIN) {
        true => String::new(),
        false => format!(
            "[register]\nkind = 'raft'\n\
             voters = {{ {voter} = '10.79.0.1:7500', b = '10.79.0.2:7500', c = '10.79.0.3:7500' }}"
        ),
    };

    let backend = if has(&HOST_NAMES) { "db.example.org" } else { "192.0.2.21" };
    let [cluster, service, pool, node, end] =
        ["cluster", "service", "pool", "node", "end"].map(lines);
    let secret = "5a".repeat(32);
    format!(
        "[cluster]\nname = 'test'\nsecret = '{secret}'\nvip = '192.0.2.100/24'\n{cluster}\n\
         [[cluster.service]]\nname = 's'\nkind = 'relay'\nport = 80\npool = 'p'\n{service}\n\
         [[cluster.pool]]\nname = 'p'\ncheck = 'connect'\n{pool}\n\
         backend = [{{ name = 'x', address = '{backend}:80' }}, {{ name = 'y', address = '192.0.2.22:80' }}]\n\
         [node]\nname = 'a'\n{node}\n{ports}{end}\n{register}\n"
    )
}

fn error_of(text: &str) -> String {
    read(text).err().map(|error| error.to_string()).unwrap_or_default()
}

#[test]
fn every_conflict_is_reported_with_its_reason() {
    for conflict in CONFLICTS {
        for other in conflict.excludes {
            let error = error_of(&file(&[conflict.feature, other]));
            let expected =
                format!("{} cannot be combined with {} (", conflict.feature.name, other.name);
            assert!(
                error.contains(&expected) && error.contains(conflict.reason),
                "{expected}: {error}"
            );
        }
    }
}

/// Otherwise the manual would omit the conflict.
#[test]
fn only_the_table_rejects_a_pair_of_valid_features() {
    // A relay cannot commit early.
    let features = EDITS
        .iter()
        .map(|(feature, _)| *feature)
        .filter(|feature| !includes(&[&COMMIT_EARLY], feature));
    let features = Vec::from_iter(features);

    for (index, first) in features.iter().enumerate() {
        assert_eq!(error_of(&file(&[first])), "", "{}", first.name);

        for second in &features[..index] {
            let error = error_of(&file(&[first, second]));
            let is_explained =
                error.contains("cannot be combined with") || error.contains("duplicate key");
            assert!(
                error.is_empty() || is_explained,
                "{} and {}: {error}",
                first.name,
                second.name
            );
        }
    }
}

#[test]
fn features_of_different_pools_and_services_do_not_conflict() {
    let forwarding = "[[cluster.service]]\nname = 't'\nkind = 'relay'\nport = 81\npool = 'q'\n\
        [[cluster.pool]]\nname = 'q'\nforward = true\nbackend = [{ name = 'x', address = '192.0.2.21:81' }]\n";
    let text = file(&[&TLS, &REPLAY]) + forwarding;
    assert_eq!(error_of(&text), "");

    let routed = text
        .replace("port = 80\n", "port = 80\nroute = [{ server_name = 'a.example', pool = 'q' }]\n");
    let expected = "cluster.service[0].tls_cert_file: TLS termination cannot be combined with forwarding (cluster.pool[1].forward)";
    assert!(error_of(&routed).contains(expected), "{}", error_of(&routed));
}
