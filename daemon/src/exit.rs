//! Exit codes and error reporting.

use std::process::ExitCode;

use crate::output;

/// General failure. The details are printed to standard error.
pub const PROBLEM: u8 = 1;
pub const USAGE: u8 = 2;
/// No node responds on the admin socket.
pub const UNREACHABLE: u8 = 3;

/// An error that terminates the command with a specific exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub code: u8,
    pub message: String,
}

impl Failure {
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self { code: UNREACHABLE, message: message.into() }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self { code: USAGE, message: message.into() }
    }
}

/// Prints `error` with its causes and returns the matching exit code.
pub fn report(error: &anyhow::Error) -> ExitCode {
    output::eprint_line(format_args!("holdfast: {}", format_error(error)));
    let code = error.downcast_ref::<Failure>().map_or(PROBLEM, |failure| failure.code);
    ExitCode::from(code)
}

/// Formats an error and its causes, skipping any cause that an earlier message already includes.
fn format_error(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io;

    use anyhow::Context;

    use super::*;

    #[test]
    fn cause_is_printed_once() {
        let refused = || io::Error::other("disk on fire");
        let repeated: anyhow::Result<()> =
            Err(refused()).context("cannot read it: disk on fire; run");
        assert_eq!(format_error(&repeated.unwrap_err()), "cannot read it: disk on fire; run");
        let omitted: anyhow::Result<()> = Err(refused()).context("cannot read it");
        assert_eq!(format_error(&omitted.unwrap_err()), "cannot read it: disk on fire");
    }
}
