//! The commands that make a firewall accept the node's traffic.

use std::ops::RangeInclusive;

use host::firewall::Chain;

use super::needs::Need;
use crate::output::text::shell_word;

/// Returns the command that inserts a rule at the top of a chain.
pub fn accept_command(Chain { table, base }: Chain<'_>, need: &Need) -> String {
    let [name, chain] = [&table.name, &base.name].map(|word| shell_word(word));
    match table.iptables {
        Some(tool) if table.name == "filter" => {
            format!("{tool} -I {chain} {} -j ACCEPT", need.iptables_match())
        }
        Some(tool) => format!("{tool} -I {chain} -t {name} {} -j ACCEPT", need.iptables_match()),
        None => {
            format!("nft insert rule {} {name} {chain} {} accept", table.family, need.nft_match())
        }
    }
}

/// Returns the command that suits the program which manages a chain, unless the command for another need covers this
/// one. `zone` is firewalld's zone for the peers' packets, unless that is the default zone.
pub fn advice(chain: Chain<'_>, need: &Need, zone: Option<&str>) -> Option<String> {
    if chain.table.name == "firewalld" {
        return Some(format!("firewall-cmd --permanent {}", need.firewalld_options(zone)?));
    }

    // Only firewalld's policies cannot match everything that goes to the node's device.
    (!matches!(need, Need::TransparentReplies(..))).then(|| accept_command(chain, need))
}

impl Need {
    /// Returns the options of an iptables rule that matches this traffic.
    fn iptables_match(&self) -> String {
        match self {
            Need::FromDevice(name) => format!("-i {name}"),
            Need::ToDevice(name) => format!("-o {name}"),
            Need::ToAddress(address) => format!("-d {address}"),
            Need::Replies(from, vip) => {
                format!("-s {} -d {vip} -p tcp --sport {}", from.ip(), from.port())
            }
            Need::TransparentReplies(from, ports) => {
                format!("-s {from} -p tcp --sport {}", range(ports, ':'))
            }
            Need::FromAddress(address) => format!("-s {address}"),
            Need::From(other, protocol, port) => format!("-s {other} -p {protocol} --dport {port}"),
            Need::To(other, protocol, port) => format!("-d {other} -p {protocol} --dport {port}"),
        }
    }

    /// Returns the expression of an nftables rule that matches this traffic.
    fn nft_match(&self) -> String {
        let ip = if self.is_ipv6() { "ip6" } else { "ip" };
        match self {
            Need::FromDevice(name) => format!("iifname {name}"),
            Need::ToDevice(name) => format!("oifname {name}"),
            Need::ToAddress(address) => format!("{ip} daddr {address}"),
            Need::Replies(from, vip) => {
                format!("{ip} saddr {} {ip} daddr {vip} tcp sport {}", from.ip(), from.port())
            }
            Need::TransparentReplies(from, ports) => {
                format!("{ip} saddr {from} tcp sport {}", range(ports, '-'))
            }
            Need::FromAddress(address) => format!("{ip} saddr {address}"),
            Need::From(other, protocol, port) => {
                format!("{ip} saddr {other} {protocol} dport {port}")
            }
            Need::To(other, protocol, port) => {
                format!("{ip} daddr {other} {protocol} dport {port}")
            }
        }
    }

    /// Returns the options with which `firewall-cmd` accepts this traffic, if it gets its own rule.
    fn firewalld_options(&self, zone: Option<&str>) -> Option<String> {
        let family = if self.is_ipv6() { "ipv6" } else { "ipv4" };
        let rich_rule = |rule| format!("--add-rich-rule 'rule family={family} {rule} accept'");
        match self {
            Need::FromDevice(name) => Some(format!("--zone trusted --add-interface {name}")),
            Need::ToAddress(vip) => {
                let rule = rich_rule(format!("destination address={vip}"));
                Some(format!("--policy holdfast {rule}"))
            }
            Need::From(other, protocol, port) => {
                let source = format!("source address={other} port port={port} protocol={protocol}");
                let rule = rich_rule(source);
                match zone {
                    Some(zone) => Some(format!("--zone {} {rule}", shell_word(zone))),
                    None => Some(rule),
                }
            }
            Need::FromAddress(vip) => {
                let rule = rich_rule(format!("source address={vip}"));
                Some(format!("--policy holdfast {rule}"))
            }
            Need::TransparentReplies(from, ports) => {
                let source = format!(
                    "source address={from} source-port port={} protocol=tcp",
                    range(ports, '-')
                );
                Some(format!("--policy holdfast {}", rich_rule(source)))
            }
            Need::ToDevice(_) | Need::To(..) | Need::Replies(..) => None,
        }
    }

    fn is_ipv6(&self) -> bool {
        match self {
            Need::FromDevice(_) | Need::ToDevice(_) => false,
            Need::ToAddress(address)
            | Need::FromAddress(address)
            | Need::Replies(_, address)
            | Need::TransparentReplies(address, _)
            | Need::From(address, ..)
            | Need::To(address, ..) => address.is_ipv6(),
        }
    }
}

fn range(ports: &RangeInclusive<u16>, separator: char) -> String {
    let (first, last) = (ports.start(), ports.end());
    if first == last { first.to_string() } else { format!("{first}{separator}{last}") }
}

/// Adds the commands that must surround those for firewalld.
pub fn completed(mut commands: String) -> String {
    if commands.contains("--policy holdfast") {
        let steps = [
            "--new-policy holdfast",
            "--policy holdfast --add-ingress-zone ANY",
            "--policy holdfast --add-egress-zone ANY",
        ];
        commands
            .insert_str(0, &steps.map(|it| format!("firewall-cmd --permanent {it}\n")).concat());
    }
    if commands.contains("firewall-cmd") { commands + "\nfirewall-cmd --reload" } else { commands }
}

/// Explains how to make the effect of `commands` survive a reboot. firewalld's commands are permanent already.
pub fn persistence(commands: &str) -> String {
    let uses = |tools: &[&str]| {
        commands.lines().any(|line| tools.iter().any(|tool| line.starts_with(tool)))
    };
    let mut text = String::new();
    if uses(&["nft "]) {
        text += "; to keep the nft rules after a reboot, add them to the start of their chains in /etc/nftables.conf, and \
                 enable nftables.service";
    }
    if uses(&["iptables ", "ip6tables "]) {
        text += "; to keep the iptables rules after a reboot, run `netfilter-persistent save` or, with ufw, add them to \
                 /etc/ufw/before.rules and before6.rules";
    }
    text
}
