//! Standard output and standard error, whose reader may leave early, as in `holdfast status --check | head -1`.
//!
//! A closed pipe only ends the output. The command finishes its work, and its exit code is that of the result.

use std::{
    fmt::Display,
    io::{self, ErrorKind, Write},
};

/// Returns a standard output that discards its data once the reader has left.
pub fn stdout() -> impl Write {
    Stdout
}

/// Prints a part of an endless output. Returns false if the reader has left.
pub fn print_next(text: &str) -> io::Result<bool> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush());
    or_if_closed(written.map(|()| true), false)
}

/// Prints a line to standard error. Unlike `eprintln!`, this never panics.
pub fn eprint_line(line: impl Display) {
    let _unreportable = writeln!(io::stderr(), "{line}");
}

/// Replaces the error for a closed pipe with `value`.
pub fn or_if_closed<T>(result: io::Result<T>, value: T) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(value),
        result => result,
    }
}

struct Stdout;

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        or_if_closed(io::stdout().write(bytes), bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        or_if_closed(io::stdout().flush(), ())
    }
}
