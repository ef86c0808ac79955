//! Connection filter expressions, modeled on those of `ss`.
//!
//! ```text
//! expression = and { ("or" | "||") and }
//! and        = not { ["and" | "&&"] not }          adjacent terms imply "and"
//! not        = ["not" | "!"] not | "(" expression ")" | test
//! test       = ("src" | "dst") ["=" | "!="] address [":" port]
//!            | ("sport" | "dport") compare [":"] port
//!            | "state" name                        a state, or: all connected synchronized
//!            | "service" ["=" | "!="] name
//! address    = IPv4 | "[" IPv6 "]" | IPv6 | "*", optionally followed by "/" and a prefix length
//! compare    = "=" | "==" | "!=" | "<" | "<=" | ">" | ">=" | eq ne lt le gt ge
//! ```
//!
//! `src` and `sport` refer to the appliance's side of the connection, `dst` and `dport` to the client's side. A relayed
//! connection has two legs, each with its own endpoints and state. It matches a test if either leg does. With `!=`, it
//! matches only if neither leg has the given value.

use std::cmp::Ordering;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use thiserror::Error;

use super::conns::{ConnRow, TcpState};

/// Maximum length of an expression, in bytes.
pub const MAX_BYTES: usize = 4096;
/// Maximum nesting depth of parentheses and negations.
const MAX_DEPTH: usize = 64;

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
    Address { side: Side, network: Option<Network>, port: Option<u16>, equal: bool },
    Port { side: Side, compare: Compare, port: u16 },
    State(Vec<TcpState>),
    Service { name: String, equal: bool },
}

/// The side of a connection: local (the appliance) or remote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Local,
    Remote,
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
        if text.len() > MAX_BYTES {
            let message = format!("invalid expression: longer than {MAX_BYTES} bytes");
            return Err(FilterError { column: MAX_BYTES + 1, message });
        }
        let mut parser =
            Parser { tokens: tokenize(text), next: 0, end_column: text.chars().count() + 1 };
        if parser.tokens.is_empty() {
            return Ok(Filter(None));
        }
        let expression = parser.any(0)?;
        match parser.peek() {
            None => Ok(Filter(Some(expression))),
            Some(")") => Err(parser.error("unmatched closing parenthesis")),
            Some(token) => Err(parser.error(&format!("unexpected {token:?}"))),
        }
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
            Expression::Address { side, network, port, equal } => {
                let matches = |endpoint: SocketAddr| {
                    network.is_none_or(|network| network.contains(endpoint.ip()))
                        && port.is_none_or(|port| port == endpoint.port())
                };
                side.endpoints(row).any(matches) == *equal
            }
            Expression::Port { side, compare: Compare::NotEqual, port } => {
                side.endpoints(row).all(|endpoint| endpoint.port() != *port)
            }
            Expression::Port { side, compare, port } => {
                side.endpoints(row).any(|endpoint| compare.matches(endpoint.port().cmp(port)))
            }
            Expression::State(states) => {
                let backend = row.backend.iter().map(|backend| backend.state);
                backend.chain([row.state]).any(|state| states.contains(&state))
            }
            Expression::Service { name, equal } => (row.service == *name) == *equal,
        }
    }
}

impl Side {
    /// Returns this side's endpoints: those of the connection itself, of the backend leg, and of the original client
    /// behind a proxy.
    fn endpoints(self, row: &ConnRow) -> impl Iterator<Item = SocketAddr> {
        let backend = row.backend.iter().map(|backend| (backend.local, backend.remote));
        let proxied = row.client.map(|client| (row.local, client));
        let pairs = backend.chain([(row.local, row.remote)]).chain(proxied);
        pairs.map(move |(local, remote)| if self == Side::Local { local } else { remote })
    }
}

