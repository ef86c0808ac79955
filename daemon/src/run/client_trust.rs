//! Stores the TLS client CAs and revocation lists, and exchanges them with the peers.

use std::{
    sync::{Arc, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use admin::Unavailable;
use controlplane::{Event, Manifest, decisions::ClientTrust};
use crossbeam::channel::{Receiver, select};
use tracing::warn;

use super::{ReloadParts, api::Sources, reload::ConfigStore, state_directory};
use crate::certificates::{Certificates, SharedTrust};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a reload waits for the peers.
const SHARING_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often a node with unconfirmed lists checks whether it has become a primary that can confirm them.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the thread that handles changes and the `documents` of peers. It ends when the control plane is dropped.
pub fn start(
    configs: Arc<ConfigStore>,
    documents: Receiver<Vec<u8>>,
    node: Arc<Sources>,
) -> std::io::Result<()> {
    let run = move || {
        let certificates = &configs.certificates;
        let (mut has_failed, mut offered) = (false, None);
        loop {
            let timeout = match certificates.read_trust(SharedTrust::is_confirmed) {
                _ if has_failed => RETRY_INTERVAL,
                true => Duration::MAX,
                false => CONFIRM_INTERVAL,
            };
            select! {
                recv(documents) -> document => match document.map(|it| certificates.merge_trust(&it)) {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => warn!("cannot read a peer's client CAs: {error}; run the same release on all nodes"),
                    Err(_) => return,
                },
                recv(certificates.changed.1) -> _ => {}
                default(timeout) => {}
            }

            let may_confirm = || node.control(|control, _| control.node.may_confirm_client_trust());
            if !certificates.read_trust(SharedTrust::is_confirmed)
                && may_confirm().is_ok_and(|may| may)
            {
                certificates.confirm_trust(0);
            }

            let result = store_and_offer(certificates, &node, &mut offered);
            if let (Err(error), false) = (&result, has_failed) {
                warn!("{error:#}");
            }
            has_failed = result.is_err();
        }
    };
    thread::Builder::new().name("client-trust".into()).spawn(run).map(drop)
}

/// `offered` is the [usage](Certificates::trust_usage) that the control plane has.
fn store_and_offer(
    certificates: &Certificates,
    node: &Sources,
    offered: &mut Option<(bool, bool)>,
) -> anyhow::Result<()> {
    let stored = certificates.stored_changes.load(Ordering::Relaxed);
    let changes = certificates.read_trust(|trust| trust.changes);
    let usage = certificates.trust_usage();
    if changes == 0 || (changes, Some(usage)) == (stored, *offered) {
        return Ok(());
    }

    let (path, version_us, json) = certificates
        .read_trust(|trust| (trust.path().to_owned(), trust.version_us(), trust.to_json()));
    let (contents, document) = json?;

    // The peers get the lists even if this node's disk fails.
    let written = state_directory::replace(&path, &contents);
    anyhow::ensure!(
        document.len() <= Manifest::MAX_DOCUMENT_BYTES,
        "cannot share the client CAs and revocation lists: they exceed {} MiB; use shorter lists",
        Manifest::MAX_DOCUMENT_BYTES >> 20
    );
    let (is_used, is_applied) = usage;
    let own = ClientTrust { document: Manifest::new(document), version_us, is_used, is_applied };
    node.control(move |control, now_us| control.node.set_client_trust(now_us, own))?;
    *offered = Some(usage);

    written.map_err(|error| {
        anyhow::anyhow!(
            "cannot write {}: {error}; retrying, because this node would use only its own client CAs after a restart",
            path.display()
        )
    })?;
    certificates.stored_changes.store(changes, Ordering::Relaxed);
    Ok(())
}

/// Completes a reload, before which the client CAs had this number of `changes`. If it is forced, a node that refuses all
/// client certificates admits them again.
pub fn finish_reload(
    certificates: &Certificates,
    node: &Sources,
    (changes, force): (u64, bool),
    parts: &mut ReloadParts,
) -> Result<(), Unavailable> {
    for service in certificates.take_rejected() {
        parts.renewed.retain(|renewed| *renewed != service);
        parts.failed.push(format!(
            "service {service}: the client CAs and revocation lists were not replaced, because those in use are newer; \
             install the current ones"
        ));
    }

    let has_changed = certificates.read_trust(|trust| trust.changes) != changes;
    match node.control(|control, _| control.node.required_client_trust_us())? {
        Some(required_us) if force && parts.failed.is_empty() => {
            certificates.confirm_trust(required_us);
            parts
                .applied
                .push("clients are admitted again by the CAs and revocation lists in use".into());
        }
        Some(_) if has_changed => {
            parts.failed.push(Event::ClientsHeld.to_string());
            return Ok(());
        }
        None if has_changed => {}
        _ => return Ok(()),
    }

    parts.failed.extend(await_sharing(certificates, node)?);
    Ok(())
}

/// Waits until this node has stored its client CAs, and no other node can use older ones. Returns what is missing otherwise.
fn await_sharing(
    certificates: &Certificates,
    node: &Sources,
) -> Result<Option<String>, Unavailable> {
    let deadline = Instant::now() + SHARING_TIMEOUT;
    loop {
        let (changes, is_confirmed) =
            certificates.read_trust(|trust| (trust.changes, trust.is_confirmed()));
        let problem = if certificates.stored_changes.load(Ordering::Relaxed) != changes {
            "this node has not stored them; see its log"
        } else if !is_confirmed
            || !node.control(|control, now_us| control.node.shares_client_trust(now_us))?
        {
            "the other nodes may lack them; wait until `holdfast status --check` succeeds"
        } else {
            return Ok(None);
        };

        if Instant::now() > deadline {
            return Ok(Some(format!(
                "the new client CAs and revocation lists are loaded here, but {problem}"
            )));
        }
        thread::sleep(POLL_INTERVAL);
    }
}
