//! `holdfast lab` and `holdfast try`: run a cluster on one machine using embedded scripts, without a source tree.

use std::{
    env,
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, ExitCode},
    thread,
};

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};
use tempfile::TempDir;

use crate::cli::LabArgs;

/// The embedded scripts and the files that they source.
const SCRIPTS: [(&str, &str); 20] = [
    ("lab", include_str!("../../../scripts/lab")),
    ("demo", include_str!("../../../scripts/demo")),
    ("report", include_str!("../../../scripts/report")),
    ("lib.sh", include_str!("../../../scripts/lib.sh")),
    ("clients.sh", include_str!("../../../scripts/clients.sh")),
    ("config.sh", include_str!("../../../scripts/config.sh")),
    ("servers.sh", include_str!("../../../scripts/servers.sh")),
    ("lab.d/config.sh", include_str!("../../../scripts/lab.d/config.sh")),
    ("lab.d/host.sh", include_str!("../../../scripts/lab.d/host.sh")),
    ("lab.d/memif.sh", include_str!("../../../scripts/lab.d/memif.sh")),
    ("lab.d/renumber.sh", include_str!("../../../scripts/lab.d/renumber.sh")),
    ("lab.d/report.sh", include_str!("../../../scripts/lab.d/report.sh")),
    ("lab.d/routed.sh", include_str!("../../../scripts/lab.d/routed.sh")),
    ("lab.d/tls.sh", include_str!("../../../scripts/lab.d/tls.sh")),
    ("lab.d/trouble.sh", include_str!("../../../scripts/lab.d/trouble.sh")),
    ("lab.d/trunk.sh", include_str!("../../../scripts/lab.d/trunk.sh")),
    ("lab.d/vdev.sh", include_str!("../../../scripts/lab.d/vdev.sh")),
    ("lab.d/replay-demo.sh", include_str!("../../../scripts/lab.d/replay-demo.sh")),
    ("lab.d/machines.sh", include_str!("../../../scripts/lab.d/machines.sh")),
    ("lab.d/tls-demo.sh", include_str!("../../../scripts/lab.d/tls-demo.sh")),
];

/// Runs `holdfast lab`.
pub fn lab(args: &LabArgs) -> anyhow::Result<ExitCode> {
    run("lab", &args.arguments)
}

/// Runs `holdfast try`.
pub fn demo(replay: bool, tls: bool, vdev: &str) -> anyhow::Result<ExitCode> {
    let option = replay.then_some("--replay").or(tls.then_some("--tls"));
    run("demo", &Vec::from_iter(option.into_iter().chain(["--vdev", vdev]).map(str::to_owned)))
}

/// Runs a script, pointing it at the binaries in the same directory as this executable.
fn run(name: &str, arguments: &[String]) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::new([SIGINT, SIGTERM]).context("cannot install signal handlers")?;
    let executable = env::current_exe().context("cannot determine the path of this executable")?;
    let programs = executable.parent().unwrap_or(Path::new("/"));
    let scripts = unpack().context("cannot write the lab scripts to /var/tmp")?;
    let mut script = Command::new("bash")
        .arg(scripts.path().join("scripts").join(name))
        .args(arguments)
        .env("HOLDFAST_BIN", programs)
        .spawn()
        .context("cannot run bash")?;
    // The script cleans up and sets the exit code. It receives Ctrl-C directly from the terminal.
    let process = Pid::from_child(&script);
    thread::spawn(move || {
        for _ in signals.forever().filter(|signal| *signal == SIGTERM) {
            let _ended = kill_process(process, Signal::TERM);
        }
    });
    let status = script.wait().context("cannot wait for bash")?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

/// Writes the scripts to a private temporary directory.
fn unpack() -> io::Result<TempDir> {
    let private = || Permissions::from_mode(0o700);
    // Some systems mount /tmp and /run with `noexec`.
    let directory = tempfile::Builder::new()
        .prefix("holdfast-scripts-")
        .permissions(private())
        .tempdir_in("/var/tmp")?;
    for (name, text) in SCRIPTS {
        let path = directory.path().join("scripts").join(name);
        fs::create_dir_all(path.parent().unwrap_or(directory.path()))?;
        fs::write(&path, text)?;
        fs::set_permissions(&path, private())?;
    }
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::SCRIPTS;

    #[test]
    fn every_file_that_a_script_sources_is_embedded() {
        let lines = SCRIPTS.iter().flat_map(|(_, text)| text.lines()).map(str::trim);
        for line in lines.filter(|line| line.starts_with(". ")) {
            assert!(
                SCRIPTS.iter().any(|(name, _)| line.ends_with(&format!("/{name}\""))),
                "{line}"
            );
        }
    }
}