impl Network {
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
    fn parse(token: &str) -> Option<Compare> {
        Some(match token {
            "=" | "==" | "eq" => Compare::Equal,
            "!=" | "ne" | "neq" => Compare::NotEqual,
            "<" | "lt" => Compare::Less,
            "<=" | "le" | "leq" => Compare::LessOrEqual,
            ">" | "gt" => Compare::Greater,
            ">=" | "ge" | "geq" => Compare::GreaterOrEqual,
            _ => return None,
        })
    }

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

#[derive(Debug, Clone, PartialEq, Eq)]
struct Token {
    text: String,
    column: usize,
}

/// Splits an expression into tokens at whitespace, parentheses and operators. Operators are separate tokens, so
/// `dport>=1024` and `dport >= 1024` are equivalent.
fn tokenize(text: &str) -> Vec<Token> {
    let mut tokens: Vec<Token> = Vec::new();
    let mut previous = Class::Whitespace;
    for (index, character) in text.chars().enumerate() {
        let class = Class::of(character);
        let joins = class == previous
            && match class {
                Class::Word => true,
                Class::Operator => tokens.last().is_some_and(|token| {
                    let joined = format!("{}{character}", token.text);
                    ["==", "!=", "<=", ">=", "&&", "||"].contains(&joined.as_str())
                }),
                Class::Whitespace | Class::Parenthesis => false,
            };
        match tokens.last_mut().filter(|_| joins) {
            Some(token) => token.text.push(character),
            None if class == Class::Whitespace => {}
            None => tokens.push(Token { text: character.to_string(), column: index + 1 }),
        }
        previous = class;
    }
    tokens
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    Whitespace,
    Parenthesis,
    Operator,
    Word,
}

impl Class {
    fn of(character: char) -> Class {
        match character {
            '(' | ')' => Class::Parenthesis,
            '=' | '!' | '<' | '>' | '&' | '|' => Class::Operator,
            _ if character.is_whitespace() => Class::Whitespace,
            _ => Class::Word,
        }
    }
}

struct Parser {
    tokens: Vec<Token>,
    next: usize,
    end_column: usize,
}

impl Parser {
    fn peek(&self) -> Option<&str> {
        self.tokens.get(self.next).map(|token| token.text.as_str())
    }

    fn accept(&mut self, any_of: &[&str]) -> bool {
        let found = self.peek().is_some_and(|token| any_of.contains(&token));
        self.next += usize::from(found);
        found
    }

    fn expect_token(&mut self, expected: &str) -> Result<String, FilterError> {
        let token = self.peek().map(str::to_owned);
        let token = token.ok_or_else(|| self.error(&format!("missing {expected}")))?;
        self.next += 1;
        Ok(token)
    }

    /// Returns an error located at the next token, or at the end of the input.
    fn error(&self, message: &str) -> FilterError {
        let column = self.tokens.get(self.next).map_or(self.end_column, |token| token.column);
        FilterError { column, message: message.to_owned() }
    }

    fn error_at_previous(&mut self, message: &str) -> FilterError {
        self.next = self.next.saturating_sub(1);
        self.error(message)
    }

    fn any(&mut self, depth: usize) -> Result<Expression, FilterError> {
        let mut parts = vec![self.all(depth)?];
        while self.accept(&["or", "||"]) {
            parts.push(self.all(depth)?);
        }
        Ok(single_or(parts, Expression::Any))
    }

    fn all(&mut self, depth: usize) -> Result<Expression, FilterError> {
        let mut parts = vec![self.not(depth)?];
        while self.accept(&["and", "&&"])
            || self.peek().is_some_and(|token| !["or", "||", ")"].contains(&token))
        {
            parts.push(self.not(depth)?);
        }
        Ok(single_or(parts, Expression::All))
    }

    fn not(&mut self, depth: usize) -> Result<Expression, FilterError> {
        if depth >= MAX_DEPTH {
            return Err(self.error("parentheses and negations are nested too deeply"));
        }
        if self.accept(&["not", "!"]) {
            return Ok(Expression::Not(Box::new(self.not(depth + 1)?)));
        }
        if self.accept(&["("]) {
            let inner = self.any(depth + 1)?;
            if self.accept(&[")"]) {
                return Ok(inner);
            }
            return Err(self.error("missing closing parenthesis"));
        }
        self.test()
    }

    fn test(&mut self) -> Result<Expression, FilterError> {
        const TESTS: &str = "src, dst, sport, dport, state or service";
        let token = self.expect_token(&format!("condition ({TESTS})"))?;
        match token.as_str() {
            "src" => self.address(Side::Local),
            "dst" => self.address(Side::Remote),
            "sport" => self.port(Side::Local),
            "dport" => self.port(Side::Remote),
            "state" => self.state(),
            "service" => {
                let equal = self.parse_equality();
                let name = self.expect_token("service name")?;
                Ok(Expression::Service { name, equal })
            }
            _ => {
                let message = format!("invalid condition {token:?}: expected {TESTS}");
                Err(self.error_at_previous(&message))
            }
        }
    }

