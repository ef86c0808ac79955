//! Checks the permissions of secret files and the admin socket path.

use std::{
    os::unix::{fs::PermissionsExt, net::UnixStream},
    path::Path,
};

use super::finding::Report;
use crate::machine::FIX_COMMAND;
use crate::machine::system::{is_writable, nearest_existing};
use config::{Etcd, NodeConfig, Register};

const SOCKET: &str = "admin socket";
const KEYS: &str = "secrets";

/// Checks that files containing secrets are readable only by their owner. `file` is the configuration file.
pub fn secrets(file: &Path, config: &NodeConfig, report: &mut Report) {
    for (path, risk) in key_files(file, config) {
        key_file(path, risk, report);
    }
}

/// Returns the files that contain secrets, each with the risk of exposing it.
pub fn key_files<'a>(file: &'a Path, config: &'a NodeConfig) -> Vec<(&'a Path, &'static str)> {
    let mut files =
        vec![(file, "its secret protects sequence numbers and possibly all traffic between nodes")];
    let mut add = |path: Option<&'a Path>, risk| files.extend(path.map(|path| (path, risk)));
    add(config.key_source.file.as_deref(), "anyone with a key can act as a peer");
    if let Register::Etcd(Etcd { tls, password_file, .. }) = &config.register {
        let risk = "anyone with the password can choose the primary";
        add(password_file.as_deref(), risk);
        let identity = tls.as_ref().and_then(|tls| tls.identity.as_ref());
        let key = identity.map(|identity| identity.key.as_path());
        add(key, "anyone with the key can authenticate to etcd as this node");
    }
    files
}

fn key_file(path: &Path, risk: &str, report: &mut Report) {
    let shown = path.display();
    match path.metadata().map(|data| data.permissions().mode() & 0o077) {
        Ok(0) => report.ok(KEYS, format!("{shown} is readable only by its owner")),
        Ok(_) => {
            let message = format!("{shown} is readable by other users: {risk}");
            report.warn(KEYS, message, format!("chmod 600 {shown}"));
        }
        Err(error) => report.note(KEYS, format!("{shown}: {error}")),
    }
}

pub fn is_running(config: &NodeConfig) -> bool {
    UnixStream::connect(&config.admin_socket).is_ok()
}

/// Reports a problem that the node fixes at startup by `remedy`. It is an error only if the node is running.
pub fn report_fixed_at_startup(
    config: &NodeConfig,
    area: &'static str,
    problem: String,
    remedy: &str,
    report: &mut Report,
) {
    if is_running(config) {
        report.error(area, problem, FIX_COMMAND);
    } else {
        report.note(area, format!("{problem}; the node will {remedy} at startup"));
    }
}

/// Checks that the admin socket's directory is writable, or that a node is already listening on the socket.
pub fn admin_socket(config: &NodeConfig, report: &mut Report) {
    let socket = &config.admin_socket;
    let shown = socket.display();
    let directory = socket.parent().unwrap_or(Path::new("."));
    if is_running(config) {
        report.ok(SOCKET, format!("the node is running: holdfast status -s {shown}"));
        return;
    }
    if socket.exists() {
        report.note(SOCKET, format!("{shown} is a stale socket and will be replaced"));
    }
    let existing = nearest_existing(directory);
    if is_writable(existing) {
        report.ok(SOCKET, format!("{shown} can be created"));
    } else {
        let message = format!("{} is not writable by this user", existing.display());
        let fix = format!("install -d -m 0750 -o $(id -un) {}", directory.display());
        report.error(SOCKET, message, fix);
    }
}

#[cfg(test)]
mod tests {

    use super::super::finding::Severity;
    use super::*;

    #[test]
    fn key_readable_by_others_is_reported() {
        let key = tempfile::NamedTempFile::new().unwrap();
        for (mode, expected) in
            [(0o600, Severity::Ok), (0o640, Severity::Warning), (0o604, Severity::Warning)]
        {
            std::fs::set_permissions(key.path(), PermissionsExt::from_mode(mode)).unwrap();
            let mut report = Report::default();
            key_file(key.path(), "harm", &mut report);
            assert_eq!(report.findings[0].severity, expected, "{mode:o}");
        }
        let mut report = Report::default();
        key_file(Path::new("/nowhere"), "harm", &mut report);
        assert_eq!(report.findings[0].severity, Severity::Note);
    }
}
