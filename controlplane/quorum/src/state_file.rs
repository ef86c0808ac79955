//! Stores a voter's persistent state in the file `register.state`, which has two slots that are written alternately.
//!
//! A crash can corrupt only the slot that was being written, and the other slot still holds the previous state. The
//! file is allocated at its full size, so writes still succeed if the disk fills up later. The slot format is
//! little-endian: the magic, a sequence number (u64), the length (u32), the state, and a BLAKE3 hash of all of these.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use controlplane::private_file;
use rustix::fs::{FlockOperation, flock};
use thiserror::Error;

use crate::voter::Disk;

const NAME: &str = "register.state";
const MAGIC: [u8; 8] = *b"HFREGST1";
const SLOT_BYTES: usize = 64 * 1024;
const HEADER_BYTES: usize = 8 + 8 + 4;
const HASH_BYTES: usize = 32;
const MAX_STATE_BYTES: usize = SLOT_BYTES - HEADER_BYTES - HASH_BYTES;

#[derive(Debug, Error)]
pub enum StateError {
    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    #[error(
        "{} already exists; start without --init. To reinitialize the register, stop all voters, remove this file on \
         all of them, and start them",
        .0.display()
    )]
    Exists(PathBuf),
    #[error("{} is locked by another process; run only one instance of each voter", .0.display())]
    InUse(PathBuf),
    #[error("{} is corrupt; delete it, and this voter rejoins as a new one", .0.display())]
    Corrupt(PathBuf),
    #[error("cannot use {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// An open state file, locked for exclusive use by this process.
#[derive(Debug)]
pub struct StateFile {
    file: File,
    /// The sequence number of the most recently written slot.
    sequence: u64,
}

impl StateFile {
    /// Creates the file for a voter that has never voted, with `data` as its initial state.
    ///
    /// # Errors
    /// Returns an error if the file already exists or cannot be written.
    pub fn create(directory: &Path, data: &[u8]) -> Result<StateFile, StateError> {
        let path = directory.join(NAME);
        if path.exists() {
            return Err(StateError::Exists(path));
        }
        let write = || {
            fs::create_dir_all(directory)?;
            // Write to a temporary name first, so that a crash cannot leave a partial file.
            let temp_path = directory.join(format!("{NAME}.new"));
            let file = private_file::create(&temp_path)?;
            file.write_all_at(&vec![0; 2 * SLOT_BYTES], 0)?;
            let mut state = StateFile { file, sequence: 0 };
            state.save(data)?;
            state.file.sync_all()?;
            fs::rename(&temp_path, &path)?;
            File::open(directory)?.sync_all()
        };
        write().map_err(|source| StateError::Io { path: path.clone(), source })?;
        Ok(StateFile::open(directory)?.0)
    }

    /// Opens the file and returns it with the most recent valid state.
    ///
    /// # Errors
    /// Returns an error if the file is missing, locked, corrupt or unreadable.
    pub fn open(directory: &Path) -> Result<(StateFile, Vec<u8>), StateError> {
        let path = directory.join(NAME);
        let io_error = |source| StateError::Io { path: path.clone(), source };
        let file = match private_file::open(&path, File::options().read(true)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(StateError::Missing(path));
            }
            result => result.map_err(io_error)?,
        };
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Err(StateError::InUse(path));
        }
        let mut bytes = vec![0; 2 * SLOT_BYTES];
        file.read_exact_at(&mut bytes, 0).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => StateError::Corrupt(path.clone()),
            _ => io_error(error),
        })?;
        let slots = bytes.chunks(SLOT_BYTES).filter_map(read_slot);
        let newest = slots.max_by_key(|(sequence, _)| *sequence);
        let (sequence, data) = newest.ok_or_else(|| StateError::Corrupt(path.clone()))?;
        let mut state = StateFile { file, sequence };
        // After a failed write, the kernel may return data that is not on disk (fsync(2)). The voter will rely on this
        // data, so write it again.
        state.save(data).map_err(io_error)?;
        Ok((state, data.to_vec()))
    }
}

