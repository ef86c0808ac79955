//! Generates the reference pages of the manual from the sources, and checks the manual's links and examples.
//!
//! A test fails if its page is out of date. `UPDATE_DOCS=1 cargo test -p holdfast _current` rewrites the pages. Two
//! other tests need private items: `src/run/metrics/reference.rs` generates `docs/metrics.md`, and
//! `config/src/tests/manual.rs` checks the keys.

#![allow(clippy::unwrap_used, reason = "a panic is the intended way for a test to fail")]

mod admin_api;
mod combinations;
mod command_help;
mod commands;
mod configuration;
mod events;
mod examples;
mod fragments;
mod links;
mod markdown;
mod page;
mod source;
mod tls;
