//! Built-in profiles and override files.

use std::path::{Path, PathBuf};

use crate::pci::PciId;
use crate::profile::{IdleStrategy, Profile, display_name};
use strict_toml::StrictError;

const NIC: &str = include_str!("../profiles/base/nic.toml");
const SOFTWARE: &str = include_str!("../profiles/base/software.toml");
const GUEST: &str = include_str!("../profiles/base/guest.toml");
const JUMBO: &str = include_str!("../profiles/base/jumbo.toml");

/// The name of each profile, the settings that it inherits, and its own settings.
const BUILTIN: &[(&str, &[&str], &str)] = &[
    ("af_packet", &[SOFTWARE, JUMBO], include_str!("../profiles/af_packet.toml")),
    ("af_packet_dpdk", &[SOFTWARE, JUMBO], include_str!("../profiles/af_packet_dpdk.toml")),
    ("tap", &[SOFTWARE], include_str!("../profiles/tap.toml")),
    ("memif", &[SOFTWARE, JUMBO], include_str!("../profiles/memif.toml")),
    ("ring", &[SOFTWARE, JUMBO], include_str!("../profiles/ring.toml")),
    ("pcap", &[SOFTWARE, JUMBO], include_str!("../profiles/pcap.toml")),
    ("null", &[SOFTWARE, JUMBO], include_str!("../profiles/null.toml")),
    ("e1000", &[NIC, GUEST, JUMBO], include_str!("../profiles/e1000.toml")),
    ("igb", &[NIC, JUMBO], include_str!("../profiles/igb.toml")),
    ("igc", &[NIC, JUMBO], include_str!("../profiles/igc.toml")),
    ("i40e", &[NIC, JUMBO], include_str!("../profiles/i40e.toml")),
    ("ice", &[NIC, JUMBO], include_str!("../profiles/ice.toml")),
    ("ixgbe", &[NIC, JUMBO], include_str!("../profiles/ixgbe.toml")),
    ("iavf", &[NIC, GUEST, JUMBO], include_str!("../profiles/iavf.toml")),
    ("ixgbevf", &[NIC, GUEST, JUMBO], include_str!("../profiles/ixgbevf.toml")),
    ("bnxt", &[NIC, JUMBO], include_str!("../profiles/bnxt.toml")),
    ("mlx4", &[NIC, JUMBO], include_str!("../profiles/mlx4.toml")),
    ("mlx5", &[NIC, JUMBO], include_str!("../profiles/mlx5.toml")),
    ("sfc", &[NIC, JUMBO], include_str!("../profiles/sfc.toml")),
    ("ionic", &[NIC, JUMBO], include_str!("../profiles/ionic.toml")),
    ("hinic", &[NIC, JUMBO], include_str!("../profiles/hinic.toml")),
    ("virtio", &[NIC, GUEST, JUMBO], include_str!("../profiles/virtio.toml")),
    ("vmxnet3", &[NIC, GUEST, JUMBO], include_str!("../profiles/vmxnet3.toml")),
    ("netvsc", &[NIC, GUEST], include_str!("../profiles/netvsc.toml")),
    ("ena", &[NIC, GUEST, JUMBO], include_str!("../profiles/ena.toml")),
    ("gve", &[NIC, GUEST], include_str!("../profiles/gve.toml")),
];

#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    #[error(
        "unknown hardware profile `{name}`{}; expected one of: {}",
        strict_toml::did_you_mean(name, names().map(display_name)),
        names().map(display_name).collect::<Vec<_>>().join(", ")
    )]
    UnknownName { name: String },
    #[error("cannot read the hardware profile {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Invalid(#[from] StrictError),
    #[error("profile `{name}`: {key} is {value}; expected {expected}")]
    OutOfRange { name: String, key: &'static str, value: String, expected: &'static str },
}

/// Returns the names of the built-in profiles in display order.
pub fn names() -> impl Iterator<Item = &'static str> {
    BUILTIN.iter().map(|(name, ..)| *name)
}

/// Returns all built-in profiles.
///
/// # Panics
/// Panics if a built-in profile is invalid, which the tests rule out.
pub fn builtin() -> Vec<Profile> {
    names().map(|name| load(name, None).expect("built-in profiles are valid")).collect()
}

/// Returns the name of the built-in profile for a PCI NIC, if the DPDK release of that year and month supports it.
/// Other NICs can be used through their kernel interface with the `packet_socket` profile.
pub fn for_nic(id: PciId, dpdk: (u32, u32)) -> Option<&'static str> {
    let supports = |profile: Profile| {
        profile.pci_ids.contains(&id) || dpdk >= (24, 11) && profile.pci_ids_2411.contains(&id)
    };
    names().find(|name| load(name, None).is_ok_and(supports))
}

/// Loads the profile `name` and overrides its keys with those in `override_file`. The name of a driver, such as
/// `net_tap`, selects its profile too.
pub fn load(name: &str, override_file: Option<&Path>) -> Result<Profile, ProfileError> {
    let Some(path) = override_file else { return load_text(name, None) };
    let text = strict_toml::read_text(path)
        .map_err(|source| ProfileError::Unreadable { path: path.to_owned(), source })?;
    load_text(name, Some((&text, &path.display().to_string())))
}

