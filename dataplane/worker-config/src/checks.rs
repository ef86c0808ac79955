//! Health check settings for the backends of a pool.

use std::collections::BTreeMap;

use contract::Credential;
use engine::settings::BackendConfig;
use serde::{Serialize, Serializer};

use crate::authorities::Authorities;

/// The health check of one pool. Nodes compare its serialized form, so newer fields are omitted while they have their
/// default value. The form then equals that of the last release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PoolCheck {
    pub name: String,
    /// The pool's index in the configuration.
    #[serde(skip)]
    pub pool: u16,
    /// The protocol of the check and the expected response.
    pub kind: CheckKind,
    /// The port to check. Defaults to the port that client traffic is sent to.
    pub port: Option<u16>,
    /// The ports of the backends that override `port`, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub backend_ports: BTreeMap<String, u16>,
    /// Interval between the starts of consecutive checks, in microseconds.
    pub every_us: u64,
    /// The pause after a result that contradicts the backend's state, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fast_us: Option<u64>,
    /// Timeout of a check in microseconds. A slow check delays the next one.
    pub timeout_us: u64,
    /// Number of consecutive successful checks after which a backend is marked up.
    pub rise: u8,
    /// Number of consecutive failed checks after which a backend is marked down.
    pub fall: u8,
    /// Whether a backend's connections are reset when it goes down.
    pub resets: bool,
    /// Whether connections to backup backends are reset when a regular backend becomes available.
    #[serde(skip_serializing_if = "is_false")]
    pub resets_backups: bool,
}

impl PoolCheck {
    /// Returns the time within which a node detects that a backend has failed or recovered.
    pub fn detection_time_us(&self) -> u64 {
        (u64::from(self.fall.max(self.rise)) + 1) * self.every_us.max(self.timeout_us)
            + self.timeout_us
    }

    /// Returns the time limit for the handshake. A timeout that allows for a slow application must not delay the
    /// detection of a dead host.
    pub fn connect_timeout_us(&self) -> u64 {
        self.timeout_us.min(self.every_us.max(1_000_000))
    }

    /// Returns the check port that is configured for a backend.
    #[must_use]
    pub fn port_of(&self, backend: &BackendConfig) -> Option<u16> {
        self.backend_ports.get(&backend.name).copied().or(self.port)
    }
}

fn is_false(value: &bool) -> bool {
    !value
}

/// The protocol of a health check and the response that is required to pass it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckKind {
    /// The backend must accept a TCP connection.
    Connect,
    /// The backend must respond to an HTTP request with an accepted status code.
    Http {
        method: String,
        /// Its query can contain a token.
        path: Credential<String>,
        /// The value of the `Host` header. Defaults to the backend's address.
        host: Option<String>,
        /// The accepted status codes, as inclusive ranges.
        status: Vec<(u16, u16)>,
        /// The certificate policy if the request is sent over TLS, or `None` for plaintext.
        #[serde(skip_serializing_if = "Option::is_none")]
        tls: Option<Trust>,
    },
    /// The backend must respond to a TLS ClientHello with a ServerHello.
    Tls {
        /// The server name (SNI) to send in the ClientHello.
        host: Option<String>,
    },
    /// The response must contain a given byte string.
    Expect {
        send: Credential<Bytes>,
        /// The bytes that the response must contain.
        expect: Bytes,
    },
    /// A MySQL or MariaDB server must accept a login without a password.
    MySql { user: String },
    /// A PostgreSQL server must accept the user or request a password.
    Postgres { user: String },
    /// A Redis server must reply to a PING.
    Redis,
    /// An SMTP server must send its greeting and accept a HELO.
    Smtp,
    /// An LDAP server must accept an anonymous bind.
    Ldap,
    /// A program in the node's directory of checks must exit with 0.
    Command { program: String },
}

/// The policy for verifying a backend's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Trust {
    Anyone,
    /// Accepts only certificates issued by one of these CAs for the backend's name.
    Authorities(Authorities),
}

/// A byte string from the configuration. Valid UTF-8 is serialized as text when nodes compare their settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bytes(pub Vec<u8>);

impl From<&str> for Bytes {
    fn from(text: &str) -> Bytes {
        Bytes(text.into())
    }
}

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_seq(&self.0),
        }
    }
}
