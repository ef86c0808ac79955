//! The released API that newer types have replaced. It converts at the boundary, and must never be extended. Clippy
//! rejects these types elsewhere. `config.rs` is the module [`crate::config`].

#![allow(clippy::disallowed_types)]

mod calls;
mod outputs;
pub(crate) mod pool;
pub(crate) mod service;

pub(crate) use calls::Options;
pub use outputs::{EndRecord, Ended, ExtraCounters};
pub(crate) use pool::Surplus;

/// Builds a `$to` from the fields that it has in common with `$from`. The remaining fields follow the semicolon.
macro_rules! convert {
    ($from:ident => $to:ident { $($field:ident)*; $($rest:tt)* }) => {
        $to { $($field: $from.$field,)* $($rest)* }
    };
}
pub(crate) use convert;
