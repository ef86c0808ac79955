//! Checks for the DPDK libraries and the drivers that EAL loads as plugins.

use std::{fs, path::PathBuf};

use super::finding::Report;
use config::NodeConfig;

const AREA: &str = "dpdk";
const INSTALL: &str = "apt-get install librte-meta-net librte-meta-bus librte-meta-mempool";

/// Checks that the plugin directory contains the base drivers and those that this node's profiles require.
pub fn libraries(config: Option<&NodeConfig>, report: &mut Report) {
    let Some((directory, plugins)) = plugins() else {
        report.error(AREA, "cannot find the DPDK driver directory", INSTALL);
        return;
    };
    report.ok(AREA, format!("{} driver files in {}", plugins.len(), directory.display()));
    let mut required = vec!["mempool_ring".to_owned(), "bus_vdev".to_owned()];
    for profile in config.iter().flat_map(|config| config.profiles.iter()) {
        let library = library_of(&profile.device.driver);
        if !required.contains(&library) {
            required.push(library);
        }
    }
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
    fn every_profile_has_its_driver_plugin() {
        let (_, plugins) = plugins().expect("DPDK plugins should be installed; run scripts/setup");
        for profile in hw_profiles::builtin() {
            let file = format!("librte_{}.so", library_of(&profile.device.driver));
            assert!(plugins.iter().any(|plugin| plugin.starts_with(&file)), "{file}");
        }
    }
}