impl Disk for StateFile {
    fn save(&mut self, data: &[u8]) -> io::Result<()> {
        if data.len() > MAX_STATE_BYTES {
            let text = format!(
                "state of {} bytes exceeds the slot capacity of {MAX_STATE_BYTES} bytes",
                data.len()
            );
            return Err(io::Error::other(text));
        }
        let sequence = self.sequence + 1;
        let mut slot = Vec::with_capacity(HEADER_BYTES + data.len() + HASH_BYTES);
        slot.extend(MAGIC);
        slot.extend(sequence.to_le_bytes());
        slot.extend((data.len() as u32).to_le_bytes());
        slot.extend(data);
        slot.extend(blake3::hash(&slot).as_bytes());
        let offset = (sequence % 2) * SLOT_BYTES as u64;
        self.file.write_all_at(&slot, offset)?;
        self.file.sync_data()?;
        self.sequence = sequence;
        Ok(())
    }
}

/// Returns the sequence number and state in a slot, or `None` if the slot is invalid.
fn read_slot(slot: &[u8]) -> Option<(u64, &[u8])> {
    let (magic, rest) = slot.split_first_chunk::<8>()?;
    let (sequence, rest) = rest.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let length = u32::from_le_bytes(*length) as usize;
    let data = rest.get(..length)?;
    let hash = rest.get(length..length + HASH_BYTES)?;
    let expected = blake3::hash(&slot[..HEADER_BYTES + length]);
    (*magic == MAGIC && expected.as_bytes() == hash)
        .then_some((u64::from_le_bytes(*sequence), data))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopening_returns_the_latest_state() {
        let directory = tempfile::tempdir().unwrap();
        assert!(matches!(StateFile::open(directory.path()), Err(StateError::Missing(_))));
        let mut state = StateFile::create(directory.path(), b"first").unwrap();
        for text in ["second", "third, and longer", "4"] {
            state.save(text.as_bytes()).unwrap();
            let in_use = StateFile::open(directory.path());
            assert!(matches!(in_use, Err(StateError::InUse(_))));
            drop(state);
            let (reopened, data) = StateFile::open(directory.path()).unwrap();
            assert_eq!(data, text.as_bytes());
            state = reopened;
        }
        assert!(state.save(&vec![0; MAX_STATE_BYTES + 1]).is_err());
        let again = StateFile::create(directory.path(), b"");
        assert!(matches!(again, Err(StateError::Exists(_))));
    }

    #[test]
    fn open_rewrites_the_loaded_state() {
        let directory = tempfile::tempdir().unwrap();
        let state = StateFile::create(directory.path(), b"kept").unwrap();
        let written = state.sequence;
        drop(state);
        assert_eq!(StateFile::open(directory.path()).unwrap().0.sequence, written + 1);
    }

    #[test]
    fn torn_write_preserves_the_previous_state() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(NAME);
        drop(StateFile::create(directory.path(), b"kept").unwrap());
        let (mut state, _) = StateFile::open(directory.path()).unwrap();
        let before = fs::read(&path).unwrap();
        state.save(b"torn").unwrap();
        drop(state);
        let after = fs::read(&path).unwrap();
        let changed: Vec<usize> =
            (0..after.len()).filter(|offset| after[*offset] != before[*offset]).collect();
        // Try every prefix of the write that could have reached the disk.
        for torn_at in &changed[1..] {
            let mut torn = after.clone();
            torn[*torn_at..].copy_from_slice(&before[*torn_at..]);
            fs::write(&path, torn).unwrap();
            assert_eq!(StateFile::open(directory.path()).unwrap().1, b"kept", "torn at {torn_at}");
        }
        fs::write(&path, vec![0; 2 * SLOT_BYTES]).unwrap();
        assert!(matches!(StateFile::open(directory.path()), Err(StateError::Corrupt(_))));
    }
}
