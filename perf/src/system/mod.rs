//! Calls to the operating system that several commands share.

pub mod queue_depth;
