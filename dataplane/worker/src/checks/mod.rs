//! Sans-I/O health checks of relay backends. `prober` opens the connections, `dialog` implements the protocols, and
//! `findings` shares the results among workers. The worker's `monitor` module drives the checks.

mod client_settings;
mod command;
mod dialog;
mod fault;
mod findings;
mod health;
mod https;
mod marks;
mod prober;

#[cfg(test)]
mod tests;

pub use command::CommandJob;
pub use fault::{Excerpt, Fault};
pub use findings::{Findings, UNRESOLVED};
pub use https::NoVerification;
pub use marks::{Mark, Marks};
pub use prober::Finding;
pub(crate) use prober::Prober;
pub use worker_config::{Authorities, Bytes, CheckKind, PoolCheck, Trust};
