//! Reads the host's own rules from iptables and nftables, and finds those that can decide on a TCP packet.
//!
//! A condition that depends on anything unknown may or may not match, so a packet can have several outcomes.

mod iptables;
mod nft;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::topology::subnet;

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// Runs a program, and returns its output if it succeeds.
pub type Run<'a> = &'a dyn Fn(&str, &[&str]) -> Option<String>;
pub type Addresses = RangeInclusive<IpAddr>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Everything,
    /// Omits named sets, which can be huge, and all tables of iptables except `nat`.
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
    Port(Vec<RangeInclusive<u16>>),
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

/// A SYN, or the reply to one. `None` stands for any value.
#[derive(Clone, Copy, Debug)]
pub struct Packet<'a> {
    pub source: Option<IpAddr>,
    pub destination: IpAddr,
    pub port: Option<u16>,
    pub input: &'a str,
    pub output: &'a str,
    pub is_reply: bool,
    pub is_tracked: bool,
}

/// A rule or a policy that can end a packet's way through a base chain.
#[derive(Debug)]
pub struct Outcome<'a> {
    pub rule: &'a Rule,
    /// The conditions of the rule, and of the jumps that lead to it.
    conditions: Vec<&'a Condition>,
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
        let mut native = nft::read(run, scope);

        // nft also lists the chains of iptables-nft, but without their extensions.
        for table in &mut native {
            let twins = tables
                .iter()
                .filter(|other| other.family == table.family && other.name == table.name);
            let known = Vec::from_iter(twins.flat_map(|twin| &twin.bases).map(|base| &base.name));
            table.bases.retain(|base| !known.contains(&&base.name));
        }
        tables.extend(native);
        Firewall(tables)
    }

    /// Returns the base chains of a hook that see a packet.
    #[must_use]
    pub fn chains(&self, hook: &str, packet: &Packet<'_>) -> Vec<Chain<'_>> {
        let family = if packet.destination.is_ipv4() { "ip" } else { "ip6" };
        let can_translate = packet.is_tracked && !packet.is_reply;
        let tables = self.0.iter().filter(|table| [family, "inet"].contains(&&*table.family));
        tables
            .flat_map(|table| table.bases.iter().map(move |base| Chain { table, base }))
            .filter(|chain| chain.base.hook == hook && (can_translate || !chain.base.is_nat))
            .collect()
    }

    /// Returns all source addresses that the rules distinguish.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &Addresses> {
        let rules = self.0.iter().flat_map(|table| table.chains.values().flatten());
        rules.flat_map(|rule| &rule.conditions).flat_map(|condition| match &condition.test {
            Test::Source(Some(ranges)) => &ranges[..],
            _ => &[],
        })
    }
}

