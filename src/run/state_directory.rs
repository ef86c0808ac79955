//! The directory in which a node keeps its state across restarts.

use std::{
    env,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

/// Returns the path of a node's file. systemd sets `STATE_DIRECTORY` to a list of directories.
pub fn path(node: &str, name: &str) -> PathBuf {
    let listed = env::var_os("STATE_DIRECTORY").and_then(|list| env::split_paths(&list).next());
    let base = listed.filter(|path| !path.as_os_str().is_empty());
    base.unwrap_or_else(|| "/var/lib/holdfast".into()).join(node).join(name)
}

/// Replaces a file atomically and durably.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    // The node's directory may be new too.
    path.ancestors().skip(1).take(2).try_for_each(|directory| File::open(directory)?.sync_all())
}
