//! Sends a TCP segment through the host's routing and firewall, and observes where it would leave.
//!
//! ```text
//!  inbound:   device --tc--> uplink --> routing, firewall --> device --x
//!  outbound:  device -----------------> routing, firewall --> uplink --x
//! ```
//!
//! The last rule of the node's nftables table recognizes a probe by its sequence and acknowledgment numbers, logs it to
//! this module, and drops it. No probe therefore reaches the network or the node, and no connection is tracked.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::Context;
use engine::wire::ethernet::{self, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Mac};
use engine::wire::{checksum, ipv4, ipv6};
use nix::sys::socket::{LinkAddr, MsgFlags, sendto};
use socket2::{Domain, Socket, Type};

use crate::netlink::capture::{Capture, Captured};
use crate::netlink::tc;
use crate::{Attachment, Topology};

const TCP_HEADER_LEN: usize = 20;
const TCP: u8 = libc::IPPROTO_TCP as u8;
const HOPS: u8 = 64;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// The kernel normally forwards a packet before `sendto` returns. A round waits for up to six batches.
const TIMEOUT: Duration = Duration::from_millis(40);

#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub is_syn: bool,
    /// The interface on which the probe arrives, or `None` if it comes from the node.
    pub ingress: Option<u32>,
}

#[derive(Debug)]
pub(super) struct Wire {
    /// A packet socket on the node's end of the device.
    socket: Socket,
    link: LinkAddr,
    capture: Capture,
    device: u32,
    mac: Mac,
    tag: [u8; 8],
    /// The interfaces for which filters were added, and the number of filter objects that the kernel then listed.
    filters: (BTreeSet<u32>, usize),
    next_id: u16,
}

impl Wire {
    pub fn open(attachment: &Attachment) -> anyhow::Result<Wire> {
        let plan = attachment.plan();
        let tag = plan
            .probe_tag
            .context("the kernel lacks the module nfnetlink_log, or its group is in use")?;
        let open = || {
            let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
            let mut interfaces =
                nix::ifaddrs::getifaddrs()?.filter(|entry| entry.interface_name == plan.device);
            let link = interfaces.find_map(|entry| entry.address?.as_link_addr().copied());
            anyhow::Ok((socket, link.context("the device has disappeared")?))
        };
        let (socket, link) = attachment.enter(open)??;
        Ok(Wire {
            socket,
            link,
            capture: Capture::open(plan.port)?,
            device: attachment.device(),
            mac: Mac(plan.mac),
            tag: tag.to_be_bytes(),
            filters: Default::default(),
            next_id: 0,
        })
    }

    /// Returns, for each probe, the interface on which it would have left unchanged.
    pub fn send(
        &mut self,
        probes: &[Probe],
        topology: &Topology,
    ) -> anyhow::Result<Vec<Option<u32>>> {
        if probes.is_empty() {
            return Ok(Vec::new());
        }
        self.update_filters(probes, topology)
            .context("cannot add a tc filter, which needs the modules cls_u32 and act_mirred")?;
        let (mut results, mut pending) = (vec![None; probes.len()], BTreeMap::new());
        let mut note = |all: Vec<Captured>, pending: &mut BTreeMap<_, usize>| {
            for Captured { interface, packet } in all {
                if let Some(index) =
                    identity(&packet).and_then(|identity| pending.remove(&identity))
                {
                    results[index] = Some(interface);
                }
            }
        };
        for (index, probe) in probes.iter().enumerate() {
            self.next_id = self.next_id.wrapping_add(1);
            let Some(frame) = self.frame(probe) else { continue };
            pending
                .extend(identity(&frame[ethernet::HEADER_LEN..]).map(|identity| (identity, index)));
            let _failed = sendto(self.socket.as_raw_fd(), &frame, &self.link, MsgFlags::empty());
            note(self.capture.receive(Duration::ZERO), &mut pending);
        }
        let deadline = Instant::now() + TIMEOUT;
        while !pending.is_empty() && Instant::now() < deadline {
            note(self.capture.receive(deadline - Instant::now()), &mut pending);
        }
        Ok(results)
    }

    fn update_filters(&mut self, probes: &[Probe], topology: &Topology) -> io::Result<()> {
        let (known, count) = &mut self.filters;
        let mut wanted = BTreeSet::from_iter(probes.iter().filter_map(|probe| probe.ingress));
        if !wanted.is_subset(known) || *count == 0 || tc::count_redirects(self.device)? != *count {
            wanted.extend(known.iter().filter(|index| topology.at(**index).is_some()));
            let redirects = wanted.iter().map(|index| (source_mac(Some(*index)), Some(*index)));
            // The last filter keeps the outbound probes from the fast path, which would send them to the network.
            tc::set_redirects(self.device, redirects.chain([(source_mac(None), None)]))?;
            (*known, *count) = (wanted, tc::count_redirects(self.device)?);
        }
        Ok(())
    }

    fn frame(&self, probe: &Probe) -> Option<Vec<u8>> {
        let len = TCP_HEADER_LEN as u16;
        let (ethertype, ip) = match (probe.source.ip(), probe.destination.ip()) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                let header = ipv4::Header { source, destination, protocol: TCP, ttl: HOPS };
                (ETHERTYPE_IPV4, header.to_bytes_without_checksum(len).to_vec())
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                let header = ipv6::Header {
                    source,
                    destination,
                    protocol: TCP,
                    hop_limit: HOPS,
                    traffic_class: 0,
                    flow_label: 0,
                };
                (ETHERTYPE_IPV6, header.to_bytes(len).to_vec())
            }
            _ => return None,
        };
        let ports = [probe.source, probe.destination].map(|end| end.port().to_be_bytes());
        let flags = [(TCP_HEADER_LEN as u8 / 4) << 4, if probe.is_syn { SYN } else { ACK }];
        // The window field identifies the probe.
        let mut packet =
            [&ip, ports.as_flattened(), &self.tag, &flags, &self.next_id.to_be_bytes(), &[0; 4]]
                .concat();
        checksum::finish_tcp(&mut packet, ip.len(), &[]);
        let link = ethernet::Header {
            destination: self.mac,
            source: Mac(source_mac(probe.ingress)),
            ethertype,
        };
        Some([&link.to_bytes()[..], &packet].concat())
    }
}

/// Returns the source address by which the filters direct a probe.
fn source_mac(ingress: Option<u32>) -> [u8; 6] {
    let [a, b, c, d] = ingress.unwrap_or(0).to_be_bytes();
    [0x06, b'p', a, b, c, d]
}

/// Returns the addresses, the ports and the window of a probe.
fn identity(packet: &[u8]) -> Option<Vec<u8>> {
    let (addresses, tcp) = match packet.first()? >> 4 {
        4 => (packet.get(12..ipv4::HEADER_LEN)?, &packet[ipv4::HEADER_LEN..]),
        _ => (packet.get(8..ipv6::HEADER_LEN)?, &packet[ipv6::HEADER_LEN..]),
    };
    Some([addresses, tcp.get(..4)?, tcp.get(14..16)?].concat())
}
