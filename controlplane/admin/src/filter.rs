//! Connection filter expressions, modeled on those of `ss`.
//!
//! ```text
//! expression = and { ("or" | "||") and }
//! and        = not { ["and" | "&&"] not }          adjacent terms imply "and"
//! not        = ["not" | "!"] not | "(" expression ")" | test
//! test       = ("host" | "src" | "dst") ["=" | "!="] address [":" port]
//!            | ("sport" | "dport") compare [":"] port
//!            | "port" [compare] [":"] port
//!            | "state" name                        a state, or: all connected synchronized
//!            | "service" ["=" | "!="] name
//!            | "backend" ["=" | "!="] ([pool "/"] name | address [":" port])
//! address    = IPv4 | "[" IPv6 "]" | IPv6 | "*", optionally followed by "/" and a prefix length
//! compare    = "=" | "==" | "!=" | "<" | "<=" | ">" | ">=" | eq ne lt le gt ge
//! ```
//!
//! `src` and `sport` refer to the node's endpoints, `dst` and `dport` to those of the client and the backend, and `host`
//! and `port` to all of them. A connection has a leg to its client and one to each backend. It matches a test if any leg
//! does. With `!=`, it matches only if no leg has the given value.

mod parser;

use std::cmp::Ordering;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use thiserror::Error;

use super::conns::{BackendLeg, ConnRow, TcpState};

/// Maximum length of an expression, in bytes.
pub const MAX_BYTES: usize = 4096;

/// A parsed filter expression. The default filter matches every connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter(Option<Expression>);

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("column {column}: {message}")]
pub struct FilterError {
    /// Position of the error in characters, starting at 1. One past the end if the expression is incomplete.
    pub column: usize,
    pub message: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expression {
    Any(Vec<Expression>),
    All(Vec<Expression>),
    Not(Box<Expression>),
    Address { side: Side, pattern: EndpointPattern, equal: bool },
    Port { side: Side, compare: Compare, port: u16 },
    State(Vec<TcpState>),
    Service { name: String, equal: bool },
    Backend { pattern: BackendPattern, equal: bool },
}

/// The endpoints of a connection that a test applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The node's endpoints.
    Local,
    /// The client and the backends.
    Remote,
    /// All endpoints except those of the backends.
    LocalOrClient,
    Any,
}

/// An absent part matches everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndpointPattern {
    pub network: Option<Network>,
    pub port: Option<u16>,
}

