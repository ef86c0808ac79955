//! The Unix socket of the admin API.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use thiserror::Error;

const BACKLOG: i32 = 64;

#[derive(Debug, Error)]
pub enum BindError {
    #[error(
        "admin socket {0} is in use by another node; stop that node, or set a different [admin] socket in this node's \
         configuration"
    )]
    InUse(PathBuf),
    #[error(
        "{0} exists and is not a socket; move it, or set a different [admin] socket in the configuration"
    )]
    NotASocket(PathBuf),
    #[error(
        "admin socket path {0} exceeds the Unix socket limit of 107 bytes; set a shorter [admin] socket in the \
         configuration"
    )]
    TooLong(PathBuf),
    #[error(
        "cannot create admin socket {0}: permission denied; run the node as root, or set [admin] socket to a path in \
         a writable directory"
    )]
    Permission(PathBuf),
    #[error("cannot create admin socket {path}: {error}")]
    Other { path: PathBuf, error: io::Error },
}

/// A listening socket with mode 0600. The socket file is removed on drop.
#[derive(Debug)]
pub struct AdminSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl AdminSocket {
    /// Creates the socket and its parent directory. Replaces a stale socket file left by a dead process, but not one
    /// that a process is listening on.
    ///
    /// # Errors
    /// Returns an error that states the cause and the remedy if the socket cannot be created.
    pub fn bind(path: &Path) -> Result<AdminSocket, BindError> {
        let listener = remove_stale(path).and_then(|()| listen(path))?;
        Ok(AdminSocket { listener, path: path.to_owned() })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a nonblocking handle to the socket.
    pub fn listener(&self) -> io::Result<UnixListener> {
        let listener = self.listener.try_clone()?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        // The file may already have been removed.
        let _ = fs::remove_file(&self.path);
    }
}

/// Accepts connections, and creates the socket file again if it is deleted. A node without it could not be drained.
pub(crate) struct Listener {
    socket: AdminSocket,
    inner: tokio::net::UnixListener,
}

impl Listener {
    pub fn new(socket: AdminSocket) -> io::Result<Listener> {
        Ok(Listener { inner: tokio::net::UnixListener::from_std(socket.listener()?)?, socket })
    }

    fn restore(&mut self) -> Option<()> {
        self.socket.listener = listen(&self.socket.path).ok()?;
        self.inner = self.socket.listener().and_then(tokio::net::UnixListener::from_std).ok()?;
        Some(())
    }
}

impl axum::serve::Listener for Listener {
    type Io = tokio::net::UnixStream;
    type Addr = tokio::net::unix::SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            let accept = axum::serve::Listener::accept(&mut self.inner);
            if let Ok(accepted) = tokio::time::timeout(Duration::from_secs(1), accept).await {
                return accepted;
            }
            if !self.socket.path.exists() {
                self.restore();
            }
        }
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.inner.local_addr()
    }
}

fn remove_stale(path: &Path) -> Result<(), BindError> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata.map_err(|error| bind_error(path, error))?,
    };
    if !metadata.file_type().is_socket() {
        return Err(BindError::NotASocket(path.to_owned()));
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(BindError::InUse(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            fs::remove_file(path).map_err(|error| bind_error(path, error))
        }
        Err(error) => Err(bind_error(path, error)),
    }
}

fn listen(path: &Path) -> Result<UnixListener, BindError> {
    let address = SocketAddrUnix::new(path).map_err(|_| BindError::TooLong(path.to_owned()))?;
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).map_err(|error| bind_error(path, error))?;
    }
    let open = || -> Result<UnixListener, Errno> {
        let family = AddressFamily::UNIX;
        let socket =
            rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        // Linux creates the socket file with the mode of the unbound socket, so there is no window in which other users
        // could connect. This also avoids changing the umask, which all threads share.
        rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
        rustix::net::bind(&socket, &address)?;
        rustix::net::listen(&socket, BACKLOG)?;
        Ok(UnixListener::from(socket))
    };
    open().map_err(|errno| bind_error(path, errno.into()))
}

fn bind_error(path: &Path, error: io::Error) -> BindError {
    let path = path.to_owned();
    match error.kind() {
        io::ErrorKind::PermissionDenied => BindError::Permission(path),
        io::ErrorKind::AddrInUse => BindError::InUse(path),
        _ => BindError::Other { path, error },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn socket_is_owner_only_and_removed_on_drop() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/folder/a.sock");
        let socket = AdminSocket::bind(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        drop(socket);
        assert!(!path.exists());
    }

    #[test]
    fn rejects_live_socket_and_replaces_stale_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.sock");
        let first = UnixListener::bind(&path).unwrap();
        assert!(matches!(AdminSocket::bind(&path), Err(BindError::InUse(_))));
        drop(first);
        assert!(AdminSocket::bind(&path).is_ok());
    }

    #[test]
    fn never_removes_a_file_that_is_not_a_socket() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("precious");
        fs::write(&path, "data").unwrap();
        assert!(matches!(AdminSocket::bind(&path), Err(BindError::NotASocket(_))));
        assert_eq!(fs::read(&path).unwrap(), b"data");
        let long = directory.path().join("x".repeat(120));
        assert!(matches!(AdminSocket::bind(&long), Err(BindError::TooLong(_))));
    }
}
