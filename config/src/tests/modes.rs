//! Tests for the mode of a pool without a `forward` key.

use engine::settings::PoolMode;

use super::relays::with_relay;
use super::{NodeConfig, is_reloadable, read, with_tables};
use crate::ModeReason;

const TLS: &str = "tls_cert_file = 'site.pem'";

fn reason(config: &NodeConfig, pool: usize) -> Option<&str> {
    let forwards = config.cluster.pools[pool].mode == PoolMode::Forward;
    match &config.cluster.mode_reasons[pool] {
        ModeReason::Default if forwards => None,
        ModeReason::NeededBy(setting) if !forwards => Some(setting),
        other => panic!("{other:?}, although forwarding is {forwards}"),
    }
}

#[test]
fn pool_forwards_unless_a_key_needs_a_relay() {
    for (service, pool, expected) in [
        ("", "", None),
        ("nagle = false\ndscp = 0\ncongestion = 'cubic'", "replay = false", None),
        ("proxy_from = '10.0.0.0/8'\nkeepalive_s = 9", "proxy_header = 'v2'", None),
        ("", "replay = true", Some("replay")),
        ("", "standby = true\nstandby_stateless = true", Some("standby")),
        ("nagle = true", "", Some("nagle in service db")),
        ("dscp = 46", "", Some("dscp in service db")),
        ("congestion = 'newreno'", "", Some("congestion in service db")),
        ("send_buffer_kib = 256", "", Some("send_buffer_kib in service db")),
        ("recv_buffer_kib = 64", "", Some("recv_buffer_kib in service db")),
        ("max_buffer_mib = 8", "", Some("max_buffer_mib in service db")),
    ] {
        let backends = "backend = [{ name = 'a', address = '10.0.5.1:1' }, { name = 'b', address = '10.0.5.2:1' }]";
        let config = with_relay(service, &format!("{pool}\n{backends}")).unwrap();
        assert_eq!(reason(&config, 0), expected, "{service} {pool}");
    }
}

#[test]
fn tcp_settings_need_a_relay_unless_they_are_the_defaults() {
    for (keys, expected) in [("ecn = false", Some("[cluster.tcp]")), ("ttl = 64", None)] {
        let config = with_relay("", &format!("[cluster.tcp]\n{keys}")).unwrap();
        assert_eq!(reason(&config, 0), expected, "{keys}");
    }
}

#[test]
fn tls_service_makes_only_its_own_pools_relay() {
    let tables = format!(
        "allow_split_brain = true
         pool = [{{ name = 'shared' }}, {{ name = 'routed' }}, {{ name = 'other' }}]
         [[cluster.service]]\nname = 'plain'\nkind = 'relay'\nport = 80\npool = 'shared'
         route = [{{ server_name = 'a.example', pool = 'other' }}]
         [[cluster.service]]\nname = 'site'\nkind = 'relay'\nport = 443\npool = 'shared'\n{TLS}
         route = [{{ server_name = 'a.example', pool = 'routed' }}]"
    );
    let config = with_tables(&tables).unwrap();
    let by_tls = Some("tls_cert_file in service site");
    assert_eq!([0, 1, 2].map(|pool| reason(&config, pool)), [by_tls, by_tls, None]);
    assert!(config.settings(0).forwards());
}

#[test]
fn explicit_mode_overrides_the_services_keys() {
    let config = with_relay("nagle = true", "forward = true").unwrap();
    assert_eq!(config.cluster.pools[0].mode, PoolMode::Forward);
    assert_eq!(config.cluster.mode_reasons, [ModeReason::Explicit]);
}

#[test]
fn default_mode_differs_from_a_relay_except_for_the_last_release() {
    for size in ["small", "large"] {
        let [default, relay] = ["", "forward = false"].map(|key| {
            let text = with_relay("", key).unwrap().source.text().to_owned();
            read(&text.replace("[cluster]", &format!("[cluster]\nsize = '{size}'"))).unwrap()
        });
        assert_ne!(default.manifest().digest(), relay.manifest().digest());
        assert_eq!(*default.manifest().base(), relay.manifest(), "{size}");
        assert!(is_reloadable(&default, &relay));
    }
}
