//! Verifies that the commands and flags in the manual exist. It only reads their help, and runs none of them.

use std::{fs, process::Command};

use harness::{stdout_of, tool_path};

use crate::markdown::{code_blocks, manual, prose};
use crate::page::read;
use crate::source::between;

/// Returns the command lines of a page with their locations: its shell blocks, prompts and code spans.
fn command_lines(path: &str) -> Vec<(String, String)> {
    let text = prose(&read(path)).collect::<Vec<_>>().join(" ");
    let spans = text.split('`').skip(1).step_by(2);
    let mut found: Vec<_> = spans.map(|span| (path.into(), span.into())).collect();
    for block in code_blocks(path) {
        let prompt = match &*block.language {
            "sh" => "",
            "console" => "$ ",
            _ => continue,
        };
        let joined = block.text.replace("\\\n", " ");
        let lines = joined.lines().filter_map(|line| line.strip_prefix(prompt));
        found.extend(lines.map(|line| (block.location.clone(), line.into())));
    }
    found
}

/// Splits a line into simple commands. Quoted text counts as a command too, because it may be passed to a shell.
fn simple_commands(line: &str) -> Vec<String> {
    let code = line.split(" #").next().unwrap();
    let parts = || code.split(['\'', '"']);
    let unquoted = parts().step_by(2).collect::<Vec<_>>().join("QUOTED");
    let texts = parts().skip(1).step_by(2).chain([&*unquoted]);
    texts
        .flat_map(|text| text.split(['|', '&', ';', '(', ')', '<', '>']))
        .map(String::from)
        .collect()
}

fn has_word(text: &str, word: &str) -> bool {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '-').any(|other| other == word)
}

/// Returns the name of a flag without its value.
fn flag(word: &str) -> Option<&str> {
    let is_flag = word.starts_with('-') && word.contains(char::is_alphabetic);
    word.split('=').next().filter(|_| is_flag)
}

/// Checks the arguments of a program against its help, which `command` selects.
fn check_program(command: &[&str], arguments: &[&str]) -> Result<(), String> {
    let help = stdout_of(Command::new(tool_path(command[0])).args(&command[1..]).arg("--help"));
    let subcommands = between(&help, "<COMMAND>\n", "\nOptions:\n");
    let positional = between(&help, "\nArguments:\n", "\nOptions:\n").unwrap_or_default();
    let actions = positional.split_once("ossible values:").unwrap_or_default().1;
    let options = help.lines().map(str::trim_start).filter(|line| line.starts_with('-'));
    let options: Vec<_> = options.filter_map(|line| line.split("  ").next()).collect();
    for (index, word) in arguments.iter().enumerate() {
        let rest = &arguments[index + 1..];
        match (flag(word), subcommands) {
            // `holdfast-perf failover` takes another subcommand.
            _ if *word == "--" => return check_program(&command[..1], rest),
            (Some(flag), _) if !options.iter().any(|option| has_word(option, flag)) => {
                return Err(format!("`{}` has no flag {flag}", command.join(" ")));
            }
            (None, Some(_)) if *word == "lab" => return check_script("scripts/lab", rest),
            (None, Some(list))
                if list.lines().any(|line| line.starts_with(&format!("  {word} "))) =>
            {
                return check_program(&[command, &[word]].concat(), rest);
            }
            // Anything else is a placeholder.
            (None, Some(_)) if word.starts_with(char::is_lowercase) => {
                return Err(format!("`{}` has no command {word}", command.join(" ")));
            }
            (None, None) if index == 0 && !actions.is_empty() && !has_word(actions, word) => {
                return Err(format!("`{}` has no action {word}", command.join(" ")));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks that a script exists, and that it or its parts mention each flag.
fn check_script(path: &str, arguments: &[&str]) -> Result<(), String> {
    let file = crate::page::in_repo(path);
    if !file.exists() {
        return Err(format!("{path} does not exist"));
    }
    let parts = fs::read_dir(file.with_extension("d")).into_iter().flatten();
    let files = parts.map(|part| part.unwrap().path()).chain([file]);
    let source: String = files.filter_map(|file| fs::read_to_string(file).ok()).collect();
    if path == "scripts/drill" {
        let is_default =
            arguments.first().is_some_and(|word| flag(word).is_some() && *word != "--help");
        return check_program(
            if is_default { &["drill", "failover"] } else { &["drill"] },
            arguments,
        );
    }
    // The remaining words of `lab exec` belong to another program.
    let own = arguments.iter().take_while(|word| **word != "exec");
    let missing = own.filter_map(|word| flag(word)).find(|flag| !has_word(&source, flag));
    missing.map_or(Ok(()), |flag| Err(format!("{path} has no flag {flag}")))
}

/// Returns `None` if the command is not one of ours.
fn check(words: &[&str]) -> Option<Result<(), String>> {
    match words {
        ["ssh" | "timeout", _, rest @ ..]
        | ["sudo" | "watch" | "until" | "if" | "do", rest @ ..] => check(rest),
        [assignment, rest @ ..] if assignment.contains('=') => check(rest),
        [program @ ("holdfast" | "holdfast-perf" | "holdfast-probe"), rest @ ..] => {
            Some(check_program(&[program], rest))
        }
        [path, rest @ ..] => {
            let path = path.trim_start_matches("./");
            path.starts_with("scripts/").then(|| check_script(path, rest))
        }
        [] => None,
    }
}

fn results(line: &str) -> Vec<Result<(), String>> {
    let commands = simple_commands(line);
    commands
        .iter()
        .filter_map(|command| check(&Vec::from_iter(command.split_whitespace())))
        .collect()
}

#[test]
#[ignore = "needs the programs of other packages; run scripts/test --lab"]
fn commands_and_flags_exist() {
    let (mut checked, mut failures) = (0, Vec::new());
    for (location, line) in manual().iter().flat_map(|path| command_lines(path)) {
        for result in results(&line) {
            checked += 1;
            failures.extend(result.err().map(|error| format!("{location}: {error}")));
        }
    }
    assert!(checked >= 100, "found only {checked} commands");
    assert!(failures.is_empty(), "invalid commands:\n{}", failures.join("\n"));
}

#[test]
#[ignore = "needs the programs of other packages; run scripts/test --lab"]
fn wrong_commands_and_flags_are_found() {
    for line in [
        "holdfast state",
        "ssh root@left holdfast drain --wait=5 --force",
        "ssh left 'holdfast status -x' | cat",
        "holdfast keys rotate",
        "holdfast backends remove web/web1",
        "holdfast lab up --large",
        "holdfast-perf failover --command 'kill 7' -- rpc --down",
        "./scripts/demonstration",
        "LAB_DIR=/lab scripts/drill --round 2",
    ] {
        assert!(results(line).iter().any(Result::is_err), "{line}");
    }
}
