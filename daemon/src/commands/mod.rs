//! The subcommands other than `run`. Most of them are clients of a running node's admin socket.

pub mod backends;
pub mod capture;
pub mod check;
pub mod conns;
pub mod disconnect;
pub mod docs;
pub mod doctor;
pub mod events;
pub mod init;
pub mod keys;
pub mod lab;
pub mod node_socket;
pub mod profiles;
pub mod reload;
pub mod roles;
pub mod status;
pub mod sticky;
pub mod top;
pub mod upgrade_check;
pub mod witness;
