//! The file `stale-backends.json`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{anyhow, ensure};
use engine::{addr::Endpoint, shard::Staleness};
use serde::{Deserialize, Serialize};

use crate::run::state_directory;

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

pub fn path(node: &str) -> PathBuf {
    state_directory::path(node, "stale-backends.json")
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
        state_directory::replace(path, &serde_json::to_vec_pretty(&contents)?)
    };
    replace().map_err(|error| {
        anyhow!(
            "cannot store the marks of stale backends in {}: {error}; make the directory writable, or set \
             STATE_DIRECTORY to another one",
            path.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use engine::shard::ReplayCause;

    use super::*;

    #[test]
    fn stored_file_opens() {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored");
        let records = read(&stored.join("0.4.0/stale-backends.json")).unwrap();

        let addresses = Vec::from_iter(records.iter().map(|record| record.address.to_string()));
        assert_eq!(addresses, ["10.77.0.10:9000", "10.77.0.10:9001"]);
        assert_eq!(records[0].staleness().cause(), Some(ReplayCause::ActiveLost));
        assert_eq!(records[1].staleness(), Staleness::WRITTEN);
    }
}
