//! Generates `docs/commands.md` from the help of each command.

use std::process::Command;

use harness::stdout_of;

use crate::page;
use crate::source::between;

fn help(words: &[&str]) -> String {
    // Without a terminal, the help has 100 columns, unless COLUMNS is set.
    stdout_of(
        Command::new(env!("CARGO_BIN_EXE_holdfast"))
            .env_remove("COLUMNS")
            .env_remove("HOLDFAST_SOCKET")
            .args(words),
    )
}

/// Formats a command's description as prose, and the rest of its help as a compact block.
fn section(name: &str) -> String {
    let text = help(&["help", name]);
    let (description, usage) = text.split_at(text.find("Usage: ").expect(name));
    let (summary, details) = description.split_once("\n\n").expect(name);

    let is_common = |line: &str| {
        let starts = ["-h, --help", "Print help", "-V, --version", "Print version"];
        starts.iter().any(|start| line.trim_start().starts_with(start))
    };
    let mut block = String::new();
    for line in usage.lines().filter(|line| !line.trim().is_empty() && !is_common(line)) {
        let is_heading =
            line.ends_with(':') && !line.starts_with(' ') || line.starts_with("Exits ");
        block += &format!("{}{line}\n", if is_heading { "\n" } else { "" });
    }

    format!(
        "### {name}\n\n{summary}.\n\n{details}```text\n{}```\n\n",
        block.replace("Options:\n\n", "")
    )
}

#[test]
fn command_reference_is_current() {
    let main = help(&["--help"]);
    let mut text = String::new();
    for line in between(&main, "<COMMAND>\n", "\nOptions:\n").unwrap().lines() {
        match line.strip_prefix("  ") {
            Some(entry) if entry.starts_with(' ') => {}
            Some(entry) => text += &section(entry.split(' ').next().unwrap()),
            None => text.extend(line.strip_suffix(':').map(|group| format!("## {group}\n\n"))),
        }
    }

    let (_, codes) = main.split_once("Exit codes:\n").unwrap();
    page::check("docs/commands.md", &format!("{text}## Exit codes\n\n```text\n{codes}\n```"));
}
