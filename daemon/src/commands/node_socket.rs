//! Selects the admin socket that a command connects to.

use std::{
    collections::BTreeSet,
    env, fs,
    os::unix::{fs::FileTypeExt, net::UnixStream},
    path::{Path, PathBuf},
};

use admin::AdminClient;

use crate::{
    cli::{NodeArgs, SocketArgs},
    exit::{self, Failure},
};

const DIRECTORY: &str = "/run/holdfast";
const LINKS: &str = "/run/holdfast/by-file";

/// Returns the socket given on the command line or in `HOLDFAST_SOCKET`, or else the only socket that exists.
///
/// # Errors
/// Fails if no socket is specified and the default directory does not contain exactly one.
pub fn choose(args: &SocketArgs) -> Result<PathBuf, Failure> {
    match &args.socket {
        Some(socket) => Ok(socket.clone()),
        None => find_single_socket(Path::new(DIRECTORY)),
    }
}

/// Returns the socket of the node that a command is addressed to.
///
/// # Errors
/// Fails like [`choose`], or if the socket path cannot be determined from the configuration file.
pub fn for_node(args: &NodeArgs) -> Result<PathBuf, Failure> {
    match &args.config {
        // The file may have been edited since the node started, and may even be invalid.
        Some(file) => match configured(file) {
            Ok(socket) if is_alive(&socket) => Ok(socket),
            configured => started_with(file, Path::new(DIRECTORY)).map_or(configured, Ok),
        },
        None => choose(&args.socket),
    }
}

/// Returns the socket of the node on which to preview a file, which may be invalid or name another socket.
///
/// # Errors
/// Fails like [`choose`].
pub fn for_candidate(args: &NodeArgs) -> Result<PathBuf, Failure> {
    // As for any other command, the file takes precedence over the environment.
    let inherited = env::var_os("HOLDFAST_SOCKET").map(PathBuf::from);
    let is_explicit = args.socket.socket.is_some() && args.socket.socket != inherited;
    // A pipe can be read only once.
    let is_usable = !is_explicit && args.config.as_deref().is_some_and(Path::is_file);

    match is_usable.then(|| for_node(args)) {
        Some(Ok(socket)) if is_alive(&socket) => Ok(socket),
        Some(Ok(socket)) => choose(&args.socket).or(Ok(socket)),
        _ => choose(&args.socket),
    }
}

/// Reads the socket path from a configuration file. Other errors in the file are ignored, because they must not prevent
/// a switchover.
fn configured(file: &Path) -> Result<PathBuf, Failure> {
    let name = file.display().to_string();
    let failure = |problem: String| {
        let message = format!("{problem}\ncorrect the file, or specify the node's socket with -s");
        Failure { code: exit::PROBLEM, message }
    };
    let text = strict_toml::read_text(file).map_err(|error| failure(format!("{name}: {error}")))?;
    let value = |table, key| {
        strict_toml::lookup(&text, &name, table, key).map_err(|error| failure(error.to_string()))
    };

    if let Some(socket) = value("admin", "socket")? {
        return Ok(file.parent().unwrap_or(Path::new("")).join(socket));
    }
    let node = value("node", "name")?;
    let node = node.ok_or_else(|| failure(format!("{name}: node.name is missing")))?;
    Ok(Path::new(DIRECTORY).join(format!("{node}.sock")))
}

fn is_alive(socket: &Path) -> bool {
    admin::restart::is_running(socket) || UnixStream::connect(socket).is_ok()
}

/// Returns the sockets in `directory`, including those of nodes that are restarting.
fn sockets_in(directory: &Path) -> Vec<PathBuf> {
    let socket =
        |path: PathBuf| match path.metadata().is_ok_and(|data| data.file_type().is_socket()) {
            true => Some(path),
            false => admin::restart::socket_of(&path),
        };
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    Vec::from_iter(BTreeSet::from_iter(entries.filter_map(|entry| socket(entry.path()))))
}

/// Lets [`for_node`] find a socket outside the default directory, even after `file` has been edited.
pub fn remember(file: &Path, socket: &Path) -> std::io::Result<()> {
    let link = link_for(&std::path::absolute(file)?);
    let _absent = fs::remove_file(&link);
    if socket.parent() == Some(Path::new(DIRECTORY)) {
        return Ok(());
    }
    fs::create_dir_all(LINKS)?;
    std::os::unix::fs::symlink(std::path::absolute(socket)?, link)
}

fn link_for(file: &Path) -> PathBuf {
    Path::new(LINKS).join(blake3::hash(file.as_os_str().as_encoded_bytes()).to_string())
}

/// Returns the socket of the node whose command line has `file` as an absolute path.
fn started_with(file: &Path, directory: &Path) -> Option<PathBuf> {
    let file = std::path::absolute(file).ok()?;
    sockets_in(directory).into_iter().chain(fs::read_link(link_for(&file))).find(|socket| {
        let line = AdminClient::new(socket)
            .process_id()
            .and_then(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok());
        line.is_some_and(|line| {
            line.split(|byte| *byte == 0).any(|word| word == file.as_os_str().as_encoded_bytes())
        })
    })
}

fn find_single_socket(directory: &Path) -> Result<PathBuf, Failure> {
    let (shown, mut sockets) = (directory.display(), sockets_in(directory));
    // A killed node leaves a stale socket behind.
    if sockets.len() > 1 && sockets.iter().any(|socket| is_alive(socket)) {
        sockets.retain(|socket| is_alive(socket));
    }
    match sockets.as_slice() {
        [socket] => Ok(socket.clone()),
        [] => Err(Failure::unreachable(format!(
            "no running node found: {shown} contains no socket; start a node with `holdfast run`, or specify its \
             socket with -s; on a witness, use `systemctl status holdfast-witness` instead"
        ))),
        several => {
            let names: Vec<String> =
                several.iter().map(|socket| socket.display().to_string()).collect();
            let names = names.join(", ");
            Err(Failure::usage(format!("multiple nodes are running; select one with -s: {names}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::exit::{UNREACHABLE, USAGE};

    #[test]
    fn finds_socket_despite_other_config_errors() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("node.toml");
        let found = |text: &str| {
            fs::write(&file, text).unwrap();
            configured(&file).map_err(|failure| failure.message)
        };
        let named = "port = \"x\"\n[node]\nname = \"left\"\n";
        assert_eq!(found(named).unwrap(), Path::new("/run/holdfast/left.sock"));
        let relative = format!("{named}[admin]\nsocket = \"left.sock\"\n");
        assert_eq!(found(&relative).unwrap(), directory.path().join("left.sock"));
        assert!(found("[node]\n").unwrap_err().contains("node.name"));
        assert!(found("[node\n").unwrap_err().contains("node.toml:1: "));
        fs::remove_file(&file).unwrap();
        assert!(configured(&file).unwrap_err().message.contains("node.toml"));
    }

    #[test]
    fn selects_single_socket_and_rejects_ambiguity() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(find_single_socket(directory.path()).unwrap_err().code, UNREACHABLE);
        let a = directory.path().join("a.sock");
        let _a = UnixListener::bind(&a).unwrap();
        fs::write(directory.path().join("notes"), "no socket").unwrap();
        assert_eq!(find_single_socket(directory.path()).unwrap(), a);
        let b = UnixListener::bind(directory.path().join("b.sock")).unwrap();
        let failure = find_single_socket(directory.path()).unwrap_err();
        assert_eq!(failure.code, USAGE);
        assert!(failure.message.contains("b.sock"), "{}", failure.message);
        drop(b);
        assert_eq!(find_single_socket(directory.path()).unwrap(), a, "the stale socket is ignored");
    }
}
