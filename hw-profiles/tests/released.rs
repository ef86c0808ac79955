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
