//! Output formats that the daemon and the other subcommands share.

pub mod history;
pub mod pcapng;
mod streams;
pub mod text;
pub mod warnings;

pub use streams::{eprint_line, or_if_closed, print_next, stdout};
