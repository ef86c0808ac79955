//! The file `configuration.json`, which tells a starting node whether its `node.toml` is outdated.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::UNIX_EPOCH,
};

use admin::Unavailable;
use anyhow::ensure;
use config::NodeConfig;
use controlplane::{FileStamp, History};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::state_directory;

const VERSION: u16 = 1;

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u16,
    #[serde(flatten)]
    history: History,
}

#[derive(Debug, Default)]
enum Written {
    #[default]
    Nothing,
    Stored(History),
    Failed,
}

#[derive(Debug)]
pub struct HistoryFile {
    path: PathBuf,
    written: Mutex<Written>,
}

/// Identifies the file at `path`, from which `file` was read. Unlike the modification time, the change time also
/// advances when an old copy is restored.
pub fn stamp(file: &NodeConfig, path: &Path) -> FileStamp {
    let changed_ms = fs::metadata(path)
        .map_or(0, |data| data.ctime().saturating_mul(1000) + data.ctime_nsec() / 1_000_000);
    FileStamp { digest: file.shared_digest(), changed_ms: changed_ms.try_into().unwrap_or(0) }
}

/// Identifies a file that is forced now. That counts as an edit, however old the file is.
pub fn forced_stamp(file: &NodeConfig) -> FileStamp {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    FileStamp { digest: file.shared_digest(), changed_ms: now.as_millis() as u64 }
}

impl HistoryFile {
    pub fn new(node: &str) -> HistoryFile {
        HistoryFile {
            path: state_directory::path(node, "configuration.json"),
            written: Mutex::default(),
        }
    }

    /// Returns the stored history. A node can run without it, so a problem is only appended to `warnings`.
    pub fn read(&self, warnings: &mut Vec<String>) -> History {
        let parse = || {
            let Some(bytes) = state_directory::read(&self.path)? else {
                return Ok(History::default());
            };
            let contents: Contents = serde_json::from_slice(&bytes)?;
            ensure!(contents.version == VERSION, "unknown version {}", contents.version);
            Ok(contents.history)
        };
        parse().unwrap_or_else(|error| {
            let path = self.path.display();
            warnings.push(format!(
                "cannot read {path}: {error}; treating this node's file as a new edit"
            ));
            History::default()
        })
    }

    /// Writes the history that `current` returns. It is fetched under a lock, so an older one never replaces a newer one.
    pub fn store(
        &self,
        current: impl FnOnce() -> Result<History, Unavailable>,
    ) -> Result<(), Unavailable> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let history = current()?;
        if matches!(&*written, Written::Stored(stored) if *stored == history) {
            return Ok(());
        }
        let bytes =
            serde_json::to_vec_pretty(&Contents { version: VERSION, history: history.clone() });
        let result = bytes
            .map_err(io::Error::from)
            .and_then(|bytes| state_directory::replace(&self.path, &bytes));
        if let (Err(error), false) = (&result, matches!(*written, Written::Failed)) {
            warn!(
                "cannot write {}: {error}; retrying, because this node may not notice an outdated file after a restart; \
                 make the directory writable, or set STATE_DIRECTORY to another one",
                self.path.display()
            );
        }
        *written = result.map_or(Written::Failed, |()| Written::Stored(history));
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn has_failed(&self) -> bool {
        matches!(*self.written.lock().unwrap_or_else(PoisonError::into_inner), Written::Failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The digest hashes the output of the `toml` crate. If that changed, an outdated file would count as a new edit.
    #[test]
    fn stored_history_still_identifies_the_outdated_file() {
        for release in ["0.5.0", "0.7.0"] {
            let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored").join(release);
            let (path, mut warnings) = (stored.join("outdated.toml"), Vec::new());
            let outdated = config::load(&path, &mut warnings).unwrap();
            assert_eq!(outdated.shared_digest(), 7_268_084_036_894_786_241, "{release}");

            let file =
                HistoryFile { path: stored.join("configuration.json"), written: Mutex::default() };
            let history = file.read(&mut warnings).at_start(stamp(&outdated, &path));
            assert!(warnings.is_empty(), "{release}: {warnings:?}");

            let newer = outdated.with_cluster(history.newer_source().unwrap(), true).unwrap();
            let edited = outdated.source.text().replace("port = 5432", "port = 6432");
            let expected = config::parse(&edited, &path, &mut warnings).unwrap();
            assert_eq!(newer.manifest().text(), expected.manifest().text(), "{release}");
        }
    }

    #[test]
    fn version_1_opens_and_a_damaged_file_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let file = HistoryFile {
            path: directory.path().join("configuration.json"),
            written: Mutex::default(),
        };
        let text = r#"{"version": 1, "generation": 9, "file_digest": 18446744073709551615, "file_generation": 5,
            "newer_source": "name = 'x'", "edit": null, "runs_file": false}"#;
        let (mut warnings, stamp) = (Vec::new(), FileStamp { digest: u64::MAX, changed_ms: 99 });
        fs::write(&file.path, text).unwrap();
        assert_eq!(file.read(&mut warnings).at_start(stamp).newer_source(), Some("name = 'x'"));
        fs::write(&file.path, &text[..40]).unwrap();
        assert_eq!((file.read(&mut warnings), warnings.len()), (History::default(), 1));
    }
}
