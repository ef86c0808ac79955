//! Output that tolerates a closed pipe (`… | head`), so that a run still ends with its own exit code and its files.

use std::fmt::Display;
use std::io::{self, Write};

use anyhow::Context;

/// Writes to standard output.
///
/// # Errors
/// Fails if the output cannot be written for any reason other than a closed pipe.
pub fn print(text: &[u8]) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("cannot write to standard output")
        }
        _ => Ok(()),
    }
}

/// Writes a line to standard error. Unlike `eprintln!`, it does not panic if that fails.
pub fn log(line: impl Display) {
    let _nowhere_to_report = writeln!(io::stderr(), "{line}");
}
