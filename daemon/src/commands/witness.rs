//! `holdfast witness`: runs a tie-breaking third voter, which holds no connections and does not need DPDK.

use std::{
    fs::File,
    io::{self, Read, Write},
    os::{fd::AsRawFd, unix::net::UnixStream},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use admin::AdminSocket;
use anyhow::{Context, bail};
use config::witness::{self, WitnessConfig};
use quorum::thread::{Addresses, Prepared};
use tracing::info;

use crate::{
    cli::WitnessArgs,
    exit::Failure,
    output::{self, warnings},
    run::{
        Logging, ReloadParts, Signals, incarnation, install_log, register, supervisor, text_digest,
    },
};

/// Interval between checks for a reload request, and for whether the voter thread has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a witness until SIGTERM or SIGINT.
pub fn witness(args: &WitnessArgs) -> anyhow::Result<ExitCode> {
    let config = witness::load(&args.config).context("invalid configuration")?;
    let mut signals = Signals::catch()?;
    let log = install_log(&config.log, args.log_level.as_deref())?;

    let cluster = (config.cluster.as_str(), &config.secret);
    let setup = register::setup(&config.raft, cluster, incarnation()?.0, args.init)?;
    let voter = Prepared::new(setup)?;
    let addresses = voter.addresses();
    let voter = voter.start(Vec::new())?;

    let (_directory, path) = socket_path(&config)?;
    let socket = AdminSocket::bind(&path)?;
    let requests = socket.listener()?;
    info!(
        witness = config.raft.name,
        cluster = config.cluster,
        version = env!("CARGO_PKG_VERSION"),
        address = %config.raft.address,
        "witness started"
    );
    supervisor::ready();

    let reload = || apply_file(&args.config, &config, &log, &addresses);
    while !voter.has_ended() && !signals.poll_exit(POLL_INTERVAL, || drop(reload())) {
        // Connecting is the whole request.
        if let Ok((client, _)) = requests.accept()
            && client.set_write_timeout(Some(POLL_INTERVAL)).is_ok()
        {
            let _gone = serde_json::to_writer(&client, &reload());
        }
    }

    voter.end()?;
    info!("witness stopped");
    Ok(ExitCode::SUCCESS)
}

/// Rereads the file, and applies the log level and the addresses of the other voters.
fn apply_file(
    file: &Path,
    running: &WitnessConfig,
    log: &Logging,
    addresses: &Addresses,
) -> ReloadParts {
    let mut parts = ReloadParts::default();
    let text = config::read_file(file);
    parts.digest = text.as_deref().ok().map(text_digest);
    match text.and_then(|text| witness::parse(&text, file)) {
        Ok(new) => {
            log.change_level(&new.log, &mut parts);

            let others = register::other_voters(&new.raft);
            if addresses.send_replace(others.clone()) != others {
                let message = "the new addresses of the other voters are now in effect";
                parts.applied.push(message.into());
            }

            for key in running.keys_that_need_a_restart(&new) {
                parts.failed.push(format!("cannot change {key} by a reload; restart the witness"));
            }
        }
        Err(error) => parts.failed.push(format!("cannot reload: invalid configuration: {error}")),
    }

    warnings::log(&parts.failed);
    parts
}

/// Returns the path of the socket in the witness's directory, which is valid while the returned file is open. The
/// directory's own path may be too long for a socket.
fn socket_path(config: &WitnessConfig) -> io::Result<(File, PathBuf)> {
    let directory = File::open(&config.raft.directory)?;
    let path = format!("/proc/self/fd/{}/reload.sock", directory.as_raw_fd());
    Ok((directory, path.into()))
}

/// Makes the witness that runs with `file` reload it, and prints the result.
///
/// # Errors
/// Fails if the file is invalid, if the witness does not respond, or if it cannot apply a change.
pub fn reload(file: &Path) -> anyhow::Result<ExitCode> {
    let text = config::read_file(file)?;
    let config = witness::parse(&text, file).context("invalid configuration")?;
    let request = || -> anyhow::Result<ReloadParts> {
        let (_directory, path) = socket_path(&config)?;
        let (mut stream, mut response) = (UnixStream::connect(path)?, Vec::new());
        stream.set_read_timeout(Some(RELOAD_TIMEOUT))?;
        stream.read_to_end(&mut response)?;
        Ok(serde_json::from_slice(&response)?)
    };
    let parts = request().map_err(|error| {
        Failure::unreachable(format!(
            "cannot confirm the reload: no witness responds in {}: {error}; restart the witness",
            config.raft.directory.display()
        ))
    })?;
    if let Some(error) = parts.error() {
        bail!(error);
    }
    if parts.digest.is_some_and(|digest| digest != text_digest(&text)) {
        bail!(
            "the witness has reloaded its own file, which differs from {}; copy it there, and reload again",
            file.display()
        );
    }
    warnings::print(&parts.warnings);
    let text =
        if parts.applied.is_empty() { "no changes".into() } else { parts.applied.join("\n") };
    writeln!(output::stdout(), "{text}")?;
    Ok(ExitCode::SUCCESS)
}
