//! Fuzzes `node.toml` and hardware profiles. Any text must either be rejected with a message or produce a working
//! setup.

use std::path::Path;

use contract::Incarnation;
use engine::addr::Addr;
use engine::content::Content;

/// The input length limit. Longer inputs add no coverage.
const MAX_BYTES: usize = 16_384;

pub fn run(input: &[u8]) {
    let Some((&mode, bytes)) = input.split_first() else { return };
    let Ok(text) = str::from_utf8(&bytes[..bytes.len().min(MAX_BYTES)]) else { return };
    match mode & 1 {
        0 => node_file(text),
        _ => profile(usize::from(mode >> 1), text),
    }
}

fn node_file(text: &str) {
    // Resolve relative paths in a nonexistent directory, so that local files cannot affect the result.
    let mut warnings = Vec::new();
    let config = config::parse(text, Path::new("/nonexistent/node.toml"), &mut warnings);
    assert!(!warnings.concat().contains(char::is_control), "a warning contains control characters");
    let config = match config {
        Ok(config) => config,
        Err(error) => {
            return assert!(!error.to_string().trim().is_empty(), "the error message is empty");
        }
    };
    let shard = config.cluster.engine(0);
    for group in 0..config.cluster.groups {
        assert_eq!(
            config.cluster.engine(group).build().map(drop),
            Ok(()),
            "the accepted configuration has an invalid engine configuration"
        );
    }
    assert_eq!(config.member().validate(), Ok(()));
    let content = Content::default();
    let identity = config
        .identity(Incarnation(1), &content)
        .expect("the accepted configuration has invalid node names");
    assert!(!identity.config.text().contains(SECRET), "the manifest leaks the secret");
    assert!(shard.vips.len() <= worker::MAX_VIPS, "the accepted configuration has too many VIPs");
    let (lan, links) = (config.lan_port(), Vec::from_iter(config.link_ports()));
    let links = || links.iter();
    assert!(
        (1..=2).contains(&links().count()),
        "the accepted configuration must have one or two links"
    );
    for own in lan.addresses.iter().chain(links().flat_map(|link| &link.addresses)) {
        assert!(own.prefix_len <= if own.address.is_ipv4() { 32 } else { 128 });
    }
    let mut on_lan = shard.vips.iter().chain(&lan.peers);
    assert!(
        on_lan.all(|address| lan.own_address_for(*address).is_some()),
        "a VIP or peer has no matching local LAN address"
    );
    for link in links() {
        assert_eq!(link.peers.len(), config.peers.len(), "a peer has no address on this link");
        let has_source = |peer: &Addr| link.own_address_for(*peer).is_some();
        assert!(link.peers.iter().all(has_source), "a peer has no matching local link address");
    }
    let mtus =
        [config.cluster.mtu].into_iter().chain(config.node.links.iter().map(|link| link.mtu));
    for (profile, mtu) in config.profiles.iter().zip(mtus) {
        let argument = profile.device.argument(0, "dev0", 1, mtu);
        assert!(
            argument.is_some(),
            "profile {} does not support an MTU of {mtu} bytes",
            profile.name
        );
    }
}

/// The cluster secret used in the corpus files.
const SECRET: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

fn profile(selector: usize, text: &str) {
    let names: Vec<_> = hw_profiles::names().collect();
    let name = names[selector % names.len()];
    match hw_profiles::load_text(name, Some((text, "site.toml"))) {
        Ok(profile) => {
            let mtu = profile.device.standard.mtu;
            assert!(profile.burst_size > 0 && profile.queues.pairs > 0);
            let _ = profile.device.argument(1, "dev1", profile.queues.pairs, mtu);
        }
        Err(error) => assert!(!error.to_string().trim().is_empty(), "the error message is empty"),
    }
}