/// Like [`load`], but takes the overrides as TOML text and a source name for error messages.
pub fn load_text(name: &str, overrides: Option<(&str, &str)>) -> Result<Profile, ProfileError> {
    let has_driver = |known| load(known, None).is_ok_and(|profile| profile.device.driver == name);
    let &(_, inherited, own) = BUILTIN
        .iter()
        .find(|(known, ..)| *known == name)
        .or_else(|| BUILTIN.iter().find(|(known, ..)| has_driver(known)))
        .ok_or_else(|| ProfileError::UnknownName { name: name.to_owned() })?;
    let (text, source_name) = overrides.unwrap_or(("", name));
    let profile =
        strict_toml::from_toml_over_all(&[inherited, &[own]].concat(), text, source_name)?;
    validate(&profile)?;
    Ok(profile)
}

/// Rejects values that would otherwise cause a more obscure failure later.
fn validate(profile: &Profile) -> Result<(), ProfileError> {
    let reject = |key, value: String, expected| {
        Err(ProfileError::OutOfRange { name: profile.name.clone(), key, value, expected })
    };
    if !(1..=64).contains(&profile.burst_size) {
        return reject("burst_size", profile.burst_size.to_string(), "1 to 64 frames");
    }
    if profile.queues.pairs == 0 {
        return reject("queues.pairs", "0".into(), "at least 1");
    }
    if profile.mempool.cache > 512 {
        return reject("mempool.cache", profile.mempool.cache.to_string(), "0 to 512 mbufs");
    }
    if profile.idle.strategy == IdleStrategy::Sleep && profile.idle.sleep_us == 0 {
        return reject("idle.sleep_us", "0".into(), "at least 1 with the `sleep` strategy");
    }
    let (heartbeat, detection) = (profile.timers.heartbeat_ms, profile.timers.detection_timeout_ms);
    if heartbeat == 0 || heartbeat.saturating_mul(3) > detection {
        return reject(
            "timers.heartbeat_ms",
            format!("{heartbeat} with a detection timeout of {detection}"),
            "at least 1 and at most a third of detection_timeout_ms, so that one lost heartbeat does not cause a \
             takeover",
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builtin_profiles_are_valid_and_named_correctly() {
        for name in names() {
            let profile = load(name, None).unwrap_or_else(|error| panic!("{error}"));
            assert_eq!(profile.name, name);
            assert_eq!(profile.device.frames(1500).is_some(), name != "gve", "{name}");
            let is_small = ["tap", "netvsc", "gve"].contains(&name);
            assert_eq!(profile.device.frames(9000).is_none(), is_small, "{name}");
        }
        assert_eq!(builtin().len(), BUILTIN.len());
    }

    #[test]
    fn displayed_name_selects_the_same_profile() {
        for profile in builtin() {
            assert_eq!(load(profile.display_name(), None).unwrap().name, profile.name);
        }
        assert_eq!(load("af_packet_dpdk", None).unwrap().display_name(), "net_af_packet");
    }

    #[test]
    fn af_packet_does_not_bypass_nftables() {
        let device = load("af_packet_dpdk", None).unwrap().device;
        let argument = device.argument(1, "eth7", 2, 9000).unwrap();
        assert!(argument.starts_with("net_af_packet1,iface=eth7,qpairs=2"), "{argument}");
        assert!(argument.contains(",qdisc_bypass=0"), "{argument}");
        assert!(argument.contains(",framesz=12288"), "{argument}");
        assert!(device.argument(1, "eth7", 2, 20_000).is_none());
    }

    #[test]
    fn override_replaces_individual_keys() {
        let overrides = "burst_size = 16\n[idle]\nsleep_us = 7\n";
        let profile = load_text("tap", Some((overrides, "site.toml"))).unwrap();
        let base = load("tap", None).unwrap();
        assert_eq!((profile.burst_size, profile.idle.sleep_us), (16, 7));
        assert_eq!(profile.idle.spin_polls, base.idle.spin_polls);
        assert_eq!(profile.device, base.device);
    }

    #[test]
    fn unknown_override_key_reports_line_and_suggestion() {
        let overrides = "burst_size = 16\n[idle]\nslep_us = 7\n";
        let message = load_text("tap", Some((overrides, "site.toml"))).unwrap_err().to_string();
        assert!(message.contains("site.toml:3"), "{message}");
        assert!(message.contains("`idle.slep_us`"), "{message}");
        assert!(message.contains("did you mean `sleep_us`?"), "{message}");
    }

    #[test]
    fn unknown_profile_suggests_closest_name() {
        let message = load("net-af-packet", None).unwrap_err().to_string();
        assert!(message.contains("did you mean `net_af_packet`?"), "{message}");
    }

    #[test]
    fn out_of_range_values_are_rejected() {
        for overrides in [
            "burst_size = 0",
            "burst_size = 65",
            "[queues]\npairs = 0",
            "[mempool]\ncache = 513",
            "[idle]\nsleep_us = 0",
            "[timers]\nheartbeat_ms = 20\ndetection_timeout_ms = 50",
        ] {
            assert!(load_text("tap", Some((overrides, "site.toml"))).is_err(), "{overrides}");
        }
    }
}
