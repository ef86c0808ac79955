//! Compatibility test written against the first release. Every item used here must keep its name and meaning. Never
//! edit this file to make it compile; add a deprecated alias for a renamed item instead.

use hw_profiles::{
    Attach, Idle, IdleStrategy, Profile, ProfileError, builtin, load, load_text, names,
};

#[test]
fn program_of_the_first_release_reads_profiles() {
    let profile = load("ice", None).expect("it is built in");
    let Profile { device, queues, mempool, timers, idle, .. } = profile;
    assert_eq!((device.attach, idle.strategy), (Attach::Pci, IdleStrategy::Spin));
    assert!(device.standard.mtu == 1500 && queues.pairs > 0 && mempool.mbufs > 0);
    assert!(timers.heartbeat_ms < timers.detection_timeout_ms);
    assert_eq!(builtin().len(), names().count());
    let text = ("[idle]\nsleep_us = 7", "mine.toml");
    let changed = load_text("ice", Some(text)).expect("single keys can be replaced");
    assert_eq!(changed.idle, Idle { sleep_us: 7, ..idle });
    assert!(matches!(load("eth0", None), Err(ProfileError::UnknownName { .. })));
}

/// `scripts/api-check` cannot follow a re-export from another crate, so this test uses each released item of `strict`.
#[test]
#[allow(deprecated)]
fn program_of_the_last_release_uses_the_toml_reader() {
    use std::collections::BTreeMap;
    use std::path::Path;

    use hw_profiles::strict::{
        Advice, Lines, OneOrMore, StrictError, did_you_mean, from_toml, from_toml_over,
        from_toml_with, lookup, read_text, unit_of,
    };

    type Ports = BTreeMap<String, OneOrMore<u16>>;
    let advice: Advice = |_| None;
    let (ports, _): (Ports, Lines) = from_toml_with("a = 1", "x.toml", advice).unwrap();
    assert_eq!(ports.len(), 1);
    assert_eq!(from_toml_over::<Ports>("a = 1", "b = [2]", "x.toml").unwrap().len(), 2);
    let StrictError { problems } = from_toml::<Ports>("a =", "x.toml").unwrap_err();
    assert_eq!(problems.len(), 1);
    assert_eq!(lookup("[t]\nk = 'v'", "x.toml", "t", "k"), Ok(Some("v".into())));
    assert!(did_you_mean("prot", ["port"]).contains("port"));
    assert!(unit_of("timeout_ms").is_some());
    assert!(read_text(Path::new("/nonexistent")).is_err());
}