    /// Consumes an optional equality operator. Returns false if the operator is a negation.
    fn parse_equality(&mut self) -> bool {
        let negated = self.accept(&["!=", "ne", "neq"]);
        if !negated {
            self.accept(&["=", "==", "eq"]);
        }
        !negated
    }

    fn address(&mut self, side: Side) -> Result<Expression, FilterError> {
        let equal = self.parse_equality();
        let token = self.expect_token("address, for example 10.0.0.0/8 or [fd00::1]:80")?;
        let (network, port) =
            parse_address(&token).map_err(|message| self.error_at_previous(&message))?;
        Ok(Expression::Address { side, network, port, equal })
    }

    fn port(&mut self, side: Side) -> Result<Expression, FilterError> {
        let token = self.expect_token("operator, for example = or >=")?;
        let Some(compare) = Compare::parse(&token) else {
            let message = format!("invalid operator {token:?}: expected =, !=, <, <=, > or >=");
            return Err(self.error_at_previous(&message));
        };
        let token = self.expect_token("port, for example :80")?;
        let digits = token.strip_prefix(':').unwrap_or(&token);
        let port = parse_port(digits).map_err(|message| self.error_at_previous(&message))?;
        Ok(Expression::Port { side, compare, port })
    }

    fn state(&mut self) -> Result<Expression, FilterError> {
        let token = self.expect_token("state, for example established")?;
        let synchronized = |state: &TcpState| {
            !matches!(state, TcpState::Closed | TcpState::SynSent | TcpState::SynRecv)
        };
        let states: Vec<TcpState> = match token.as_str() {
            "all" => TcpState::ALL.to_vec(),
            "connected" => TcpState::ALL.into_iter().filter(|s| *s != TcpState::Closed).collect(),
            "synchronized" => TcpState::ALL.into_iter().filter(synchronized).collect(),
            name => TcpState::ALL.into_iter().filter(|state| state.name() == name).collect(),
        };
        if states.is_empty() {
            let names = TcpState::ALL.map(TcpState::name).join(" ");
            let message = format!(
                "invalid state {token:?}: expected one of: all connected synchronized {names}"
            );
            return Err(self.error_at_previous(&message));
        }
        Ok(Expression::State(states))
    }
}

fn single_or(mut parts: Vec<Expression>, many: fn(Vec<Expression>) -> Expression) -> Expression {
    match parts.pop() {
        Some(only) if parts.is_empty() => only,
        last => {
            parts.extend(last);
            many(parts)
        }
    }
}

fn parse_port(digits: &str) -> Result<u16, String> {
    digits
        .parse()
        .map_err(|_| format!("invalid port {digits:?}: expected a number from 0 to 65535"))
}

/// Parses `ADDRESS[/PREFIX][:PORT]` (with IPv6 in brackets), `IPv6[/PREFIX]`, `*[:PORT]` or `:PORT`.
fn parse_address(token: &str) -> Result<(Option<Network>, Option<u16>), String> {
    let (address, rest) = if let Some(rest) = token.strip_prefix('[') {
        rest.split_once(']').ok_or("missing closing bracket after the IPv6 address")?
    } else if token.matches(':').count() > 1 {
        token.split_at(token.find('/').unwrap_or(token.len()))
    } else {
        token.split_at(token.find(['/', ':']).unwrap_or(token.len()))
    };
    let (prefix, port) = match rest.split_once(':') {
        Some((prefix, "*")) => (prefix, None),
        Some((prefix, digits)) => (prefix, Some(parse_port(digits)?)),
        None => (rest, None),
    };
    if prefix.is_empty() && (address == "*" || address.is_empty() && port.is_some()) {
        return Ok((None, port));
    }
    let address: IpAddr = address.parse().map_err(|_| {
        format!(
            "invalid address {address:?}: expected a form such as 10.0.0.0/8, [fd00::1]:80 or *"
        )
    })?;
    let max = if address.is_ipv4() { 32 } else { 128 };
    let length = match prefix.strip_prefix('/') {
        None if prefix.is_empty() => Some(max),
        None => return Err(format!("unexpected {prefix:?} after the address: expected / or :")),
        Some(digits) => digits.parse().ok().filter(|length| *length <= max),
    };
    let length =
        length.ok_or_else(|| format!("invalid prefix length {prefix:?}: expected /0 to /{max}"))?;
    Ok((Some(Network { address, prefix: length }), port))
}

#[cfg(test)]
mod tests;
