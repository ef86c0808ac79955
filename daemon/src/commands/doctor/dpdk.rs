//! Checks for the DPDK drivers, which are either plugins or linked statically.

use std::{fs, path::PathBuf};

use super::finding::Report;
use config::NodeConfig;

const AREA: &str = "dpdk";
const INSTALL: &str = "apt-get install librte-meta-net librte-meta-bus librte-meta-mempool";
/// The drivers that `scripts/package` links into the tarball's binary.
const STATIC_DRIVERS: &str = include_str!("../../../../scripts/package.d/static-drivers.txt");

/// Checks that the base drivers and those that this node's profiles require are available.
pub fn libraries(config: Option<&NodeConfig>, report: &mut Report) {
    let mut required = vec!["mempool_ring".to_owned(), "bus_vdev".to_owned()];
    for profile in config.iter().flat_map(|config| config.profiles.iter()) {
        let library = library_of(&profile.device.driver);
        if !required.contains(&library) {
            required.push(library);
        }
    }
    if config.iter().flat_map(|config| config.ports()).any(|port| port.bond.is_some()) {
        required.push("net_bond".to_owned());
    }
    if is_static() { check_built_in(&required, report) } else { check_plugins(&required, report) }
}

/// Both variants are linked from the same objects, so the linkage is known only at run time.
fn is_static() -> bool {
    fs::read_to_string("/proc/self/maps").is_ok_and(|maps| !maps.contains("/librte_eal.so"))
}

fn is_built_in(name: &str) -> bool {
    STATIC_DRIVERS.lines().any(|driver| driver == name)
}

fn check_built_in(required: &[String], report: &mut Report) {
    for name in required {
        if is_built_in(name) {
            report.ok(AREA, format!("driver {name} is built in"));
        } else {
            let remedy =
                "use the packet_socket profile, or a build with the system's DPDK; see install.md";
            report.error(AREA, format!("driver {name} is not part of this static build"), remedy);
        }
    }
}

fn check_plugins(required: &[String], report: &mut Report) {
    let Some((directory, plugins)) = plugins() else {
        report.error(AREA, "cannot find the DPDK driver directory", INSTALL);
        return;
    };
    report.ok(AREA, format!("{} driver files in {}", plugins.len(), directory.display()));
    for name in required {
        let file = format!("librte_{name}.so");
        if plugins.iter().any(|plugin| plugin.starts_with(&file)) {
            report.ok(AREA, format!("driver {name} is installed"));
        } else {
            report.error(AREA, format!("driver {name} ({file}) is not installed"), INSTALL);
        }
    }
}

/// Maps a driver name such as `mlx5_pci` to its plugin name (`net_…`). One plugin may contain several drivers.
fn library_of(driver: &str) -> String {
    match driver {
        // Our own packet socket driver needs only DPDK's mbuf pools.
        hw_profiles::PACKET_SOCKET => "mempool_ring".to_owned(),
        "net_e1000_em" | "net_e1000_igb" | "net_e1000_igb_vf" => "net_e1000".to_owned(),
        "net_ixgbe_vf" => "net_ixgbe".to_owned(),
        "net_virtio_user" => "net_virtio".to_owned(),
        "net_sfc_efx" => "net_sfc".to_owned(),
        _ => match driver.strip_suffix("_pci") {
            Some(name) if name.starts_with("net_") => name.to_owned(),
            Some(name) => format!("net_{name}"),
            None => driver.to_owned(),
        },
    }
}

/// Returns the newest plugin directory that contains a network driver, and the files in it.
fn plugins() -> Option<(PathBuf, Vec<String>)> {
    let libraries = ["/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/local/lib64"];
    let mut directories = Vec::new();
    for library in libraries.map(PathBuf::from) {
        let inner = fs::read_dir(&library).into_iter().flatten().flatten();
        for parent in inner.map(|entry| entry.path()).chain([library.clone()]) {
            let versions = fs::read_dir(parent.join("dpdk")).into_iter().flatten().flatten();
            directories.extend(versions.map(|entry| entry.path()));
        }
    }
    directories.sort();
    directories.into_iter().rev().find_map(|directory| {
        let entries = fs::read_dir(&directory).ok()?.flatten();
        let files: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        files.iter().any(|file| file.starts_with("librte_net_")).then_some((directory, files))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_build_omits_only_drivers_that_need_other_libraries() {
        for profile in hw_profiles::builtin() {
            let name = library_of(&profile.device.driver);
            let omitted = ["net_mlx4", "net_mlx5", "net_pcap"].contains(&name.as_str());
            assert_eq!(is_built_in(&name), !omitted, "{name}");
        }
    }

    #[test]
    fn every_profile_has_its_driver_plugin() {
        let (_, plugins) = plugins().expect("DPDK plugins should be installed; run scripts/setup");
        for profile in hw_profiles::builtin() {
            let file = format!("librte_{}.so", library_of(&profile.device.driver));
            assert!(plugins.iter().any(|plugin| plugin.starts_with(&file)), "{file}");
        }
    }
}
