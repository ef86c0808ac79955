//! The packet script runner. It parses scripts ([`parse`]), runs them against a shard in virtual time ([`run`]), and
//! compares the shard's output with the expected packets ([`check`]).
//!
//! The runner has its own packet encoder and decoder ([`packet`], [`ip`], [`icmp`]), so that the engine's wire formats
//! are verified independently.

pub mod check;
pub mod flow;
pub mod icmp;
pub mod ip;
pub mod packet;
pub mod parse;
pub mod run;
pub mod setup;
pub mod syntax;
pub mod words;
