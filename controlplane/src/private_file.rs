//! Files that only their owner can read. State files hold credentials, and captures hold the clients' data.

use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

const MODE: u32 = 0o600;

/// Opens a file for writing. It is private afterward, whether it is new or not, and whatever the umask is.
///
/// # Errors
/// Fails if the file cannot be opened, or belongs to another user.
pub fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options.write(true).mode(MODE).open(path)?;
    restrict(&file)?;
    Ok(file)
}

/// Like [`File::create`], for a private file.
///
/// # Errors
/// Fails if [`open`] does.
pub fn create(path: &Path) -> io::Result<File> {
    open(path, File::options().create(true).truncate(true))
}

/// Makes an open file private. A device or a pipe keeps its mode.
///
/// # Errors
/// Fails if the mode cannot be changed.
pub fn restrict(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.permissions().mode() & 0o077 == 0 {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(MODE))
}
