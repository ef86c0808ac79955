//! Parses the ruleset of nftables (libnftables-json(5)).

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    BaseChain, Condition, Rule, Run, Scope, Table, Test, Verdict, addresses, flags, ports,
};

pub(super) fn read(run: Run<'_>, scope: Scope) -> Vec<Table> {
    let options = if scope == Scope::Nat { "-jt" } else { "-j" };
    let listing = run("nft", &[options, "list", "ruleset"]).unwrap_or_default();
    let listing: Value = serde_json::from_str(&listing).unwrap_or_default();

    let objects = list(&listing["nftables"]);
    let tables = objects.iter().filter_map(|object| object.get("table"));
    tables
        .filter(|table| table["name"] != "holdfast")
        .map(|table| Parser { objects, table }.table())
        .collect()
}

struct Parser<'a> {
    objects: &'a [Value],
    table: &'a Value,
}

impl<'a> Parser<'a> {
    fn all(&self, kind: &str) -> impl Iterator<Item = &'a Value> {
        let objects = self.objects.iter().filter_map(move |object| object.get(kind));
        objects.filter(|object| {
            object["family"] == self.table["family"] && object["table"] == self.table["name"]
        })
    }

    fn table(&self) -> Table {
        let [family, name] = ["family", "name"].map(|key| text(&self.table[key]));
        let place =
            |chain| format!("the nft chain {:?}", format!("{family} {name} {}", text(chain)));

        let bases = self.all("chain").filter(|chain| chain["hook"].is_string());
        let bases = Vec::from_iter(bases.map(|chain| BaseChain {
            name: text(&chain["name"]),
            priority: chain["prio"].as_i64().unwrap_or_default(),
            hook: text(&chain["hook"]),
            is_nat: chain["type"] == "nat",
            policy: Rule::policy(&place(&chain["name"]), chain["policy"] == "drop"),
        }));

        let mut chains: BTreeMap<String, Vec<Rule>> = BTreeMap::new();
        for rule in self.all("rule") {
            let label =
                format!("the rule with handle {} in {}", rule["handle"], place(&rule["chain"]));
            chains
                .entry(text(&rule["chain"]))
                .or_default()
                .extend(self.rules(&label, list(&rule["expr"])));
        }
        Table { name, family, iptables: None, bases, chains }
    }

    /// Returns one rule for each verdict, of which a verdict map has several.
    fn rules(&self, label: &str, statements: &'a [Value]) -> Vec<Rule> {
        let rule = |verdict, conditions| Rule { label: label.into(), verdict, conditions };
        let mut conditions = Vec::new();
        for statement in statements {
            if let Some(verdict) = verdict(statement) {
                return vec![rule(verdict, conditions)];
            }

            match tagged(statement) {
                ("match", test) => conditions.extend(self.conditions(
                    &test["left"],
                    &text(&test["op"]),
                    &test["right"],
                )),
                ("vmap", map) => {
                    let entry = |entry: &'a Value| {
                        let key = self.conditions(&map["key"], "==", &entry[0]);
                        Some(rule(verdict(&entry[1])?, [&conditions[..], &key].concat()))
                    };
                    return self
                        .elements(&map["data"])
                        .into_iter()
                        .flatten()
                        .filter_map(entry)
                        .collect();
                }
                ("counter" | "log" | "mangle", _) => {}
                _ => conditions.push(Condition { test: opaque(statement), is_negated: false }),
            }
        }
        Vec::new()
    }

    fn conditions(&self, left: &Value, operator: &str, right: &'a Value) -> Vec<Condition> {
        let implied = match left["payload"]["protocol"].as_str() {
            None | Some("tcp" | "th" | "ether") => Test::Constant(true),
            Some(protocol @ ("ip" | "ip6")) => Test::IsIpv4(protocol == "ip"),
            Some(_) => Test::Constant(false),
        };
        let test =
            self.test(left, operator, right).filter(|_| matches!(operator, "==" | "!=" | "in"));

        // Flags are "in" a list unless all of them are clear.
        let is_negated = operator == "!=" || (operator == "in" && selector(left) == "tcp flags");
        vec![
            Condition { test: implied, is_negated: false },
            Condition { test: test.unwrap_or_else(|| opaque(left)), is_negated },
        ]
    }

    fn test(&self, left: &Value, operator: &str, right: &'a Value) -> Option<Test> {
        let values = self.elements(right).map(|elements| Vec::from_iter(elements.iter().map(text)));
        let ranges = || values.as_ref()?.iter().map(|value| addresses(value)).collect();
        let named_flags = |value: &Value| flags(&value.to_string());

        Some(match &*selector(left) {
            "ip saddr" | "ip6 saddr" => Test::Source(ranges()),
            "ip daddr" | "ip6 daddr" => Test::Destination(ranges()?),
            "tcp dport" | "th dport" => {
                Test::Port(values?.iter().map(|value| ports(value)).collect::<Option<_>>()?)
            }
            "meta iif" | "meta iifname" => Test::Input(values?),
            "meta oif" | "meta oifname" => Test::Output(values?),
            "meta nfproto" => Test::IsIpv4(right.as_str()? == "ipv4"),
            "meta l4proto" | "ip protocol" | "ip6 nexthdr" => {
                Test::Constant(values?.iter().any(|value| value == "tcp" || value == "6"))
            }
            "meta mark" | "masked meta mark" => Test::Metadata(right.as_u64()? == 0),
            "ct state" => Test::State(values?),
            "tcp flags" if operator == "in" => Test::Flags { mask: named_flags(right), value: 0 },
            "tcp flags" | "masked tcp flags" if right.get("set").is_none() => Test::Flags {
                mask: left["&"].get(1).map_or(u8::MAX, named_flags),
                value: named_flags(right),
            },
            _ => return None,
        })
    }

    /// Returns the elements of a set or a map, or else the value itself.
    fn elements(&self, value: &'a Value) -> Option<&'a [Value]> {
        let Some(name) = value.as_str().and_then(|text| text.strip_prefix('@')) else {
            return Some(list(value.get("set").or(value.get("|")).unwrap_or(value)));
        };
        self.all("set")
            .chain(self.all("map"))
            .find(|set| set["name"] == name)?
            .get("elem")
            .map(list)
    }
}

fn verdict(statement: &Value) -> Option<Verdict> {
    Some(match tagged(statement) {
        ("accept", _) => Verdict::Accept,
        ("drop" | "reject", _) => Verdict::Drop,
        ("masquerade", _) => Verdict::Masquerade,
        ("snat" | "dnat" | "redirect", _) => Verdict::Translate,
        ("return", _) => Verdict::Return,
        ("jump", to) => Verdict::Jump(text(&to["target"])),
        ("goto", to) => Verdict::Goto(text(&to["target"])),
        _ => return None,
    })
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
