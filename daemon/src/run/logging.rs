//! Sets up logging to standard error, as text or JSON.

use anyhow::anyhow;
use tracing::info;
use tracing_subscriber::{
    Registry, filter::Targets, fmt, layer::SubscriberExt, registry, reload, util::SubscriberInitExt,
};

use super::{ReloadParts, lines};
use config::{Log, LogFormat};

/// The process's logger. Dropping it flushes the remaining lines.
#[derive(Debug)]
pub struct Logging {
    filter: reload::Handle<Targets, Registry>,
    /// Whether the level was set on the command line, in which case a reload does not change it.
    fixed: bool,
    _flush_guard: lines::FlushGuard,
}

impl Logging {
    /// Applies the file's level, unless the command line has set one.
    pub fn change_level(&self, log: &Log, parts: &mut ReloadParts) {
        let is_current =
            |new: &Targets| self.filter.with_current(|current| current == new).unwrap_or(false);
        match parse(&log.level) {
            _ if self.fixed => {}
            Ok(filter) if is_current(&filter) => {}
            parsed => match parsed.and_then(|filter| Ok(self.filter.reload(filter)?)) {
                Ok(()) => {
                    info!(level = log.level, "log level set");
                    parts.applied.push(format!("the log level is now {:?}", log.level));
                }
                Err(error) => parts.failed.push(format!("log level left unchanged: {error}")),
            },
        }
    }
}

/// Installs the global logger. `level` overrides the level in the configuration.
///
/// # Errors
/// Fails if `level` is neither a level nor a list of directives, or if the thread cannot be spawned.
pub fn install(log: &Log, level: Option<&str>) -> anyhow::Result<Logging> {
    let (targets, handle) = reload::Layer::new(parse(level.unwrap_or(&log.level))?);
    let (out, guard) = lines::start(std::io::stderr())?;
    let lines = fmt::layer().with_writer(move || out.clone());
    match log.format {
        LogFormat::Text => registry().with(targets).with(lines.with_ansi(false)).init(),
        LogFormat::Json => registry().with(targets).with(lines.json().flatten_event(true)).init(),
    }
    Ok(Logging { filter: handle, fixed: level.is_some(), _flush_guard: guard })
}

fn parse(level: &str) -> anyhow::Result<Targets> {
    level.parse().map_err(|error| {
        anyhow!("invalid log level \"{level}\": {error}; expected e.g. info or info,worker=debug")
    })
}
