//! Checks that a connection obeys the path MTU that routers report.

use std::net::IpAddr;

use super::Key;
use super::segment::Segment;
use crate::time::{MS, S};
use crate::wire::{ICMP, ICMPV6, Packet, be16, be32};

/// Time after an ICMP error by which the node's last oversized packet must have left the gate.
const GRACE_NS: u64 = 3 * S;
/// Time after which a larger packet may be tried again. RFC 1191 section 6.3 specifies a longer time, but the stack
/// probes after one minute if no router had reported an MTU before.
const REPROBE_NS: u64 = 50 * S;

/// The observed path MTU and flow label of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Path {
    reported: Option<MtuReport>,
    flow_label: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
struct MtuReport {
    mtu: usize,
    at_ns: u64,
    incarnation: u64,
}

impl Path {
    /// Records that a router reported the path MTU to this incarnation.
    pub fn reported(&mut self, now_ns: u64, mtu: usize, incarnation: u64) {
        self.reported = Some(MtuReport { mtu, at_ns: now_ns, incarnation });
    }

    /// Checks the size and flow label of a segment that the service sends.
    ///
    /// # Errors
    /// Fails if the flow label changed or the packet exceeds the reported path MTU.
    pub fn check_sent(
        &mut self,
        now_ns: u64,
        segment: &Segment,
        incarnation: u64,
    ) -> Result<(), String> {
        // A flow keeps its label (RFC 6437 section 2), even across a takeover.
        let label = *self.flow_label.get_or_insert(segment.flow_label);
        if label != segment.flow_label {
            return Err(format!("flow label changed from its initial value {label:#x}"));
        }
        let Some(reported) = self.reported.filter(|reported| reported.incarnation == incarnation)
        else {
            return Ok(());
        };
        let elapsed_ns = now_ns.saturating_sub(reported.at_ns);
        if segment.packet_len > reported.mtu && (GRACE_NS..REPROBE_NS).contains(&elapsed_ns) {
            return Err(format!(
                "packet of {} bytes sent {} ms after a router reported a path MTU of {}",
                segment.packet_len,
                elapsed_ns / MS,
                reported.mtu
            ));
        }
        Ok(())
    }
}

/// Parses an ICMP "packet too big" error. Returns the connection, the quoted sequence number, and the MTU or 0.
pub(super) fn too_big(frame: &[u8]) -> Option<(Key, u32, usize)> {
    let packet = Packet::parse(frame).ok()??;
    let message = packet.payload.get(..8)?;
    let mtu = match (packet.protocol, message[0], message[1]) {
        (ICMP, 3, 4) => be32(message, 4) & 0xffff,
        (ICMPV6, 2, _) => be32(message, 4),
        _ => return None,
    };
    packet.verify_checksum().ok()?;
    let quoted = &packet.payload[8..];
    let (addresses, ports_at) = if packet.protocol == ICMP { (16, 20) } else { (24, 40) };
    let ports = quoted.get(ports_at..ports_at + 8)?;
    let client = match packet.source {
        IpAddr::V4(_) => IpAddr::from(<[u8; 4]>::try_from(&quoted[addresses..ports_at]).ok()?),
        IpAddr::V6(_) => IpAddr::from(<[u8; 16]>::try_from(&quoted[addresses..ports_at]).ok()?),
    };
    Some(((client, be16(ports, 2), be16(ports, 0)), be32(ports, 4), mtu as usize))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{Frame, Router};

    #[test]
    fn icmp_error_identifies_the_connection() {
        for (kind, client, head) in [([8, 0], "10.77.0.10", 20), ([0x86, 0xdd], "fd4d::a", 40)] {
            let client: IpAddr = client.parse().unwrap();
            let mut ip = vec![0; head];
            match client {
                IpAddr::V4(v4) => {
                    ip[0] = 0x45;
                    ip[2..4].copy_from_slice(&1420_u16.to_be_bytes());
                    ip[9] = 6;
                    ip[16..].copy_from_slice(&v4.octets());
                }
                IpAddr::V6(v6) => {
                    ip[0] = 0x60;
                    ip[4..6].copy_from_slice(&1400_u16.to_be_bytes());
                    ip[6] = 6;
                    ip[24..].copy_from_slice(&v6.octets());
                }
            }
            let tcp = [&[0, 80, 0x9c, 0x40][..], &[0; 1396]].concat();
            let mut frame = [&[2; 12][..], &kind, &ip, &tcp].concat();
            crate::wire::set_ecn(&mut frame, 0);
            let reported = Router::ReportsMtu.icmp_error(&Frame::new(frame), 1300).unwrap();
            assert_eq!(too_big(&reported.bytes), Some(((client, 40_000, 80), 0, 1300)));
        }
    }

    #[test]
    fn reported_mtu_applies_for_a_limited_time() {
        let segment = |packet_len| Segment { packet_len, ..Segment::default() };
        let mut path = Path::default();
        path.reported(S, 1300, 1);
        assert!(path.check_sent(2 * S, &segment(1500), 1).is_ok(), "still within the grace period");
        assert!(path.check_sent(5 * S, &segment(1300), 1).is_ok());
        assert!(path.check_sent(5 * S, &segment(1301), 1).is_err());
        assert!(
            path.check_sent(5 * S, &segment(1301), 2).is_ok(),
            "incarnation 2 did not receive the error"
        );
        assert!(path.check_sent(99 * S, &segment(1500), 1).is_ok());
    }

    #[test]
    fn flow_label_must_not_change() {
        let segment = |flow_label| Segment { flow_label, ..Segment::default() };
        let mut path = Path::default();
        assert!(path.check_sent(0, &segment(7), 1).is_ok());
        assert!(path.check_sent(0, &segment(8), 2).is_err());
    }
}
