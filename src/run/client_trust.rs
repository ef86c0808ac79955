//! Stores the TLS client CAs and revocation lists, and exchanges them with the peers.

use std::{
    sync::{Arc, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use admin::Unavailable;
use controlplane::Manifest;
use crossbeam::channel::{Receiver, select};
use tracing::warn;

use super::{api::Sources, reload::ConfigStore, state_directory};
use crate::certificates::Certificates;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a reload waits for the peers.
const SHARING_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Starts the thread that handles changes and the `documents` of peers. It ends when the control plane is dropped.
pub fn start(
    configs: Arc<ConfigStore>,
    documents: Receiver<Vec<u8>>,
    node: Arc<Sources>,
) -> std::io::Result<()> {
    let run = move || {
        let certificates = &configs.certificates;
        let mut has_failed = false;
        loop {
            select! {
                recv(documents) -> document => match document.map(|it| certificates.merge_trust(&it)) {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => warn!("cannot read a peer's client CAs: {error}; run the same release on all nodes"),
                    Err(_) => return,
                },
                recv(certificates.changed.1) -> _ => {}
                default(if has_failed { RETRY_INTERVAL } else { Duration::MAX }) => {}
            }

            let result = store_and_offer(certificates, &node);
            if let (Err(error), false) = (&result, has_failed) {
                warn!("{error:#}");
            }
            has_failed = result.is_err();
        }
    };
    thread::Builder::new().name("client-trust".into()).spawn(run).map(drop)
}

fn store_and_offer(certificates: &Certificates, node: &Sources) -> anyhow::Result<()> {
    let stored = certificates.stored_changes.load(Ordering::Relaxed);
    let changed = certificates.read_trust(|trust| {
        (trust.changes != stored).then(|| (trust.changes, trust.path().to_owned(), trust.to_json()))
    });
    let Some((changes, path, json)) = changed else { return Ok(()) };
    let (contents, document) = json?;

    // The peers get the lists even if this node's disk fails.
    let written = state_directory::replace(&path, &contents);
    anyhow::ensure!(
        document.len() <= Manifest::MAX_DOCUMENT_BYTES,
        "cannot share the client CAs and revocation lists: they exceed {} MiB; use shorter lists",
        Manifest::MAX_DOCUMENT_BYTES >> 20
    );
    let document = Manifest::new(document);
    node.control(move |control, now_us| control.node.set_client_trust(now_us, document))?;

    written.map_err(|error| {
        anyhow::anyhow!(
            "cannot write {}: {error}; retrying, because this node would use only its own client CAs after a restart",
            path.display()
        )
    })?;
    certificates.stored_changes.store(changes, Ordering::Relaxed);
    Ok(())
}

/// Waits until this node has stored its client CAs, and all reachable peers have them. Returns what is missing otherwise.
pub fn await_sharing(
    certificates: &Certificates,
    node: &Sources,
) -> Result<Option<String>, Unavailable> {
    let deadline = Instant::now() + SHARING_TIMEOUT;
    loop {
        let changes = certificates.read_trust(|trust| trust.changes);
        let problem = if certificates.stored_changes.load(Ordering::Relaxed) != changes {
            "this node has not stored them; see its log"
        } else if !node.control(|control, now_us| control.node.shares_client_trust(now_us))? {
            "a peer does not have them yet; wait until `holdfast status --check` succeeds"
        } else {
            return Ok(None);
        };

        if Instant::now() > deadline {
            return Ok(Some(format!(
                "the new client CAs and revocation lists are in use here, but {problem}"
            )));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
