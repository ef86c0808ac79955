//! Watches the key for changes.
//!
//! A change that the watch reports is only a reason to read the key. So a watch that is lost, late
//! or compacted away costs time at most: the thread also reads the key now and then by itself.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::client::{Client, ClientError};
use crate::gateway;

/// A pause before a watch that was lost is begun again.
const PAUSE: Duration = Duration::from_millis(500);
/// Restart a watch after this much silence: its connection may be dead.
const SILENCE: Duration = Duration::from_secs(120);
/// The longest line.
const MOST_BYTES: usize = 256 * 1024;

/// Watches `key` for ever, and signals each change as a hint. `works` shows whether the watch is up.
pub(crate) async fn follow(
    mut client: Client,
    key: String,
    hints: &Notify,
    works: &watch::Sender<bool>,
) {
    loop {
        if let Ok(body) = client.follow(&key).await {
            let _ended = listen(body, hints, works).await;
            works.send_replace(false);
            client.forget_token();
            client.next_endpoint();
        }
        sleep(PAUSE).await;
    }
}

/// Until the watch is over.
async fn listen(
    mut body: Incoming,
    hints: &Notify,
    works: &watch::Sender<bool>,
) -> Result<(), ClientError> {
    let mut line = Vec::new();
    while let Ok(Some(frame)) = timeout(SILENCE, body.frame()).await {
        let Ok(data) = frame?.into_data() else { continue };
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            if line.ends_with(b"\n") {
                if !gateway::goes_on(&line) {
                    return Ok(());
                }
                line.clear();
                works.send_replace(true);
                hints.notify_one();
            }
        }
        if line.len() > MOST_BYTES {
            return Ok(());
        }
    }
    Ok(())
}
