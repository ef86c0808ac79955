//! Renders results as terminal tables, `.hlog` files, plots and HTML reports.
//!
//! Start reading at `command`. `sides` finds the repetitions of each setup, `group` and `compare` compute their
//! figures, `plot` and `panel` draw them, and `html` writes the report.
//! `columns` plots an arbitrary table, and `summary` formats the text printed after a run.
//! `sweep` presents the runs of a load sweep, and `bench` the results of `scripts/bench`.

pub mod bench;
mod chart;
mod columns;
mod command;
mod compare;
#[cfg(test)]
pub mod fixtures;
mod group;
mod header;
mod hlog;
mod html;
mod panel;
mod plot;
mod problems;
mod setup;
mod sides;
mod spread;
pub mod summary;
pub mod sweep;
mod table;
pub mod unit;

pub use columns::{DrawArgs, run as draw};
pub use command::{Outputs, ReportArgs, plot_path, run, save, write, write_hlog};
pub use hlog::Entry;