/// A backend's name, `POOL/NAME` or address. A name may look like an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendPattern {
    pub text: String,
    address: Option<EndpointPattern>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    pub address: IpAddr,
    pub prefix: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compare {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Filter {
    /// # Errors
    /// Returns a syntax error, with its column and what was expected there, if the expression is invalid.
    pub fn parse(text: &str) -> Result<Filter, FilterError> {
        parser::parse(text)
    }

    /// Returns the syntax tree, or `None` if the filter matches every connection.
    #[must_use]
    pub fn expression(&self) -> Option<&Expression> {
        self.0.as_ref()
    }

    #[must_use]
    pub fn matches(&self, row: &ConnRow) -> bool {
        self.0.as_ref().is_none_or(|expression| expression.matches(row))
    }

    /// Returns the tests, without the operators that combine them.
    #[must_use]
    pub fn tests(&self) -> Vec<Expression> {
        let mut tests = Vec::new();
        self.clone().edit_tests(|test| tests.push(test.clone()));
        tests
    }

    /// Reinterprets the address tests that could never match on a node with the addresses `own`. Users of tcpdump
    /// write `src CLIENT` and `dst VIP`, which are the wrong way round for `ss`.
    #[must_use]
    pub fn for_node(mut self, own: &[IpAddr]) -> Filter {
        self.edit_tests(|test| {
            let Expression::Address { side, pattern, .. } = test else { return };
            let Some(network) = pattern.network else { return };
            let has_own = own.iter().any(|address| network.contains(*address));
            match side {
                Side::Local if !has_own => *side = Side::LocalOrClient,
                Side::Remote if has_own && network.is_single() => *side = Side::Any,
                _ => {}
            }
        });
        self
    }

    fn edit_tests(&mut self, mut edit: impl FnMut(&mut Expression)) {
        let mut pending = Vec::from_iter(self.0.as_mut());
        while let Some(expression) = pending.pop() {
            match expression {
                Expression::Any(parts) | Expression::All(parts) => pending.extend(parts),
                Expression::Not(part) => pending.push(part),
                test => edit(test),
            }
        }
    }
}

impl FromStr for Filter {
    type Err = FilterError;
    fn from_str(text: &str) -> Result<Filter, FilterError> {
        Filter::parse(text)
    }
}

impl Expression {
    fn matches(&self, row: &ConnRow) -> bool {
        match self {
            Expression::Any(parts) => parts.iter().any(|part| part.matches(row)),
            Expression::All(parts) => parts.iter().all(|part| part.matches(row)),
            Expression::Not(part) => !part.matches(row),
            Expression::Address { side, pattern, equal } => {
                side.endpoints(row).any(|endpoint| pattern.matches(endpoint)) == *equal
            }
            Expression::Port { side, compare: Compare::NotEqual, port } => {
                side.endpoints(row).all(|endpoint| endpoint.port() != *port)
            }
            Expression::Port { side, compare, port } => {
                side.endpoints(row).any(|endpoint| compare.matches(endpoint.port().cmp(port)))
            }
            Expression::State(states) => {
                let backend = row.backends().map(|backend| backend.state);
                backend.chain([row.state]).any(|state| states.contains(&state))
            }
            Expression::Service { name, equal } => (row.service == *name) == *equal,
            Expression::Backend { pattern, equal } => {
                let matches = |leg: &BackendLeg| {
                    pattern.matches(leg.pool.as_deref(), &leg.name, Some(leg.remote))
                };
                row.backends().any(matches) == *equal
            }
        }
    }
}

impl Side {
    /// The original client behind a proxy counts as a client too.
    fn endpoints(self, row: &ConnRow) -> impl Iterator<Item = SocketAddr> {
        let local = row.backends().map(|backend| backend.local).chain([row.local]);
        let clients = row.client.into_iter().chain([row.remote]);
        let backends = row.backends().map(|backend| backend.remote);

        let local = local.filter(move |_| self != Side::Remote);
        let clients = clients.filter(move |_| self != Side::Local);
        let backends = backends.filter(move |_| matches!(self, Side::Remote | Side::Any));
        local.chain(clients).chain(backends)
    }
}

impl EndpointPattern {
    fn matches(self, endpoint: SocketAddr) -> bool {
        self.network.is_none_or(|network| network.contains(endpoint.ip()))
            && self.port.is_none_or(|port| port == endpoint.port())
    }
}

impl BackendPattern {
    /// Returns whether the pattern selects a backend. Port 0 stands for any port, because such a backend uses the one
    /// that its client connected to.
    #[must_use]
    pub fn matches(&self, pool: Option<&str>, name: &str, address: Option<SocketAddr>) -> bool {
        let in_pool = pool.and_then(|pool| self.text.strip_prefix(pool)?.strip_prefix('/'));
        let has_address = self.address.zip(address).is_some_and(|(pattern, address)| {
            let port = pattern.port.filter(|_| address.port() != 0);
            EndpointPattern { port, ..pattern }.matches(address)
        });
        self.text == name || in_pool == Some(name) || has_address
    }
}

impl Network {
    fn is_single(self) -> bool {
        self.prefix == if self.address.is_ipv4() { 32 } else { 128 }
    }

    fn contains(self, address: IpAddr) -> bool {
        let (ours, theirs) = match (self.address, address) {
            (IpAddr::V4(ours), IpAddr::V4(theirs)) => {
                (u128::from(ours.to_bits()) << 96, u128::from(theirs.to_bits()) << 96)
            }
            (IpAddr::V6(ours), IpAddr::V6(theirs)) => (ours.to_bits(), theirs.to_bits()),
            _ => return false,
        };
        let mask = u128::MAX.checked_shl(128 - u32::from(self.prefix)).unwrap_or(0);
        (ours ^ theirs) & mask == 0
    }
}

impl Compare {
    fn matches(self, ordering: Ordering) -> bool {
        match self {
            Compare::Equal => ordering.is_eq(),
            Compare::NotEqual => ordering.is_ne(),
            Compare::Less => ordering.is_lt(),
            Compare::LessOrEqual => ordering.is_le(),
            Compare::Greater => ordering.is_gt(),
            Compare::GreaterOrEqual => ordering.is_ge(),
        }
    }
}

#[cfg(test)]
mod tests;
