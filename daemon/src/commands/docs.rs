//! Shell completions and manual pages, generated from the command-line definition.

use std::{fs, io::Write, process::ExitCode};

use anyhow::Context;
use clap::CommandFactory;

use crate::cli::{Cli, CompletionsArgs, ManArgs};
use crate::output;

/// Runs `holdfast completions`, which prints a shell completion script.
pub fn completions(args: &CompletionsArgs) -> anyhow::Result<ExitCode> {
    // The generator panics if it cannot write.
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "holdfast", &mut text);
    output::stdout().write_all(&text)?;
    Ok(ExitCode::SUCCESS)
}

/// Runs `holdfast man`, which prints the manual page or writes all pages to a directory.
pub fn man(args: &ManArgs) -> anyhow::Result<ExitCode> {
    if let Some(dir) = &args.dir {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        clap_mangen::generate_to(Cli::command(), dir)
            .with_context(|| format!("cannot write manual pages to {}", dir.display()))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut text = Vec::new();
    clap_mangen::Man::new(Cli::command()).render(&mut text)?;
    output::stdout().write_all(&text)?;
    Ok(ExitCode::SUCCESS)
}
