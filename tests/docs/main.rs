//! Generates the reference pages of the manual from the sources, and checks the manual's links.
//!
//! A test fails if its page is out of date. `UPDATE_DOCS=1 cargo test --test docs` rewrites the pages. Three other
//! tests
//! need private items: `src/run/metrics/reference.rs` generates `docs/metrics.md`, and `manual.rs` and `examples.rs` in
//! `config/src/tests` check the keys and the TOML examples.

mod admin_api;
mod configuration;
mod events;
mod links;
mod page;
mod source;
mod tls;
