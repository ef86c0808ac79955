//! An entry of the connection log.

use arrayvec::ArrayString;

use crate::addr::{Endpoint, Flow};
use crate::connections::Refusal;
use crate::relay::{Coverage, Protection, ReplayCause};
use crate::service::relay::EndReason;
use crate::tcp::tcb::Tcb;
use crate::tls::{TlsFailure, Version};

/// Maximum length of the label of a removed backend. It is stored inline to avoid an allocation.
const MAX_LABEL_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The client was turned away before it had a connection.
    Refused(Rejection),
    /// A backend has accepted the client.
    Opened,
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// By the `allow` or `deny` list.
    Denied,
    Limit(Refusal),
    /// The service's queue of TLS handshakes is full.
    TlsHandshakes,
}

/// What the node's own TCP has measured on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathQuality {
    /// The smoothed round-trip time, or 0 before the first sample.
    pub rtt_us: u32,
    /// The segments that the node has sent again.
    pub retransmissions: u32,
}

impl PathQuality {
    pub(crate) fn of(tcb: &Tcb) -> PathQuality {
        PathQuality { rtt_us: tcb.rtt.srtt_us(), retransmissions: tcb.retransmissions }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionRecord {
    pub stage: Stage,
    /// The local and remote endpoints. The remote endpoint is the client or a downstream proxy.
    pub flow: Flow,
    /// The original client from the PROXY header, if any.
    pub behind: Option<Endpoint>,
    pub service: u16,
    /// The indices of the pool and of the last backend tried.
    pub backend: Option<(u16, u16)>,
    pub(crate) removed_label: Option<ArrayString<MAX_LABEL_BYTES>>,
    /// The source that this backend saw, and its own address.
    pub backend_flow: Option<Flow>,
    /// The connections that were opened to backends for this client.
    pub attempts: u32,
    /// The time from the client's SYN until a backend accepted it, or until the end if none did.
    pub waited_ms: u32,
    /// The part of that time in the pool's queue.
    pub queue_ms: u32,
    /// How long the last backend took to accept, if it did and the node could see that.
    pub connect_ms: Option<u32>,
    pub client_path: Option<PathQuality>,
    pub backend_path: Option<PathQuality>,
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub lasted_us: u64,
    pub reason: EndReason,
    /// Whether the [limit](EndReason::Limit) that ended the connection is its idle timeout.
    pub is_idle: bool,
    /// Whether the service requests this entry. The number of other entries must be limited.
    pub is_requested: bool,
    /// The connection's replay state, if its pool had replay enabled.
    pub coverage: Option<Coverage>,
    /// The reason why the connection lost replay coverage or diverged.
    pub replay_cause: Option<ReplayCause>,
    /// The connection's final standby state, if its pool had `standby` enabled.
    pub protection: Option<Protection>,
    /// The version of the connection's TLS session, if its handshake completed.
    pub tls_version: Option<Version>,
    pub tls_failure: Option<TlsFailure>,
}

impl ConnectionRecord {
    #[must_use]
    pub fn new(stage: Stage, flow: Flow, service: u16) -> ConnectionRecord {
        ConnectionRecord {
            stage,
            flow,
            service,
            behind: None,
            backend: None,
            removed_label: None,
            backend_flow: None,
            attempts: 0,
            waited_ms: 0,
            queue_ms: 0,
            connect_ms: None,
            client_path: None,
            backend_path: None,
            bytes_in: 0,
            bytes_out: 0,
            lasted_us: 0,
            reason: EndReason::Unknown,
            is_idle: false,
            is_requested: false,
            coverage: None,
            replay_cause: None,
            protection: None,
            tls_version: None,
            tls_failure: None,
        }
    }

    /// Returns the name of the end reason in the connection log.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        if self.is_idle { EndReason::IDLE_NAME } else { self.reason.name() }
    }

    /// Returns `POOL/BACKEND`, truncated to 128 bytes, if a reload has removed the backend. The indices
    /// in [`backend`](Self::backend) are then outside the configuration.
    #[must_use]
    pub fn removed_backend(&self) -> Option<&str> {
        self.removed_label.as_deref()
    }

    pub(crate) fn label_removed(&mut self, pool: &str, backend: &str) {
        let label = self.removed_label.insert(ArrayString::new());
        for character in [pool, "/", backend].into_iter().flat_map(str::chars) {
            if label.try_push(character).is_err() {
                break;
            }
        }
    }
}
