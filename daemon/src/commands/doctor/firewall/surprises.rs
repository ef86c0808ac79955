//! Finds firewall rules that cannot work as their author expects.
//!
//! Rules are usually written for a local service with tracked connections. So this compares the rules that a client
//! would meet there with those that it meets on its way to the node. It also follows the node's own packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use host::firewall::{Firewall, Outcome, Packet, Rule, Verdict};

use super::commands::{accept_command, persistence};
use super::needs::Need;
use super::{AREA, MAX_EXAMPLES, Report, Traffic};

const FORWARDING_HOOKS: [&str; 3] = ["prerouting", "forward", "postrouting"];
/// The priorities at which the kernel translates destinations and sources.
const DSTNAT: i64 = -100;
const SRCNAT: i64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    BlocksByState,
    Shadowed,
    InInput,
    AboutToBeShadowed,
    AdmitsByState,
    TranslatesDestination,
    TranslatesSource,
}

impl Problem {
    fn message_and_fix(self) -> (&'static str, &'static str) {
        const BY_FLAGS: &str = "match new connections with `--syn` or `tcp flags syn / syn,ack` instead of their state, or use the \
                                service's allow and deny keys and its limits";
        match self {
            Problem::BlocksByState => (
                "does not block the VIP's clients, because their connections are not tracked",
                BY_FLAGS,
            ),
            Problem::Shadowed => (
                "does not block the VIP's clients, because an earlier rule accepts them",
                "move it before the rules that accept the node's traffic",
            ),
            Problem::InInput => (
                "does not block the VIP's clients, because their packets do not pass the input hook",
                "if it should, repeat it at the start of a forward chain, or use the service's allow and deny keys",
            ),
            Problem::AboutToBeShadowed => (
                "would stop blocking the VIP's clients after the commands above",
                "move it back to the start of its chain afterward",
            ),
            Problem::AdmitsByState => (
                "does not admit the VIP's clients, because their connections are not tracked",
                "accept all packets of these clients, whatever their state",
            ),
            Problem::TranslatesDestination => (
                "does not translate the VIP's connections, because DNAT needs them to be tracked",
                "remove it, and configure the port as a service whose pool has `forward = true`, and `transparent = true` \
                 if the backend must see its clients; for UDP, use an address that is not a VIP",
            ),
            Problem::TranslatesSource => (
                "is an SNAT to a VIP, whose replies go to the node instead of being translated back",
                "translate to this machine's own address instead, as MASQUERADE does, or to an address that is not a VIP",
            ),
        }
    }
}

/// Reports the rules that do not work. `advised` has the commands that `doctor` has printed already.
pub fn check(firewall: &Firewall, traffic: &Traffic<'_>, advised: &str, report: &mut Report) {
    let mut problems: BTreeMap<Problem, BTreeSet<&str>> = BTreeMap::new();
    for service in &traffic.services {
        for input in &traffic.uplinks {
            let syn = Packet {
                port: Some(service.port()),
                input,
                output: traffic.device,
                is_tracked: false,
                ..Packet::to(service.ip())
            };
            for (problem, rule) in client_problems(firewall, &syn, advised) {
                problems.entry(problem).or_default().insert(&rule.label);
            }
        }
    }
    for (problem, rule) in traffic.vips.iter().flat_map(|vip| nat_problems(firewall, *vip, traffic))
    {
        problems.entry(problem).or_default().insert(&rule.label);
    }

    for (problem, rules) in problems {
        let (message, fix) = problem.message_and_fix();
        for rule in rules.iter().take(MAX_EXAMPLES) {
            report.warn(AREA, format!("{rule} {message}"), fix);
        }
        if rules.len() > MAX_EXAMPLES {
            report.note(AREA, format!("{} rules have this problem", rules.len()));
        }
    }

    for (command, message) in dropped_node_traffic(firewall, traffic, advised) {
        report.warn(AREA, format!("{message}; run this command{}", persistence(&command)), command);
    }
}

/// Returns the NAT rules that name a VIP, whatever their ports and protocols.
fn nat_problems<'a>(
    firewall: &'a Firewall,
    vip: IpAddr,
    traffic: &Traffic<'_>,
) -> Vec<(Problem, &'a Rule)> {
    let mut problems = Vec::new();
    for (input, is_udp) in traffic.uplinks.iter().flat_map(|input| [(input, false), (input, true)])
    {
        let packet = Packet { input, is_udp, is_local: true, ..Packet::to(vip) };
        let chains = firewall.chains("prerouting", &packet).into_iter();
        let outcomes = chains.flat_map(|chain| chain.outcomes(&packet, |_| false));
        let named =
            outcomes.filter(|it| it.rule.verdict == Verdict::Translate && it.names_destination());
        problems.extend(named.map(|outcome| (Problem::TranslatesDestination, outcome.rule)));
    }

    let gives_vip = |rule: &&Rule| matches!(&rule.verdict, Verdict::TranslateSource(Some(to)) if to.contains(&vip));
    problems
        .extend(firewall.rules().filter(gives_vip).map(|rule| (Problem::TranslatesSource, rule)));
    problems
}

