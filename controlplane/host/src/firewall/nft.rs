//! Parses the ruleset of nftables (libnftables-json(5)).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Value, json};

use super::{
    BaseChain, Condition, Rule, Run, Scope, Table, Test, Verdict, addresses, flags, ports,
};

type Chains = BTreeMap<String, Vec<Rule>>;

/// Reads the tables that have a base chain which is not `known` yet. nft also lists the chains of iptables-nft, but
/// without their extensions.
pub(super) fn read(run: Run<'_>, scope: Scope, known: &[Table]) -> Vec<Table> {
    let mut tables: BTreeMap<_, Vec<BaseChain>> = BTreeMap::new();
    for_each_object(&run("nft", &["-j", "list", "chains"]).unwrap_or_default(), |object| {
        let chain = &object["chain"];
        let [family, table, name] = ["family", "table", "name"].map(|key| text(&chain[key]));

        let twins = known.iter().filter(|other| other.family == family && other.name == table);
        let is_known = twins.flat_map(|twin| &twin.bases).any(|base| base.name == name);
        let is_in_scope = scope == Scope::Everything || chain["type"] == "nat";
        if chain["hook"].is_string() && table != "holdfast" && is_in_scope && !is_known {
            tables.entry((family, table)).or_default().push(base_chain(chain));
        }
    });

    let read_table = |((family, name), bases): ((String, String), Vec<_>)| {
        let chains = match scope {
            Scope::Everything => {
                let table = json!({"table": {"family": family, "name": name}});
                Parser::default().chains(&request(run, "-j", &table))
            }
            Scope::Nat => source_nat_chains(run, &family, &name, &bases),
        };
        Table { name, family, iptables: None, bases, chains }
    };
    tables.into_iter().map(read_table).collect()
}

/// Lists an object. A name in JSON cannot be mistaken for a command.
fn request(run: Run<'_>, options: &str, object: &Value) -> String {
    let command = json!({"nftables": [{"list": object}]});
    run("nft", &[options, &command.to_string()]).unwrap_or_default()
}

/// Reads a table without its sets, except for the verdict maps that can lead to source NAT. Docker reaches all of its
/// masquerade rules through such a map.
fn source_nat_chains(run: Run<'_>, family: &str, table: &str, bases: &[BaseChain]) -> Chains {
    let listing = request(run, "-jt", &json!({"table": {"family": family, "name": table}}));
    let mut parser = Parser { is_terse: true, ..Parser::default() };
    let mut requested = BTreeSet::new();
    loop {
        let chains = parser.chains(&listing);
        let starts = bases.iter().filter(|base| base.hook == "postrouting");
        let reached = reachable(&chains, starts.map(|base| &*base.name).collect());
        let uses = parser.verdict_maps.iter().filter(|(chain, _)| reached.contains(&**chain));
        let missing = Vec::from_iter(
            uses.map(|(_, map)| map.clone()).filter(|map| requested.insert(map.clone())),
        );
        if missing.is_empty() {
            return chains;
        }

        for name in missing {
            let map = json!({"map": {"family": family, "table": table, "name": name}});
            for_each_object(&request(run, "-j", &map), |object| parser.add_set(&object));
        }
    }
}

/// Returns the chains in `pending`, and all chains that they can jump to.
fn reachable<'a>(chains: &'a Chains, mut pending: Vec<&'a str>) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    while let Some(chain) = pending.pop() {
        if !reached.insert(chain) {
            continue;
        }
        for rule in chains.get(chain).into_iter().flatten() {
            if let Verdict::Jump(target) | Verdict::Goto(target) = &rule.verdict {
                pending.push(target);
            }
        }
    }
    reached
}

fn base_chain(chain: &Value) -> BaseChain {
    BaseChain {
        name: text(&chain["name"]),
        priority: chain["prio"].as_i64().unwrap_or_default(),
        hook: text(&chain["hook"]),
        is_nat: chain["type"] == "nat",
        policy: Rule::policy(&describe_chain(chain, "name"), chain["policy"] == "drop"),
    }
}

/// Describes the chain whose name an object has under `key`.
fn describe_chain(object: &Value, key: &str) -> String {
    format!("the nft chain {:?}", ["family", "table", key].map(|key| text(&object[key])).join(" "))
}

/// Parses one object at a time. As a whole, the listing of a large ruleset would take hundreds of MiB.
fn for_each_object(listing: &str, handle: impl FnMut(Value)) {
    let _incomplete =
        serde_json::Deserializer::from_str(listing).deserialize_map(&mut Objects(handle));
}

/// Visits `{"nftables": [OBJECT, ...]}`.
struct Objects<F>(F);

impl<'de, F: FnMut(Value)> Visitor<'de> for &mut Objects<F> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a listing of nft")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        map.next_key::<IgnoredAny>()?;
        map.next_value_seed(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut objects: A) -> Result<(), A::Error> {
        while let Some(object) = objects.next_element()? {
            self.0(object);
        }
        Ok(())
    }
}

