//! `holdfast witness`: the third vote. It holds no connections and needs no DPDK.

use std::{process::ExitCode, time::Duration};

use anyhow::Context;
use quorum::thread::Prepared;
use tracing::{info, warn};

use crate::{
    cli::WitnessArgs,
    config::witness,
    run::{Signals, incarnation, install_log, register, supervisor},
    warnings,
};

/// How often to look whether the voter has ended by itself.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a witness until SIGTERM or SIGINT.
///
/// # Errors
/// The configuration is wrong, or the witness cannot vote, or cannot any more.
pub fn witness(args: &WitnessArgs) -> anyhow::Result<ExitCode> {
    let mut ignored = Vec::new();
    let config = witness::load(&args.config, &mut ignored)
        .inspect_err(|_| warnings::print(&ignored))
        .context("the configuration is wrong")?;
    let mut signals = Signals::catch()?;
    let log = install_log(&config.log, args.log_level.as_deref())?;
    warnings::log(&ignored);
    let cluster = (config.cluster.as_str(), &config.secret);
    let setup = register::setup(&config.raft, cluster, incarnation()?.0, args.init)?;
    let voter = Prepared::new(setup)?.start(Vec::new())?;
    info!(
        witness = config.raft.name,
        cluster = config.cluster,
        address = %config.raft.address,
        "witness votes"
    );
    supervisor::ready();
    let reload = || {
        let mut ignored = Vec::new();
        match witness::load(&args.config, &mut ignored) {
            Ok(config) => log.change_level(&config.log),
            Err(error) => warn!("the log's level stays, since the configuration is wrong: {error}"),
        }
        warnings::log(&ignored);
    };
    while !voter.has_ended() && !signals.poll_exit(POLL_INTERVAL, reload) {}
    voter.end()?;
    info!("witness ended");
    Ok(ExitCode::SUCCESS)
}
