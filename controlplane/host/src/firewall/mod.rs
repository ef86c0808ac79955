//! Reads the host's own rules from iptables and nftables, and finds those that can decide on a packet.
//!
//! A condition that depends on anything unknown may or may not match, so a packet can have several outcomes.

mod iptables;
mod nft;
#[cfg(test)]
mod tests;
mod walk;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::topology::subnet;

pub use walk::{Evaluation, Outcome};

/// Runs a program, and returns its output if it succeeds.
pub type Run<'a> = &'a dyn Fn(&str, &[&str]) -> Option<String>;
pub type Addresses = RangeInclusive<IpAddr>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Everything,
    /// Omits the tables without NAT, and named sets, which can be huge. Verdict maps that lead to source NAT are read.
    Nat,
}

#[derive(Debug)]
pub struct Firewall(Vec<Table>);

#[derive(Debug, PartialEq, Eq)]
pub struct Table {
    pub name: String,
    /// `ip`, `ip6` or `inet`.
    pub family: String,
    /// The variant of iptables that manages the table, if any.
    pub iptables: Option<&'static str>,
    bases: Vec<BaseChain>,
    chains: BTreeMap<String, Vec<Rule>>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct BaseChain {
    pub name: String,
    pub priority: i64,
    hook: String,
    is_nat: bool,
    policy: Rule,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Rule {
    /// A noun phrase by which an operator can find the rule.
    pub label: String,
    pub verdict: Verdict,
    conditions: Vec<Condition>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Accept,
    /// Includes rejecting.
    Drop,
    Masquerade,
    /// SNAT, with the new addresses if the rule names them.
    TranslateSource(Option<Addresses>),
    /// Any other kind of NAT.
    Translate,
    Return,
    Jump(String),
    Goto(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    test: Test,
    is_negated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Test {
    /// `None` stands for a set whose elements are unknown.
    Source(Option<Vec<Addresses>>),
    Destination(Vec<Addresses>),
    /// Types of the destination address, such as `local`.
    DestinationType(Vec<String>),
    /// Names or numbers of transport protocols.
    Protocol(Vec<String>),
    SourcePort(Vec<RangeInclusive<u16>>),
    Port(Vec<RangeInclusive<u16>>),
    /// Passes if the route to the source leaves through the input interface.
    StrictReversePath,
    /// Interface names, which can end with the wildcard `*`.
    Input(Vec<String>),
    Output(Vec<String>),
    IsIpv4(bool),
    Flags {
        mask: u8,
        value: u8,
    },
    State(Vec<String>),
    /// Any other property of a tracked connection.
    Connection,
    /// A test of marks or of IPsec, with its result for a packet that has neither.
    Metadata(bool),
    Constant(bool),
    Unknown,
}

/// The first packet of a connection, or the reply to it. `None` stands for any value.
#[derive(Clone, Copy, Debug)]
pub struct Packet<'a> {
    pub is_ipv4: bool,
    pub is_udp: bool,
    pub source: Option<IpAddr>,
    pub destination: Option<IpAddr>,
    pub source_port: Option<u16>,
    pub port: Option<u16>,
    pub input: &'a str,
    pub output: &'a str,
    /// Whether the destination is assigned to this host.
    pub is_local: bool,
    /// Whether the route to the source leaves through another interface than the input.
    pub is_asymmetric: bool,
    pub is_reply: bool,
    pub is_tracked: bool,
}

impl Packet<'_> {
    /// Returns a tracked SYN between any addresses of one IP version.
    #[must_use]
    pub fn any(is_ipv4: bool) -> Self {
        Packet {
            is_ipv4,
            is_udp: false,
            source: None,
            destination: None,
            source_port: None,
            port: None,
            input: "",
            output: "",
            is_local: false,
            is_asymmetric: false,
            is_reply: false,
            is_tracked: true,
        }
    }

    /// Returns a tracked SYN to an address.
    #[must_use]
    pub fn to(destination: IpAddr) -> Self {
        Packet { destination: Some(destination), ..Packet::any(destination.is_ipv4()) }
    }
}

/// A base chain with its table.
#[derive(Clone, Copy, Debug)]
pub struct Chain<'a> {
    pub table: &'a Table,
    pub base: &'a BaseChain,
}

impl Firewall {
    /// Reads all tables except the nodes' own. A tool that is missing or fails contributes none.
    #[must_use]
    pub fn read(run: Run<'_>, scope: Scope) -> Firewall {
        let mut tables = iptables::read(run, scope);
        tables.extend(nft::read(run, scope, &tables));
        Firewall(tables)
    }

    /// Returns the base chains of a hook that see a packet.
    #[must_use]
    pub fn chains(&self, hook: &str, packet: &Packet<'_>) -> Vec<Chain<'_>> {
        let family = if packet.is_ipv4 { "ip" } else { "ip6" };
        let can_translate = packet.is_tracked && !packet.is_reply;
        let tables = self.0.iter().filter(|table| [family, "inet"].contains(&&*table.family));
        tables
            .flat_map(|table| table.bases.iter().map(move |base| Chain { table, base }))
            .filter(|chain| chain.base.hook == hook && (can_translate || !chain.base.is_nat))
            .collect()
    }

    /// Returns whether any chain of a hook can drop any packet.
    #[must_use]
    pub fn filters(&self, hook: &str) -> bool {
        let chains = [true, false].map(|is_ipv4| self.chains(hook, &Packet::any(is_ipv4)));
        chains.into_iter().flatten().any(Chain::can_drop)
    }

    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.0.iter().flat_map(|table| table.chains.values().flatten())
    }

    /// Returns all source addresses that the rules distinguish.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &Addresses> {
        self.rules().flat_map(|rule| &rule.conditions).flat_map(|condition| match &condition.test {
            Test::Source(Some(ranges)) => &ranges[..],
            _ => &[],
        })
    }
}

impl Condition {
    fn new(test: Test) -> Condition {
        Condition { test, is_negated: false }
    }
}

impl Rule {
    /// Returns a rule whose effect is unknown, such as one that passes packets to a program. It may drop them.
    fn opaque(label: String, mut conditions: Vec<Condition>) -> Rule {
        conditions.push(Condition::new(Test::Unknown));
        Rule { label, verdict: Verdict::Drop, conditions }
    }

    fn policy(chain: &str, drops: bool) -> Rule {
        let verdict = if drops { Verdict::Drop } else { Verdict::Accept };
        Rule { label: format!("the policy of {chain}"), verdict, conditions: Vec::new() }
    }
}

/// Parses `ADDRESS`, `ADDRESS/LENGTH` or `FIRST-LAST`.
fn addresses(text: &str) -> Option<Addresses> {
    if let Some((address, length)) = text.split_once('/') {
        return Some(subnet(address.parse().ok()?, length.parse().ok()?));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

fn ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once(['-', ':']).unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Returns the TCP flags that a text names.
fn flags(text: &str) -> u8 {
    let text = text.to_lowercase();
    let all = ["fin", "syn", "rst", "psh", "ack", "urg", "ecn", "cwr"].into_iter().enumerate();
    all.filter(|(_, name)| text.contains(name)).map(|(bit, _)| 1 << bit).sum()
}