impl<'de, F: FnMut(Value)> DeserializeSeed<'de> for &mut Objects<F> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_seq(self)
    }
}

#[derive(Default)]
struct Parser {
    /// The table's listing omits the elements of sets.
    is_terse: bool,
    /// The elements of the named sets and maps.
    sets: BTreeMap<String, Value>,
    /// Each chain that uses a named verdict map, with the name of the map.
    verdict_maps: BTreeSet<(String, String)>,
}

impl Parser {
    /// Returns the rules of a table by their chains. nft lists the sets before the rules.
    fn chains(&mut self, listing: &str) -> Chains {
        let mut chains = Chains::new();
        for_each_object(listing, |object| match tagged(&object) {
            ("rule", rule) => {
                let (chain, statements) = (text(&rule["chain"]), list(&rule["expr"]));
                let maps =
                    statements.iter().filter_map(|statement| set_name(&statement["vmap"]["data"]));
                self.verdict_maps.extend(maps.map(|map| (chain.clone(), map.into())));

                let label = format!(
                    "the rule with handle {} in {}",
                    rule["handle"],
                    describe_chain(rule, "chain")
                );
                chains.entry(chain).or_default().extend(self.rules(&label, statements));
            }
            _ if !self.is_terse => self.add_set(&object),
            _ => {}
        });
        chains
    }

    fn add_set(&mut self, object: &Value) {
        if let ("set" | "map", set) = tagged(object) {
            self.sets.insert(text(&set["name"]), set.get("elem").cloned().unwrap_or(json!([])));
        }
    }

    /// Returns one rule for each verdict, of which a verdict map has several.
    fn rules(&self, label: &str, statements: &[Value]) -> Vec<Rule> {
        let rule = |verdict, conditions| Rule { label: label.into(), verdict, conditions };
        let mut conditions = Vec::new();
        for statement in statements {
            if let Some(verdict) = verdict(statement) {
                conditions.extend(implied_by_rejection(&statement["reject"]));
                return vec![rule(verdict, conditions)];
            }

            match tagged(statement) {
                ("match", test) => conditions.extend(self.conditions(
                    &test["left"],
                    &text(&test["op"]),
                    &test["right"],
                )),
                ("vmap", map) => {
                    let entry = |entry: &Value| {
                        let key = self.key_conditions(&map["key"], &entry[0]);
                        Some(rule(verdict(&entry[1])?, [&conditions[..], &key].concat()))
                    };
                    return self
                        .elements(&map["data"])
                        .into_iter()
                        .flatten()
                        .filter_map(entry)
                        .collect();
                }
                ("counter" | "log" | "mangle" | "notrack", _) => {}
                ("queue" | "synproxy" | "tproxy", _) => {
                    return vec![Rule::opaque(label.into(), conditions)];
                }
                // This is a target of iptables, whose own tool is missing.
                ("xt", _) if statements.last() == Some(statement) => {
                    return vec![Rule::opaque(label.into(), conditions)];
                }
                _ => conditions.push(Condition::new(opaque(statement))),
            }
        }
        Vec::new()
    }

    /// Returns the conditions under which a map's `key` has one element's `value`.
    fn key_conditions(&self, key: &Value, value: &Value) -> Vec<Condition> {
        let Some((fields, values)) = key.get("concat").zip(value.get("concat")) else {
            return self.conditions(key, "==", value);
        };
        let parts = list(fields).iter().zip(list(values));
        parts.flat_map(|(field, value)| self.conditions(field, "==", value)).collect()
    }

    fn conditions(&self, left: &Value, operator: &str, right: &Value) -> Vec<Condition> {
        let implied = |field: &Value| match field["payload"]["protocol"].as_str() {
            None | Some("th" | "ether") => Test::Constant(true),
            Some(protocol @ ("ip" | "ip6")) => Test::IsIpv4(protocol == "ip"),
            Some(protocol) => Test::Protocol(vec![protocol.into()]),
        };
        let fields = left.get("concat").or(left.get("&")).unwrap_or(left);
        let mut conditions = Vec::from_iter(list(fields).iter().map(implied).map(Condition::new));

        let test =
            self.test(left, operator, right).filter(|_| matches!(operator, "==" | "!=" | "in"));
        // Flags are "in" a list unless all of them are clear, and `fib ... oif` is compared with "missing".
        let is_inverted = (operator == "in" && selector(left) == "tcp flags")
            || (selector(left).starts_with("fib oif") && *right != true);
        conditions.push(Condition {
            test: test.unwrap_or_else(|| opaque(left)),
            is_negated: (operator == "!=") != is_inverted,
        });
        conditions
    }

