//! The log: lines on standard error, as text or JSON.

use anyhow::anyhow;
use tracing::{info, warn};
use tracing_subscriber::{
    Registry, filter::Targets, fmt, layer::SubscriberExt, registry, reload, util::SubscriberInitExt,
};

use super::lines;
use crate::config::{Log, LogFormat};

/// The log of a process. Its last lines are written on drop.
#[derive(Debug)]
pub struct Logging {
    filter: reload::Handle<Targets, Registry>,
    /// It was given with the command, and stays.
    fixed: bool,
    _flush_guard: lines::FlushGuard,
}

impl Logging {
    /// Takes the level of a configuration that was read again.
    pub fn change_level(&self, log: &Log) {
        if self.fixed {
            return;
        }
        let changed = parse(&log.level).and_then(|filter| Ok(self.filter.reload(filter)?));
        match changed {
            Ok(()) => info!(level = log.level, "the log has this level now"),
            Err(error) => warn!("the log's level stays: {error}"),
        }
    }
}

/// Installs the process's log. `level` goes before the configuration's.
///
/// # Errors
/// `level` is neither a level nor a list of directives, or the thread cannot be spawned.
pub fn install(log: &Log, level: Option<&str>) -> anyhow::Result<Logging> {
    let (targets, handle) = reload::Layer::new(parse(level.unwrap_or(&log.level))?);
    let (out, guard) = lines::start(std::io::stderr())?;
    let lines = fmt::layer().with_writer(move || out.clone());
    match log.format {
        LogFormat::Text => registry().with(targets).with(lines.with_ansi(false)).init(),
        LogFormat::Json => {
            registry().with(targets).with(lines.json().flatten_event(true)).init();
        }
    }
    Ok(Logging { filter: handle, fixed: level.is_some(), _flush_guard: guard })
}

fn parse(level: &str) -> anyhow::Result<Targets> {
    level.parse().map_err(|error| {
        anyhow!("log level \"{level}\": {error}; expected e.g. info or info,worker=debug")
    })
}
