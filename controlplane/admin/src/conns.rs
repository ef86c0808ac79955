//! The list of connections in the admin API.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The state of a TCP connection (RFC 9293 3.3.2), named as in `ss`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TcpState {
    Closed,
    SynSent,
    SynRecv,
    Established,
    #[serde(rename = "fin-wait-1")]
    FinWait1,
    #[serde(rename = "fin-wait-2")]
    FinWait2,
    CloseWait,
    Closing,
    LastAck,
    TimeWait,
}

impl TcpState {
    pub const ALL: [TcpState; 10] = [
        TcpState::Closed,
        TcpState::SynSent,
        TcpState::SynRecv,
        TcpState::Established,
        TcpState::FinWait1,
        TcpState::FinWait2,
        TcpState::CloseWait,
        TcpState::Closing,
        TcpState::LastAck,
        TcpState::TimeWait,
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            TcpState::Closed => "closed",
            TcpState::SynSent => "syn-sent",
            TcpState::SynRecv => "syn-recv",
            TcpState::Established => "established",
            TcpState::FinWait1 => "fin-wait-1",
            TcpState::FinWait2 => "fin-wait-2",
            TcpState::CloseWait => "close-wait",
            TcpState::Closing => "closing",
            TcpState::LastAck => "last-ack",
            TcpState::TimeWait => "time-wait",
        }
    }
}

impl fmt::Display for TcpState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A connection. For a relay, this describes the client leg.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnRow {
    /// The connection's group. Omitted if there is only one group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u8>,
    pub shard: u16,
    pub state: TcpState,
    /// The appliance's endpoint.
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// Name of the service in the configuration.
    pub service: String,
    #[serde(flatten)]
    pub stats: ConnStats,
    /// The original client address, if `remote` is a proxy that reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<SocketAddr>,
    /// The backend leg of a relayed connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<Box<BackendLeg>>,
    /// The leg to a protected client's standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_backend: Option<Box<BackendLeg>>,
    /// Whether the connection is forwarded instead of terminated. If so, its queues, timers and window are zero or
    /// null.
    #[serde(default, skip_serializing_if = "is_false")]
    pub forwarded: bool,
    /// `None` if the node runs release 0.7.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<ConnMode>,
}

impl ConnRow {
    pub fn backends(&self) -> impl Iterator<Item = &BackendLeg> {
        self.backend.as_deref().into_iter().chain(self.standby_backend.as_deref())
    }
}

/// How a node handles a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConnMode {
    /// A built-in service is the endpoint.
    Terminated,
    Relayed,
    Forwarded,
    /// The connection began as a relay, and has been forwarded since its backend accepted it.
    LateBound,
    /// The backend replies directly to the client.
    Direct,
}

impl ConnMode {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ConnMode::Terminated => "terminated",
            ConnMode::Relayed => "relayed",
            ConnMode::Forwarded => "forwarded",
            ConnMode::LateBound => "late-bound",
            ConnMode::Direct => "direct",
        }
    }
}

fn is_false(value: &bool) -> bool {
    !value
}

/// A relay's connection to a backend. The fields have the same meaning as in [`ConnRow`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendLeg {
    /// The backend's name in the configuration.
    pub name: String,
    /// `None` if the node runs release 0.7.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    pub state: TcpState,
    pub local: SocketAddr,
    /// The backend's address.
    pub remote: SocketAddr,
    #[serde(flatten)]
    pub stats: ConnStats,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnStats {
    /// Bytes received in order that the service has not consumed yet.
    pub recv_queue: u64,
    /// Bytes queued for sending or in flight.
    pub send_queue: u64,
    /// Smoothed round-trip time and its variation (RFC 6298), once measured.
    pub rtt_us: Option<u64>,
    pub rtt_var_us: Option<u64>,
    pub rto_us: u64,
    /// Congestion window, in bytes.
    pub cwnd: u64,
    pub mss: u32,
    /// Segments retransmitted since the connection was opened.
    pub retransmissions: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Time since the last segment in either direction.
    pub idle_us: Option<u64>,
    /// Replay coverage. Present only for client connections whose pool has replay enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay: Option<Coverage>,
    /// The method, header field or limit that made the connection ineligible for replay, or caused a mismatch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay_cause: Option<String>,
    /// Present only for client connections whose pool has `standby` enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<ConnStandby>,
    /// Present only for client connections that have completed a TLS handshake.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Box<ConnTls>>,
}

/// A client's TLS session. The names come from the client, so they must be escaped for display.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnTls {
    /// `TLSv1.2` or `TLSv1.3`.
    pub version: String,
    pub cipher_suite: String,
    pub server_name: Option<String>,
    pub alpn: Option<String>,
    /// The common name in the client's verified certificate.
    pub client_name: Option<String>,
    pub resumed: bool,
}

/// Whether a client connection has a second backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum ConnStandby {
    /// `backend` is the name of the standby.
    Protected {
        backend: Option<String>,
    },
    Unprotected {
        cause: String,
    },
}

/// Whether a client connection would survive the failure of its backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// The connection would survive a backend failure.
    Covered,
    /// The connection has survived a backend failure and would survive another.
    Replayed,
    /// The connection has fallen back to an ordinary relay.
    Uncovered,
    /// The connection is being closed because the replacement backend's response differed.
    Diverged,
}

/// The connections that match a filter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnPage {
    pub rows: Vec<ConnRow>,
    /// Number of matching connections. Exceeds the length of `rows` if the limit truncated the result.
    pub matched: u64,
    /// Total number of connections.
    pub total: u64,
    /// Names in the filter that the node does not know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The query parameters of `POST /v1/disconnect`. Ignoring a misspelled one could end too many connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DisconnectRequest {
    pub filter: String,
    /// Must be set exactly if the filter is empty.
    pub all: bool,
    pub dry_run: bool,
    pub limit: Option<usize>,
}

/// The connections that have been ended, or would be.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disconnected {
    pub rows: Vec<ConnRow>,
    /// Exceeds the length of `rows` if the limit truncated them.
    pub matched: u64,
    /// Whether `rows` and `matched` omit a group whose connections this node does not hold.
    pub partial: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_names_match_json() {
        for state in TcpState::ALL {
            assert_eq!(serde_json::to_value(state).unwrap(), state.name());
        }
    }
}