impl<'a> Chain<'a> {
    /// Returns a packet's possible outcomes, as if the `ignored` rules did not exist.
    #[must_use]
    pub fn outcomes(self, packet: &Packet<'_>, ignored: fn(&Rule) -> bool) -> Vec<Outcome<'a>> {
        let mut walk = Walk { chain: self, packet, ignored, outcomes: Vec::new() };
        if walk.visit(&self.base.name, &[]) {
            walk.outcomes.push(Outcome { rule: &self.base.policy, conditions: Vec::new() });
        }
        walk.outcomes
    }

    /// Returns the deciding rule if a packet certainly gets this verdict.
    #[must_use]
    pub fn always(self, verdict: &Verdict, packet: &Packet<'_>) -> Option<&'a Rule> {
        let outcomes = self.outcomes(packet, |_| false);
        let is_certain = outcomes.iter().all(|outcome| outcome.rule.verdict == *verdict);
        outcomes.last().filter(|_| is_certain).map(|outcome| outcome.rule)
    }
}

impl Outcome<'_> {
    /// Returns whether the rule is meant for particular addresses or ports, unlike a final "drop the rest".
    #[must_use]
    pub fn is_specific(&self) -> bool {
        self.conditions.iter().any(|condition| match condition.test {
            Test::Source(_) => true,
            Test::Destination(_) | Test::Port(_) => !condition.is_negated,
            _ => false,
        })
    }

    #[must_use]
    pub fn names_destination(&self) -> bool {
        self.conditions.iter().any(|condition| {
            matches!(condition.test, Test::Destination(_)) && !condition.is_negated
        })
    }

    #[must_use]
    pub fn has_same_sources(&self, other: &Outcome<'_>) -> bool {
        self.sources().eq(other.sources())
    }

    fn sources(&self) -> impl Iterator<Item = &Condition> {
        self.conditions
            .iter()
            .copied()
            .filter(|condition| matches!(condition.test, Test::Source(_)))
    }
}

struct Walk<'a, 'p> {
    chain: Chain<'a>,
    packet: &'p Packet<'p>,
    ignored: fn(&Rule) -> bool,
    outcomes: Vec<Outcome<'a>>,
}

impl<'a> Walk<'a, '_> {
    /// Collects the outcomes in a chain, and returns whether the packet can return from it. The kernel rejects loops.
    fn visit(&mut self, name: &str, path: &[&'a Condition]) -> bool {
        let mut can_return = false;
        for rule in self.chain.table.chains.get(name).into_iter().flatten() {
            let results = rule.conditions.iter().map(|condition| self.matches(condition));
            let results = Vec::from_iter(results);
            if results.contains(&Some(false)) || (self.ignored)(rule) {
                continue;
            }

            let conditions = Vec::from_iter(path.iter().copied().chain(&rule.conditions));
            let mut can_continue = results.contains(&None);
            match &rule.verdict {
                Verdict::Jump(target) => can_continue |= self.visit(target, &conditions),
                Verdict::Goto(target) => can_return |= self.visit(target, &conditions),
                Verdict::Return => can_return = true,
                _ => self.outcomes.push(Outcome { rule, conditions }),
            }
            if !can_continue {
                return can_return;
            }
        }
        true
    }

    /// Returns `None` if both results are possible.
    fn matches(&self, condition: &Condition) -> Option<bool> {
        let packet = self.packet;
        let result = match &condition.test {
            Test::Source(ranges) => match (ranges.as_deref()?, packet.source) {
                (ranges, Some(source)) => contains(ranges, &source),
                ([only], None) if only.start().is_loopback() => false,
                _ => return None,
            },
            Test::Destination(ranges) => contains(ranges, &packet.destination),
            Test::Port(ranges) => contains(ranges, &packet.port?),
            Test::Input(patterns) => names(patterns, packet.input),
            Test::Output(patterns) => names(patterns, packet.output),
            Test::IsIpv4(is_ipv4) => *is_ipv4 == packet.destination.is_ipv4(),
            Test::Flags { mask, value } => {
                *value == mask & if packet.is_reply { SYN | ACK } else { SYN }
            }
            Test::State(states) if !packet.is_tracked => names(states, "untracked"),
            Test::State(states) => {
                names(states, if packet.is_reply { "established" } else { "new" })
            }
            Test::Connection => return (!packet.is_tracked).then_some(false),
            // Kubernetes and VPNs put such exceptions ahead of the NAT rules for ordinary traffic.
            Test::Metadata(result) if self.chain.base.is_nat => *result,
            Test::Constant(result) => *result,
            Test::Metadata(_) | Test::Unknown => return None,
        };
        Some(result != condition.is_negated)
    }
}

impl Rule {
    fn policy(chain: &str, drops: bool) -> Rule {
        let verdict = if drops { Verdict::Drop } else { Verdict::Accept };
        Rule { label: format!("the policy of {chain}"), verdict, conditions: Vec::new() }
    }
}

fn contains<T: PartialOrd>(ranges: &[RangeInclusive<T>], value: &T) -> bool {
    ranges.iter().any(|range| range.contains(value))
}

fn names(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => pattern == name,
    })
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
