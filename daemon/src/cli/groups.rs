//! Lists the commands under headings in the main help, which clap cannot do by itself.

use clap::{Command, CommandFactory, FromArgMatches};

use super::Cli;

const GROUPS: [(&str, &[&str]); 6] = [
    ("Set up", &["init", "check", "doctor", "profiles"]),
    ("Run", &["run", "witness"]),
    ("Inspect", &["status", "top", "conns", "events", "capture"]),
    (
        "Operate",
        &[
            "reload",
            "backends",
            "disconnect",
            "sticky",
            "keys",
            "switchover",
            "drain",
            "undrain",
            "promote",
            "upgrade-check",
        ],
    ),
    ("Try on one machine", &["try", "lab"]),
    ("Shell integration", &["completions", "man"]),
];

/// Parses the command line, or exits with the help or an error.
pub fn parse() -> Cli {
    let command = Cli::command();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{}\n{{options}}{{after-help}}",
        listing(&command),
        heading(&command, "Options"),
    );

    let mut command = command.help_template(template);
    let matches = command.get_matches_mut();
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit())
}

fn listing(all: &Command) -> String {
    let mut text = String::new();
    for (title, names) in GROUPS {
        // A command with only these subcommands lets clap align and wrap their summaries.
        let members = names.iter().filter_map(|name| all.find_subcommand(name));
        let summaries =
            members.enumerate().map(|(order, member)| member.clone().display_order(order));
        let mut group = Command::new("group")
            .subcommands(summaries)
            .disable_help_subcommand(true)
            .help_template("{subcommands}");
        text += &format!("{}\n{}\n", heading(all, title), group.render_help().ansi());
    }
    text
}

fn heading(command: &Command, title: &str) -> String {
    let style = command.get_styles().get_header();
    format!("{style}{title}:{style:#}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut expected = Vec::from_iter(visible.map(Command::get_name));
        let mut listed = GROUPS.map(|(_, names)| names).concat();

        expected.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, expected);
    }
}
