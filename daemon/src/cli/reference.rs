//! The commands that print reference material.

use std::path::PathBuf;

use clap::Args;

/// List the hardware profiles and this machine's NICs, or show one profile
///
/// A profile contains the settings for one type of NIC: EAL arguments, queues, offloads, idle strategy and timers. To
/// override individual values, put them in a file and set node.profile_file to its path.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast profiles
  holdfast profiles packet_socket
  holdfast profiles net_tap
  holdfast profiles --json | jq '.[] | {name, timers}'")]
pub struct ProfilesArgs {
    /// Profile to show as TOML, by its name or its driver's
    pub name: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast completions bash > /usr/share/bash-completion/completions/holdfast
  holdfast completions zsh > /usr/local/share/zsh/site-functions/_holdfast
  holdfast completions fish > ~/.config/fish/completions/holdfast.fish")]
pub struct CompletionsArgs {
    /// Shell to generate completions for
    pub shell: clap_complete::Shell,
}

/// Print the man page, or write one page per command to a directory
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast man | man -l -
  holdfast man /usr/local/share/man/man1")]
pub struct ManArgs {
    /// Output directory for holdfast.1, holdfast-run.1 and so on
    pub dir: Option<PathBuf>,
}
