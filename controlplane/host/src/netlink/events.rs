//! Reports changes of the host's network settings.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use netlink_packet_core::NlasIterator;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::{self, RecvFlags};

use super::gateways::is_advertised_default;
use super::{HEADER_LEN, messages, subscribe};

/// Every event about a table, a chain or a rule contains the table's name.
const OWN_TABLE: &[u8] = b"holdfast\0";
/// The most datagrams that one call reads from a socket, so that a flood of events cannot delay a repair.
const BURST: usize = 256;

#[derive(Debug)]
pub struct HostEvents {
    routing: OwnedFd,
    nftables: OwnedFd,
}

/// The parts of the host that may have changed.
#[derive(Debug, Default)]
pub struct Changed {
    /// Links and their addresses.
    pub interfaces: bool,
    /// Routes, routing rules, tc filters and sysctls.
    pub settings: bool,
    /// The default routes from IPv6 router advertisements.
    pub routers: bool,
    /// Any table, chain, rule or verdict map, but not the elements of another set.
    pub firewall: bool,
    pub own_table: bool,
}

impl HostEvents {
    pub fn subscribe() -> io::Result<HostEvents> {
        let routing = [
            libc::RTNLGRP_LINK,
            libc::RTNLGRP_TC,
            libc::RTNLGRP_IPV4_IFADDR,
            libc::RTNLGRP_IPV6_IFADDR,
            libc::RTNLGRP_IPV4_ROUTE,
            libc::RTNLGRP_IPV6_ROUTE,
            libc::RTNLGRP_IPV4_RULE,
            libc::RTNLGRP_IPV6_RULE,
            libc::RTNLGRP_IPV4_NETCONF,
            libc::RTNLGRP_IPV6_NETCONF,
        ];
        Ok(HostEvents {
            routing: subscribe(None, &routing)?,
            nftables: subscribe(Some(net::netlink::NETFILTER), &[libc::NFNLGRP_NFTABLES as u32])?,
        })
    }

    /// Waits until something has changed, or `timeout` has passed.
    pub fn wait(&self, timeout: Duration) -> Changed {
        let mut descriptors = [&self.routing, &self.nftables]
            .map(|socket| PollFd::from_borrowed_fd(socket.as_fd(), PollFlags::IN));
        let _interrupted = poll(&mut descriptors, Some(&timeout.try_into().unwrap_or_default()));

        let mut changed = Changed::default();
        let has_lost = receive(&self.routing, |kind, message| match kind {
            libc::RTM_NEWLINK | libc::RTM_DELLINK | libc::RTM_NEWADDR | libc::RTM_DELADDR => {
                changed.interfaces = true;
            }
            libc::RTM_NEWROUTE | libc::RTM_DELROUTE => {
                changed.settings = true;
                changed.routers |= is_advertised_default(message);
            }
            _ => changed.settings = true,
        });
        changed.interfaces |= has_lost;
        changed.routers |= has_lost;

        let has_lost = receive(&self.nftables, |kind, message| {
            if i32::from(kind & 0xff) <= libc::NFT_MSG_DELRULE {
                changed.firewall = true;
                // A false match only costs a query.
                changed.own_table |= message.windows(OWN_TABLE.len()).any(|it| it == OWN_TABLE);
            }
            changed.firewall |= changes_verdict_map(kind, message);
        });
        changed.firewall |= has_lost;
        changed.own_table |= has_lost;
        changed
    }
}

/// Returns whether an event adds or deletes an element with a verdict. Other sets, such as block lists, change often.
fn changes_verdict_map(kind: u16, message: &[u8]) -> bool {
    // NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_LIST_ELEM, NFTA_SET_ELEM_DATA and NFTA_DATA_VERDICT.
    const PATH_TO_VERDICT: [u16; 4] = [3, 1, 2, 2];
    const NFGENMSG_LEN: usize = 4;

    let is_element =
        matches!(i32::from(kind & 0xff), libc::NFT_MSG_NEWSETELEM | libc::NFT_MSG_DELSETELEM);
    let attributes = message.get(HEADER_LEN + NFGENMSG_LEN..).unwrap_or_default();
    is_element && has_attribute(attributes, &PATH_TO_VERDICT)
}

/// Returns whether there is a nested attribute with this path of types.
fn has_attribute(attributes: &[u8], path: &[u16]) -> bool {
    let Some((kind, rest)) = path.split_first() else { return true };
    let mut valid = NlasIterator::new(attributes).map_while(Result::ok);
    valid.any(|attribute| attribute.kind() == *kind && has_attribute(attribute.value(), rest))
}

/// Passes each queued message to `handle`, with its type. Returns whether the kernel has dropped any.
fn receive(socket: &OwnedFd, mut handle: impl FnMut(u16, &[u8])) -> bool {
    let mut buffer = [0; 1 << 14];
    let mut has_lost = false;

    for _ in 0..BURST {
        match net::recv(socket, &mut buffer[..], RecvFlags::DONTWAIT) {
            Ok((len, _)) => messages(&buffer[..len]).for_each(|(kind, bytes)| handle(kind, bytes)),
            Err(Errno::NOBUFS) => has_lost = true,
            Err(_) => break,
        }
    }
    has_lost
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{enter_namespace, sh};

    #[test]
    #[ignore = "needs root"]
    fn only_elements_with_a_verdict_change_the_firewall() {
        enter_namespace();
        sh("nft 'table ip site { chain out { }; set blocked { type ipv4_addr; }
            map marks { type ifname : mark; }; map bridges { type ifname : verdict; }; }'");
        let events = HostEvents::subscribe().unwrap();

        for (command, expected) in [
            ("add element ip site blocked { 10.0.0.1 }", false),
            ("add element ip site marks { br0 : 1 }", false),
            ("add element ip site bridges { br0 : jump out }", true),
            ("delete element ip site bridges { br0 }", true),
        ] {
            sh(&format!("nft '{command}'"));
            assert_eq!(events.wait(Duration::ZERO).firewall, expected, "{command}");
        }
    }
}