fn client_problems<'a>(
    firewall: &'a Firewall,
    syn: &Packet<'_>,
    advised: &str,
) -> Vec<(Problem, &'a Rule)> {
    let outcomes = |hooks: &[&str], packet, ignored| {
        let chains = hooks.iter().flat_map(|hook| firewall.chains(hook, packet));
        Vec::from_iter(chains.flat_map(|chain| chain.outcomes(packet, ignored)))
    };
    let tracked = Packet { is_tracked: true, ..*syn };
    let actual = outcomes(&FORWARDING_HOOKS, syn, |_| false);
    let mut seen = BTreeSet::from_iter(actual.iter().map(|outcome| &outcome.rule.label));
    let can_drop = actual.iter().any(|outcome| outcome.rule.verdict == Verdict::Drop);

    let mut problems = Vec::new();
    for expected in outcomes(&FORWARDING_HOOKS, &tracked, |_| false) {
        let problem = match expected.rule.verdict {
            Verdict::Drop => Problem::BlocksByState,
            Verdict::Accept if can_drop && expected.is_specific() => Problem::AdmitsByState,
            _ => continue,
        };
        if seen.insert(&expected.rule.label) {
            problems.push((problem, expected.rule));
        }
    }

    // These rules may protect something else, so a working rule for the same clients excuses them.
    let blocks =
        |outcome: &Outcome<'_>| outcome.rule.verdict == Verdict::Drop && outcome.is_specific();
    let unreached = outcomes(&FORWARDING_HOOKS, &tracked, |rule| rule.verdict == Verdict::Accept);
    let assigned = Packet { is_local: true, ..tracked };
    let local = outcomes(&["input"], &assigned, |_| false);
    for (problem, candidates) in [(Problem::Shadowed, unreached), (Problem::InInput, local)] {
        for expected in candidates.into_iter().filter(blocks) {
            let replaces = |other| blocks(other) && expected.has_same_sources(other);
            if seen.insert(&expected.rule.label) && !actual.iter().any(replaces) {
                problems.push((problem, expected.rule));
            }
        }
    }

    for chain in firewall.chains("forward", syn) {
        if advised.contains(&accept_command(chain, &Need::ToDevice(syn.output.into()))) {
            let working = chain.outcomes(syn, |_| false).into_iter().filter(blocks);
            problems.extend(working.map(|outcome| (Problem::AboutToBeShadowed, outcome.rule)));
        }
    }
    problems
}

/// Finds the rules that certainly drop the node's traffic with a backend. Returns a message for each repair command.
fn dropped_node_traffic(
    firewall: &Firewall,
    traffic: &Traffic<'_>,
    advised: &str,
) -> BTreeMap<String, String> {
    let device = traffic.device;
    let mut found = BTreeMap::new();
    let mut follow = |hooks: &[&str], packet: Packet<'_>, need: Need, subject: &str| {
        for &hook in hooks {
            // iptables cannot match the input interface after routing.
            let by_source = packet
                .source
                .filter(|_| hook == "postrouting" && !packet.is_reply)
                .map(Need::FromAddress);
            for chain in firewall.chains(hook, &packet) {
                // On the uplink's side of the NAT, a health check has the host's address.
                let is_translated = packet.is_tracked
                    && match packet.is_reply {
                        true => hook == "prerouting" && chain.base.priority <= DSTNAT,
                        false => hook == "postrouting" && chain.base.priority >= SRCNAT,
                    };
                let is_advised = chain.table.name == "firewalld"
                    || advised.contains(&accept_command(chain, &Need::FromDevice(device.into())));
                if !is_translated
                    && !is_advised
                    && let Some(rule) = chain.always(&Verdict::Drop, &packet)
                {
                    let command = accept_command(chain, by_source.as_ref().unwrap_or(&need));
                    found.entry(command).or_insert(format!("{} drops {subject}", rule.label));
                }
            }
        }
    };

    let vips = &traffic.vips;
    for &(backend, output) in &traffic.backends {
        let sources = traffic.check_sources.iter().chain(vips);
        for &source in sources.filter(|source| source.is_ipv4() == backend.is_ipv4()) {
            let is_check = !vips.contains(&source);
            let syn = Packet {
                source: Some(source),
                port: Some(backend.port()),
                input: device,
                output: output.unwrap_or_default(),
                is_local: output.is_none(),
                is_tracked: is_check,
                ..Packet::to(backend.ip())
            };
            let subject = match is_check {
                true => {
                    format!("the health checks, which have the address {source} inside this host")
                }
                false => format!("the connections from {source} to the backend {backend}"),
            };
            let hooks = if output.is_some() { &FORWARDING_HOOKS[..] } else { &["prerouting"] };
            follow(hooks, syn, Need::FromDevice(device.into()), &subject);

            let Some(output) = output else { continue };
            let reply = Packet {
                source: Some(backend.ip()),
                destination: Some(source),
                source_port: Some(backend.port()),
                port: None,
                input: output,
                output: device,
                is_reply: true,
                ..syn
            };
            let need =
                if is_check { Need::ToAddress(source) } else { Need::Replies(backend, source) };
            follow(hooks, reply, need, &format!("the replies to {subject}"));
        }
    }
    found
}

#[cfg(test)]
mod tests;
