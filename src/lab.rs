//! `holdfast lab` and `holdfast try`: the scripts that make a cluster on one machine, without the sources.

use std::{
    env,
    fs::{self, DirBuilder, Permissions},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    thread,
};

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

use crate::cli::LabArgs;

/// The scripts that run, and what they read.
const SCRIPTS: [(&str, &str); 9] = [
    ("lab", include_str!("../scripts/lab")),
    ("demo", include_str!("../scripts/demo")),
    ("lib.sh", include_str!("../scripts/lib.sh")),
    ("clients.sh", include_str!("../scripts/clients.sh")),
    ("servers.sh", include_str!("../scripts/servers.sh")),
    ("lab.d/trouble.sh", include_str!("../scripts/lab.d/trouble.sh")),
    ("lab.d/trunk.sh", include_str!("../scripts/lab.d/trunk.sh")),
    ("replay-drill.d/demo.sh", include_str!("../scripts/replay-drill.d/demo.sh")),
    ("replay-drill.d/machines.sh", include_str!("../scripts/replay-drill.d/machines.sh")),
];

/// `holdfast lab`
///
/// # Errors
/// The scripts can't be written or run.
pub fn lab(args: &LabArgs) -> anyhow::Result<ExitCode> {
    run("lab", &args.arguments)
}

/// `holdfast try`
///
/// # Errors
/// The scripts can't be written or run.
pub fn demo(replay: bool) -> anyhow::Result<ExitCode> {
    run("demo", replay.then(|| "--replay".to_owned()).as_slice())
}

/// Runs a script with the programs that lie beside this one.
fn run(name: &str, arguments: &[String]) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::new([SIGINT, SIGTERM]).context("cannot catch signals")?;
    let executable = env::current_exe().context("cannot find out where this program is")?;
    let programs = executable.parent().unwrap_or(Path::new("/"));
    let scripts = Scripts::unpack()?;
    let mut script = Command::new("bash")
        .arg(scripts.0.join("scripts").join(name))
        .args(arguments)
        .env("HOLDFAST_BIN", programs)
        .spawn()
        .context("cannot run bash")?;
    // It cleans up, and sets the exit code. The terminal sends it Ctrl-C directly.
    let process = Pid::from_child(&script);
    thread::spawn(move || {
        for _ in signals.forever().filter(|signal| *signal == SIGTERM) {
            let _ended = kill_process(process, Signal::TERM);
        }
    });
    let status = script.wait().context("cannot wait for bash")?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

/// A folder with the scripts, for as long as one of them runs.
struct Scripts(PathBuf);

impl Scripts {
    fn unpack() -> anyhow::Result<Scripts> {
        // Programs may not be run from each system's /tmp or /run.
        let directory = PathBuf::from(format!("/var/tmp/holdfast-scripts-{}", std::process::id()));
        let context = || format!("cannot write the lab's scripts to {}", directory.display());
        // Nobody else can have made it, nor write into it.
        DirBuilder::new().mode(0o700).create(&directory).with_context(context)?;
        let scripts = Scripts(directory.clone());
        for (name, text) in SCRIPTS {
            let path = directory.join("scripts").join(name);
            fs::create_dir_all(path.parent().unwrap_or(&directory)).with_context(context)?;
            fs::write(&path, text).with_context(context)?;
            fs::set_permissions(&path, Permissions::from_mode(0o700)).with_context(context)?;
        }
        Ok(scripts)
    }
}

impl Drop for Scripts {
    fn drop(&mut self) {
        let _ignored = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::SCRIPTS;

    #[test]
    fn every_file_that_a_script_sources_is_embedded() {
        let lines = SCRIPTS.iter().flat_map(|(_, text)| text.lines()).map(str::trim);
        for line in lines.filter(|line| line.starts_with(". ")) {
            assert!(SCRIPTS.iter().any(|(name, _)| line.contains(name)), "{line}");
        }
    }
}
