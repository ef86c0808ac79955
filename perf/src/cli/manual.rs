//! Shell completions and manual pages, generated from the command-line definition.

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
    /// Shell to generate completions for
    pub shell: clap_complete::Shell,
}

/// Arguments of `man`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  holdfast-perf man | man -l -\n  \
    holdfast-perf man /usr/local/share/man/man1")]
pub struct ManArgs {
    /// Output directory for holdfast-perf.1, holdfast-perf-rpc.1 and so on
    pub dir: Option<PathBuf>,
}

/// Runs `holdfast-perf completions`.
///
/// # Errors
/// Fails if writing to standard output fails.
pub fn completions(args: &CompletionsArgs) -> anyhow::Result<ExitCode> {
    // Render into a buffer first, because the generator panics if its output is closed (`… | head`).
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "holdfast-perf", &mut text);
    system::print(&text).map(|()| ExitCode::SUCCESS)
}

/// Runs `holdfast-perf man`.
///
/// # Errors
/// Fails if writing to the directory or to standard output fails.
pub fn man(args: &ManArgs) -> anyhow::Result<ExitCode> {
    if let Some(dir) = &args.dir {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        clap_mangen::generate_to(Cli::command(), dir)
            .with_context(|| format!("cannot write manual pages to {}", dir.display()))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut text = Vec::new();
    clap_mangen::Man::new(Cli::command()).render(&mut text)?;
    system::print(&text).map(|()| ExitCode::SUCCESS)
}
