//! Shell completions and manual pages, made from the command line itself.

use std::{fs, path::PathBuf, process::ExitCode};

use anyhow::Context;
use clap::{Args, CommandFactory};

use super::Cli;
use crate::system;

/// Arguments of `completions`.
#[derive(Debug, Args)]
#[command(after_help = "Example: holdfast-perf completions bash \
    > /usr/share/bash-completion/completions/holdfast-perf")]
pub struct CompletionsArgs {
    /// The shell to print them for
    pub shell: clap_complete::Shell,
}

/// Arguments of `man`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  holdfast-perf man | man -l -\n  \
    holdfast-perf man /usr/local/share/man/man1")]
pub struct ManArgs {
    /// Folder for holdfast-perf.1, holdfast-perf-rpc.1 and so on
    pub dir: Option<PathBuf>,
}

/// `holdfast-perf completions`
///
/// # Errors
/// Standard output can't be written.
pub fn completions(args: &CompletionsArgs) -> anyhow::Result<ExitCode> {
    // Rendered first: the generator panics when its output is closed (`… | head`).
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "holdfast-perf", &mut text);
    system::print(&text).map(|()| ExitCode::SUCCESS)
}

/// `holdfast-perf man`
///
/// # Errors
/// The folder or standard output can't be written.
pub fn man(args: &ManArgs) -> anyhow::Result<ExitCode> {
    if let Some(dir) = &args.dir {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        clap_mangen::generate_to(Cli::command(), dir)
            .with_context(|| format!("cannot write manual pages into {}", dir.display()))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut text = Vec::new();
    clap_mangen::Man::new(Cli::command()).render(&mut text)?;
    system::print(&text).map(|()| ExitCode::SUCCESS)
}