    fn test(&self, left: &Value, operator: &str, right: &Value) -> Option<Test> {
        let values = self.elements(right).map(|elements| Vec::from_iter(elements.iter().map(text)));
        let ranges = || values.as_ref()?.iter().map(|value| addresses(value)).collect();
        let port_list = || values.as_ref()?.iter().map(|value| ports(value)).collect::<Option<_>>();
        let is_presence = right.is_boolean() || text(right) == "0";
        let named_flags = |value: &Value| flags(&value.to_string());

        Some(match &*selector(left) {
            "ip saddr" | "ip6 saddr" => Test::Source(ranges()),
            "ip daddr" | "ip6 daddr" => Test::Destination(ranges()?),
            "tcp sport" | "udp sport" | "th sport" => Test::SourcePort(port_list()?),
            "tcp dport" | "udp dport" | "th dport" => Test::Port(port_list()?),
            "fib type daddr" | "fib type daddr iif" => Test::DestinationType(values?),
            "fib oif saddr iif" | "fib oif saddr mark iif" if is_presence => {
                Test::StrictReversePath
            }
            "fib oif saddr" | "fib oif saddr mark" if is_presence => Test::Constant(true),
            "meta pkttype" => {
                Test::Constant(values?.iter().any(|it| it == "host" || it == "unicast"))
            }
            "meta iif" | "meta iifname" => Test::Input(values?),
            "meta oif" | "meta oifname" => Test::Output(values?),
            "meta nfproto" => Test::IsIpv4(right.as_str()? == "ipv4"),
            "meta l4proto" | "ip protocol" | "ip6 nexthdr" => Test::Protocol(values?),
            "meta mark" | "masked meta mark" => Test::Metadata(right.as_u64()? == 0),
            "ct state" => Test::State(values?),
            "ct status" if right == "dnat" => Test::Constant(false),
            "tcp flags" if operator == "in" => Test::Flags { mask: named_flags(right), value: 0 },
            "tcp flags" | "masked tcp flags" if right.get("set").is_none() => Test::Flags {
                mask: left["&"].get(1).map_or(u8::MAX, named_flags),
                value: named_flags(right),
            },
            _ => return None,
        })
    }

    /// Returns the elements of a set or a map, or else the value itself.
    fn elements<'a>(&'a self, value: &'a Value) -> Option<&'a [Value]> {
        let Some(name) = set_name(value) else {
            return Some(list(value.get("set").or(value.get("|")).unwrap_or(value)));
        };
        self.sets.get(name).map(list)
    }
}

fn set_name(value: &Value) -> Option<&str> {
    value.as_str()?.strip_prefix('@')
}

fn verdict(statement: &Value) -> Option<Verdict> {
    Some(match tagged(statement) {
        ("accept", _) => Verdict::Accept,
        ("drop" | "reject", _) => Verdict::Drop,
        ("masquerade", _) => Verdict::Masquerade,
        ("snat", to) => Verdict::TranslateSource(addresses(&text(&to["addr"]))),
        ("dnat" | "redirect", _) => Verdict::Translate,
        ("return", _) => Verdict::Return,
        ("jump", to) => Verdict::Jump(text(&to["target"])),
        ("goto", to) => Verdict::Goto(text(&to["target"])),
        _ => return None,
    })
}

/// Returns the condition that nft adds to a kind of `reject`, and does not list.
fn implied_by_rejection(rejection: &Value) -> Option<Condition> {
    Some(Condition::new(match rejection["type"].as_str()? {
        "tcp reset" => Test::Protocol(vec!["tcp".into()]),
        "icmp" => Test::IsIpv4(true),
        "icmpv6" => Test::IsIpv4(false),
        _ => return None,
    }))
}

/// Classifies an expression whose result is unknown.
fn opaque(expression: &Value) -> Test {
    if expression.to_string().contains("{\"ct") { Test::Connection } else { Test::Unknown }
}

/// Names the left side of a match, as in `ip saddr`.
fn selector(left: &Value) -> String {
    match tagged(left) {
        ("payload", payload) => {
            format!("{} {}", text(&payload["protocol"]), text(&payload["field"]))
        }
        ("fib", fib) => {
            let inputs = Vec::from_iter(list(&fib["flags"]).iter().map(text));
            format!("fib {} {}", text(&fib["result"]), inputs.join(" "))
        }
        ("&", operands) => format!("masked {}", selector(&operands[0])),
        (kind, details) => format!("{kind} {}", text(&details["key"])),
    }
}

/// Formats a value as nft would.
fn text(value: &Value) -> String {
    match tagged(value) {
        ("prefix", prefix) => format!("{}/{}", text(&prefix["addr"]), prefix["len"]),
        ("range", ends) => format!("{}-{}", text(&ends[0]), text(&ends[1])),
        ("elem", element) => text(&element["val"]),
        _ => value.as_str().map_or_else(|| value.to_string(), Into::into),
    }
}

/// Returns the only key of an object, with its value.
fn tagged(value: &Value) -> (&str, &Value) {
    let entry = value.as_object().and_then(|object| object.iter().next());
    entry.map_or(("", value), |(key, inner)| (key, inner))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}
