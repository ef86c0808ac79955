//! Watches the key for changes.
//!
//! A watch event only triggers a read of the key. The thread also polls the key, so a watch that is lost, delayed or
//! canceled by compaction can only add latency.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::client::{Client, ClientError};
use crate::gateway;

const RESTART_DELAY: Duration = Duration::from_millis(500);
/// A watch is restarted after being idle for this long, because its connection may be dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_LINE_BYTES: usize = 256 * 1024;

/// Watches `key` forever and notifies `hints` of each change. `active` indicates whether the watch is up.
pub(crate) async fn watch_key(
    mut client: Client,
    key: String,
    hints: &Notify,
    active: &watch::Sender<bool>,
) {
    loop {
        if let Ok(body) = client.watch(&key).await {
            let _ended = read_stream(body, hints, active).await;
            active.send_replace(false);
            client.clear_token();
            client.next_endpoint();
        }
        sleep(RESTART_DELAY).await;
    }
}

/// Reads the watch stream until the watch ends.
async fn read_stream(
    mut body: Incoming,
    hints: &Notify,
    active: &watch::Sender<bool>,
) -> Result<(), ClientError> {
    let mut line = Vec::new();
    while let Ok(Some(frame)) = timeout(IDLE_TIMEOUT, body.frame()).await {
        let Ok(data) = frame?.into_data() else { continue };
        for chunk in data.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(chunk);
            if line.ends_with(b"\n") {
                if !gateway::is_watch_active(&line) {
                    return Ok(());
                }
                line.clear();
                active.send_replace(true);
                hints.notify_one();
            }
        }
        if line.len() > MAX_LINE_BYTES {
            return Ok(());
        }
    }
    Ok(())
}
