//! The routing rules that make the host consult a node's own tables first, as it does for an assigned address.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};

use super::{CREATE, change, dump};
use crate::Plan;

/// The high bits of the nodes' table numbers. The low 17 bits select the node and the table.
const PREFIX: u32 = 0x4846_0000;
const MAIN_PRIORITY: u32 = 32_766;

impl Plan {
    /// Returns the table with the routes to the node.
    pub(crate) fn table(&self) -> u32 {
        PREFIX | u32::from(self.port)
    }

    /// Returns the table that routes the VIPs to the node in any role. Only probes use it, and its number is their mark.
    pub(crate) fn probe_table(&self) -> u32 {
        self.table() | 1 << 16
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    family: AddressFamily,
    priority: u32,
    table: u32,
    pub has_mark: bool,
}

impl Rule {
    pub fn parse(bytes: &[u8]) -> Option<Rule> {
        let NetlinkPayload::InnerMessage(Message::NewRule(message)) =
            NetlinkMessage::deserialize(bytes).ok()?.payload
        else {
            return None;
        };
        let mut rule =
            Rule { family: message.header.family, priority: 0, table: 0, has_mark: false };
        for attribute in message.attributes {
            match attribute {
                RuleAttribute::Priority(priority) => rule.priority = priority,
                RuleAttribute::Table(table) => rule.table = table,
                RuleAttribute::FwMark(_) => rule.has_mark = true,
                _ => {}
            }
        }
        Some(rule)
    }

    pub fn is_own(&self) -> bool {
        self.table >> 17 == PREFIX >> 17
    }

    fn message(self) -> RuleMessage {
        let mut message = RuleMessage::default();
        (message.header.family, message.header.action) = (self.family, RuleAction::ToTable);
        // systemd-networkd deletes foreign rules with any other protocol.
        message.attributes = vec![
            RuleAttribute::Priority(self.priority),
            RuleAttribute::Table(self.table),
            RuleAttribute::Protocol(RouteProtocol::Kernel),
        ];
        message.attributes.extend(self.has_mark.then_some(RuleAttribute::FwMark(self.table)));
        message
    }
}

pub(super) fn list() -> io::Result<Vec<Vec<u8>>> {
    match dump(Message::GetRule(RuleMessage::default())) {
        // A kernel without policy routing has no rules.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(Vec::new()),
        result => result,
    }
}

/// Puts the rules of these nodes just ahead of all other rules, and deletes those of any other node.
pub fn update(plans: &[Plan]) -> io::Result<()> {
    let (own, others): (Vec<_>, Vec<_>) =
        list()?.iter().filter_map(|rule| Rule::parse(rule)).partition(Rule::is_own);
    let mut wanted = Vec::new();
    for (family, is_ipv4) in [(AddressFamily::Inet, true), (AddressFamily::Inet6, false)] {
        let priorities =
            others.iter().filter(|rule| rule.family == family).map(|rule| rule.priority);
        // Priority 0 would reverse the order of the rules that are added later without a priority.
        let priority =
            priorities.filter(|priority| *priority > 1).min().unwrap_or(MAIN_PRIORITY) - 1;
        for plan in plans
            .iter()
            .filter(|plan| plan.vips.iter().map(IpAddr::is_ipv4).any(|has| has == is_ipv4))
        {
            wanted.push(Rule { family, priority, table: plan.table(), has_mark: false });
            wanted.extend(plan.probe_tag.map(|_| Rule {
                family,
                priority,
                table: plan.probe_table(),
                has_mark: true,
            }));
        }
    }
    for rule in wanted.iter().filter(|rule| !own.contains(rule)) {
        match change(Message::NewRule(rule.message()), CREATE, libc::EEXIST) {
            // A kernel without policy routing has only the main table.
            Err(error)
                if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT)) => {}
            result => result?,
        }
    }
    let mut unwanted = own.into_iter().filter(|rule| !wanted.contains(rule));
    unwanted.try_for_each(|rule| change(Message::DelRule(rule.message()), NLM_F_ACK, libc::ENOENT))
}
