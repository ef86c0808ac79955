//! Renders results: a table on the terminal, `.hlog` files, plots, the HTML report.
//!
//! Start at `command`. `group` combines the runs of one label, `plot` and `panel` draw them, and
//! `html` writes the report. `columns` draws any table; `summary` is the text after a run.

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
pub mod summary;
mod table;
pub mod unit;

pub use columns::{DrawArgs, run as draw};
pub use command::{Outputs, ReportArgs, plot_path, run, write, write_hlog};
pub use hlog::Entry;
