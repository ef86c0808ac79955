//! Parses a filter expression.

use std::net::IpAddr;

use super::{
    BackendPattern, Compare, EndpointPattern, Expression, Filter, FilterError, MAX_BYTES, Network,
    Side,
};
use crate::conns::TcpState;

/// Maximum nesting depth of parentheses and negations.
pub(super) const MAX_DEPTH: usize = 64;

pub(super) fn parse(text: &str) -> Result<Filter, FilterError> {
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
        const TESTS: &str = "host, port, service, backend, state, src, dst, sport or dport";
        let token = self.expect_token(&format!("condition ({TESTS})"))?;
        match token.as_str() {
            "host" => self.address(Side::Any),
            "port" => self.port(Side::Any),
            "backend" => self.backend(),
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
        let pattern = parse_address(&token).map_err(|message| self.error_at_previous(&message))?;
        Ok(Expression::Address { side, pattern, equal })
    }

    fn backend(&mut self) -> Result<Expression, FilterError> {
        let equal = self.parse_equality();
        let text = self.expect_token("backend's name, POOL/NAME or address")?;
        let pattern = BackendPattern { address: parse_address(&text).ok(), text };
        Ok(Expression::Backend { pattern, equal })
    }

    fn port(&mut self, side: Side) -> Result<Expression, FilterError> {
        // As in tcpdump, `port` needs no operator.
        let is_implied = side == Side::Any && self.peek().and_then(Compare::parse).is_none();
        let compare = if is_implied { Compare::Equal } else { self.compare()? };
        let token = self.expect_token("port, for example :80")?;
        let digits = token.strip_prefix(':').unwrap_or(&token);
        let port = parse_port(digits).map_err(|message| self.error_at_previous(&message))?;
        Ok(Expression::Port { side, compare, port })
    }

    fn compare(&mut self) -> Result<Compare, FilterError> {
        let token = self.expect_token("operator, for example = or >=")?;
        Compare::parse(&token).ok_or_else(|| {
            self.error_at_previous(&format!(
                "invalid operator {token:?}: expected =, !=, <, <=, > or >="
            ))
        })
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
fn parse_address(token: &str) -> Result<EndpointPattern, String> {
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
        return Ok(EndpointPattern { network: None, port });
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
    Ok(EndpointPattern { network: Some(Network { address, prefix: length }), port })
}
