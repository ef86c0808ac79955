//! The file `stale-backends.json`.

use std::{
    env,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{anyhow, ensure};
use engine::{addr::Endpoint, shard::Staleness};
use serde::{Deserialize, Serialize};

const VERSION: u16 = 1;

/// The staleness of one backend, as it is stored and as it is reported to a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub address: Endpoint,
    staleness: u32,
}

impl Record {
    pub fn new(address: Endpoint, staleness: Staleness) -> Record {
        Record { address, staleness: staleness.bits() }
    }

    pub fn staleness(&self) -> Staleness {
        Staleness::from_bits(self.staleness)
    }
}

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u16,
    backends: Vec<Record>,
    checksum: String,
}

/// Returns the path of a node's file. systemd sets `STATE_DIRECTORY` to a list of directories.
pub fn path(node: &str) -> PathBuf {
    let listed = env::var_os("STATE_DIRECTORY").and_then(|list| env::split_paths(&list).next());
    let base = listed.filter(|path| !path.as_os_str().is_empty());
    base.unwrap_or_else(|| "/var/lib/holdfast".into()).join(node).join("stale-backends.json")
}

fn checksum(records: &[Record]) -> serde_json::Result<String> {
    Ok(blake3::hash(&serde_json::to_vec(records)?).to_string())
}

/// Returns the records in the file, or none if it does not exist.
pub fn read(path: &Path) -> anyhow::Result<Vec<Record>> {
    let parse = || {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            bytes => bytes?,
        };
        let contents: Contents = serde_json::from_slice(&bytes)?;
        ensure!(contents.version == VERSION, "unknown version {}", contents.version);
        ensure!(contents.checksum == checksum(&contents.backends)?, "incorrect checksum");
        Ok(contents.backends)
    };
    parse().map_err(|error| {
        anyhow!(
            "cannot read the marks of stale backends from {}: {error}; copy the file from another node, or delete it \
             if another node is running or all backends have the same data",
            path.display()
        )
    })
}

/// Replaces the file atomically and durably.
pub fn write(path: &Path, records: &[Record]) -> anyhow::Result<()> {
    let replace = || -> io::Result<()> {
        let contents =
            Contents { version: VERSION, backends: records.into(), checksum: checksum(records)? };
        let temporary = path.with_extension("new");
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = File::create(&temporary)?;
        file.write_all(&serde_json::to_vec_pretty(&contents)?)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        // The node's directory may be new too.
        path.ancestors().skip(1).take(2).try_for_each(|directory| File::open(directory)?.sync_all())
    };
    replace().map_err(|error| {
        anyhow!(
            "cannot store the marks of stale backends in {}: {error}; make the directory writable, or set \
             STATE_DIRECTORY to another one",
            path.display()
        )
    })
}
