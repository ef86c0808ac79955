//! The file `decisions.json`, which has each group's record of decisions.

use std::{fs, io, path::PathBuf};

use anyhow::{anyhow, ensure};
use controlplane::decisions::Stored;
use serde::{Deserialize, Serialize};

use super::stale_backends;
use crate::run::state_directory;

const NAME: &str = "decisions.json";
const VERSION: u16 = 1;

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u16,
    groups: Vec<Stored>,
    checksum: String,
}

#[derive(Debug)]
pub struct DecisionsFile {
    path: PathBuf,
    pub groups: Vec<Stored>,
}

pub(super) fn checksum(value: &impl Serialize) -> serde_json::Result<String> {
    Ok(blake3::hash(&serde_json::to_vec(value)?).to_string())
}

fn parse(bytes: &[u8]) -> anyhow::Result<Vec<Stored>> {
    let contents: Contents = serde_json::from_slice(bytes)?;
    ensure!(contents.version == VERSION, "unknown version {}", contents.version);
    ensure!(contents.checksum == checksum(&contents.groups)?, "incorrect checksum");
    Ok(contents.groups)
}

impl DecisionsFile {
    /// Reads a node's file, and returns one record for each of its `groups`.
    ///
    /// # Errors
    /// Fails if the file exists, but is unreadable or damaged.
    pub fn open(node: &str, groups: usize) -> anyhow::Result<DecisionsFile> {
        DecisionsFile::at(state_directory::path(node, NAME), groups)
    }

    fn at(path: PathBuf, count: usize) -> anyhow::Result<DecisionsFile> {
        // This release deletes the earlier file, so it is the newer one if both exist.
        let earlier = path.with_file_name(stale_backends::NAME);
        let source = if earlier.exists() { &earlier } else { &path };

        let read = || match state_directory::read(source)? {
            None => Ok(Vec::new()),
            Some(bytes) if *source == path => parse(&bytes),
            Some(bytes) => {
                Ok(vec![Stored { record: stale_backends::convert(&bytes)?, is_sole: false }])
            }
        };
        // A node without decisions needs no access to the directory.
        let mut groups = if source.exists() { read() } else { Ok(Vec::new()) }.map_err(|error| {
            anyhow!(
                "cannot read the decisions about backends from {}: {error}; delete the file, and this node will get \
                 them from its peers",
                source.display()
            )
        })?;

        // A new group starts with the decisions of the first.
        groups.resize(count, groups.first().cloned().unwrap_or_default());
        Ok(DecisionsFile { path, groups })
    }

    /// Replaces the file atomically and durably.
    pub fn write(&self) -> anyhow::Result<()> {
        let replace = || -> io::Result<()> {
            let checksum = checksum(&self.groups)?;
            let contents = Contents { version: VERSION, groups: self.groups.clone(), checksum };
            state_directory::replace(&self.path, &serde_json::to_vec_pretty(&contents)?)?;

            let earlier = self.path.with_file_name(stale_backends::NAME);
            if earlier.exists() {
                fs::remove_file(earlier)?;
                self.path
                    .parent()
                    .map_or(Ok(()), |directory| fs::File::open(directory)?.sync_all())?;
            }
            Ok(())
        };
        replace().map_err(|error| {
            anyhow!(
                "cannot store the decisions about backends in {}: {error}; make the directory writable, or set \
                 STATE_DIRECTORY to another one",
                self.path.display()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use contract::decisions::Record;
    use engine::shard::{ReplayCause, Staleness};

    use super::*;

    /// Copies a stored file to an empty directory, and returns the path of `decisions.json` there.
    fn install(directory: &Path, release: &str, name: &str) -> PathBuf {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored");
        fs::copy(stored.join(release).join(name), directory.join(name)).unwrap();
        directory.join(NAME)
    }

    #[test]
    fn stored_file_opens() {
        let directory = tempfile::tempdir().unwrap();
        let groups = DecisionsFile::at(install(directory.path(), "0.8.0", NAME), 1).unwrap().groups;
        let Record { stamp, base, writers, commands } = &groups[0].record;

        assert_eq!((stamp.version, base.map(|base| base.author)), (65_538, Some(stamp.author)));
        let writer = writers.pools["mysql"].writer.as_ref().unwrap();
        assert_eq!(format!("{} {}", writer.backend, writer.address), "s2 192.0.2.22:6379");
        let causes = writers.marks.values().map(|bits| Staleness::from_bits(*bits).cause());
        assert_eq!(Vec::from_iter(causes), [Some(ReplayCause::Refused), None]);
        let weights = commands.all().iter().map(|command| command.weight.map(|weight| weight.set));
        assert_eq!(Vec::from_iter(weights), [Some(5), None]);
    }

    #[test]
    fn stored_marks_are_converted_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = install(directory.path(), "0.4.0", stale_backends::NAME);
        DecisionsFile::at(path.clone(), 2).unwrap().write().unwrap();
        assert!(!directory.path().join(stale_backends::NAME).exists());

        let groups = DecisionsFile::at(path, 2).unwrap().groups;
        let marks = &groups[1].record.writers.marks;
        let addresses = Vec::from_iter(marks.keys().map(ToString::to_string));
        let marks = Vec::from_iter(marks.values().copied().map(Staleness::from_bits));
        assert_eq!(addresses, ["10.77.0.10:9000", "10.77.0.10:9001"]);
        assert_eq!(
            (marks[0].cause(), marks[1]),
            (Some(ReplayCause::ActiveLost), Staleness::WRITTEN)
        );
        assert_eq!(groups[0], groups[1]);
    }

    #[test]
    fn damaged_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = install(directory.path(), "0.4.0", stale_backends::NAME);
        DecisionsFile::at(path.clone(), 1).unwrap().write().unwrap();

        let text = fs::read_to_string(&path).unwrap();
        for damaged in ["", &text[..text.len() / 2], &text.replacen("9000", "9002", 1)] {
            fs::write(&path, damaged).unwrap();
            let error = DecisionsFile::at(path.clone(), 1).unwrap_err().to_string();
            assert!(error.contains(path.to_str().unwrap()) && error.contains("delete"), "{error}");
        }
    }

    #[test]
    fn unusable_directory_fails_only_a_write() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let decisions = DecisionsFile::at(file.path().join(NAME), 1).unwrap();
        assert!(decisions.write().unwrap_err().to_string().contains("STATE_DIRECTORY"));
    }
}
