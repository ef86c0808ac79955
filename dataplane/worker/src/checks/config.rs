//! How the servers of a pool are checked.

use serde::{Serialize, Serializer};

use super::authorities::Authorities;

/// The checks of one pool's servers. Its serialized form is what nodes compare: a field that came later is left
/// out while it has its default, as the release before knows nothing of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PoolCheck {
    /// The pool's name.
    pub name: String,
    /// The pool's place in the configuration.
    #[serde(skip)]
    pub pool: u16,
    /// What a server has to do.
    pub kind: CheckKind,
    /// Where it has to do that; where clients are sent when absent.
    pub port: Option<u16>,
    /// Time from the beginning of one check to that of the next.
    pub every_us: u64,
    /// How long a check may take, `every_us` at most.
    pub timeout_us: u64,
    /// Good checks in a row that bring a server up.
    pub rise: u8,
    /// Bad checks in a row that take it down.
    pub fall: u8,
    /// The connections to a server that went down are reset.
    pub resets: bool,
    /// Connections to backup servers are reset when another server comes up.
    #[serde(skip_serializing_if = "is_false")]
    pub resets_backups: bool,
}

impl PoolCheck {
    /// Whether connections end when a server has gone up, or down: its own, or those to the pool's backups.
    pub(crate) fn resets_connections(&self, is_up: bool, is_backup: bool) -> bool {
        if is_up { self.resets_backups && !is_backup } else { self.resets }
    }
}

fn is_false(value: &bool) -> bool {
    !value
}

/// What a server has to do to pass a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckKind {
    /// It accepts a connection.
    Connect,
    /// It answers an HTTP request.
    Http {
        /// `GET` or the like.
        method: String,
        /// What is asked for.
        path: String,
        /// The `Host` header; the server's address when absent.
        host: Option<String>,
        /// Good answers, from the first to the last of each range.
        status: Vec<(u16, u16)>,
        /// It is asked over TLS.
        #[serde(skip_serializing_if = "Option::is_none")]
        tls: Option<Trust>,
    },
    /// It answers a TLS ClientHello with a ServerHello.
    Tls {
        /// The server name in it.
        host: Option<String>,
    },
    /// Its answer contains given bytes.
    Expect {
        /// What the check sends first.
        send: Bytes,
        /// What has to be in its answer.
        expect: Bytes,
    },
    /// MySQL or MariaDB lets this user log in without a password.
    MySql {
        /// The user's name.
        user: String,
    },
    /// PostgreSQL lets this user in, or asks for the password.
    Postgres {
        /// The user's name.
        user: String,
    },
    /// Redis answers a PING.
    Redis,
    /// A mail server greets, and answers a HELO.
    Smtp,
    /// A directory accepts an anonymous bind.
    Ldap,
}

/// Whose certificates are good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Trust {
    /// Anybody's.
    Anyone,
    /// Those of these authorities, for the server's name.
    Authorities(Authorities),
}

/// Bytes as they are written in a configuration. Those that are text compare as text.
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

#[cfg(test)]
mod tests {
    use super::super::tests::check;
    use super::*;

    #[test]
    fn only_a_regular_backend_coming_up_resets_backups() {
        let base = check(CheckKind::Connect);
        let resets_backups = PoolCheck { resets_backups: true, ..base.clone() };
        assert!(!base.resets_connections(true, false) && !base.resets_connections(false, false));
        assert!(
            resets_backups.resets_connections(true, false)
                && !resets_backups.resets_connections(true, true)
                && !resets_backups.resets_connections(false, false)
        );
        let resets = PoolCheck { resets: true, ..base };
        assert!(
            resets.resets_connections(false, false)
                && resets.resets_connections(false, true)
                && !resets.resets_connections(true, false)
        );
    }
}
