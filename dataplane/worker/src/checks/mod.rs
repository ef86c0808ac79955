//! Health checks of the servers behind relays, sans-I/O: `prober` opens their connections, `dialog` speaks each
//! protocol, and `findings` shares the results. The worker's `monitor` runs them.

mod authorities;
mod config;
mod dialog;
mod fault;
mod findings;
mod health;
mod https;
mod prober;

#[cfg(test)]
mod tests;

pub use authorities::Authorities;
pub use config::{Bytes, CheckKind, PoolCheck, Trust};
pub use fault::{Excerpt, Fault};
pub use findings::Findings;
pub use prober::Finding;
pub(crate) use prober::Prober;
