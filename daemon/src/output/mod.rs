//! Output formats that the daemon and the other subcommands share.

pub mod history;
pub mod pcapng;
pub mod text;
pub mod warnings;
