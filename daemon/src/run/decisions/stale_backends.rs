//! Converts `stale-backends.json`, in which releases up to 0.7.0 stored the marks of stale backends.

use anyhow::ensure;
use contract::decisions::{Record, Stamp, Writers};
use engine::addr::Endpoint;
use serde::{Deserialize, Serialize};

pub const NAME: &str = "stale-backends.json";
const VERSION: u16 = 1;

#[derive(Serialize, Deserialize)]
struct Backend {
    address: Endpoint,
    staleness: u32,
}

#[derive(Deserialize)]
struct Contents {
    version: u16,
    backends: Vec<Backend>,
    checksum: String,
}

pub fn convert(bytes: &[u8]) -> anyhow::Result<Record> {
    let Contents { version, backends, checksum } = serde_json::from_slice(bytes)?;
    ensure!(version == VERSION, "unknown version {version}");
    ensure!(checksum == super::file::checksum(&backends)?, "incorrect checksum");

    // A backend's staleness only rises, so the node that stopped last has the highest sum.
    let version = backends.iter().map(|backend| u64::from(backend.staleness)).sum();
    let marks =
        backends.iter().map(|backend| (backend.address.into(), backend.staleness)).collect();
    Ok(Record {
        stamp: Stamp { version, author: 0 },
        writers: Writers { marks, ..Writers::default() },
        ..Record::default()
    })
}
