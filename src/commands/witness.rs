//! `holdfast witness`: runs a tie-breaking third voter, which holds no connections and does not need DPDK.

use std::{process::ExitCode, time::Duration};

use anyhow::Context;
use config::witness;
use quorum::thread::Prepared;
use tracing::{info, warn};

use crate::{
    cli::WitnessArgs,
    output::warnings,
    run::{Signals, incarnation, install_log, register, supervisor},
};

/// Interval between checks for whether the voter thread has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a witness until SIGTERM or SIGINT.
pub fn witness(args: &WitnessArgs) -> anyhow::Result<ExitCode> {
    let mut ignored = Vec::new();
    let config = witness::load(&args.config, &mut ignored)
        .inspect_err(|_| warnings::print(&ignored))
        .context("invalid configuration")?;
    let mut signals = Signals::catch()?;
    let log = install_log(&config.log, args.log_level.as_deref())?;
    warnings::log(&ignored);
    let cluster = (config.cluster.as_str(), &config.secret);
    let setup = register::setup(&config.raft, cluster, incarnation()?.0, args.init)?;
    let voter = Prepared::new(setup)?;
    let (addresses, voter) = (voter.addresses(), voter.start(Vec::new())?);
    info!(
        witness = config.raft.name,
        cluster = config.cluster,
        version = env!("CARGO_PKG_VERSION"),
        address = %config.raft.address,
        "witness started"
    );
    supervisor::ready();
    let reload = || {
        let mut ignored = Vec::new();
        match witness::load(&args.config, &mut ignored) {
            Ok(new) => {
                log.change_level(&new.log);
                addresses.send_replace(register::other_voters(&new.raft));
                for key in config.keys_that_need_a_restart(&new) {
                    warn!("cannot change {key} by a reload; restart the witness");
                }
            }
            Err(error) => warn!("cannot reload: invalid configuration: {error}"),
        }
        warnings::log(&ignored);
    };
    while !voter.has_ended() && !signals.poll_exit(POLL_INTERVAL, reload) {}
    voter.end()?;
    info!("witness stopped");
    Ok(ExitCode::SUCCESS)
}
