//! The directory in which a node keeps its state across restarts.

use std::{
    env,
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use controlplane::private_file;

/// Returns the path of a node's file. systemd sets `STATE_DIRECTORY` to a list of directories.
pub fn path(node: &str, name: &str) -> PathBuf {
    let listed = env::var_os("STATE_DIRECTORY").and_then(|list| env::split_paths(&list).next());
    let base = listed.filter(|path| !path.as_os_str().is_empty());
    base.unwrap_or_else(|| "/var/lib/holdfast".into()).join(node).join(name)
}

/// Returns the contents of a file, or `None` if it does not exist.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    // The contents are needed even if the disk has become read-only.
    let _unchanged = private_file::restrict(&file);

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// Replaces a file atomically and durably.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut file = private_file::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    // The node's directory may be new too.
    path.ancestors().skip(1).take(2).try_for_each(|directory| File::open(directory)?.sync_all())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn new_and_existing_files_become_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        replace(&path, b"text").unwrap();
        assert_eq!(mode(), 0o600);

        fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), b"text");
        assert_eq!(mode(), 0o600);
    }
}
