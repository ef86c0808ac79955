//! Invariants that must hold at all times, under any fault. The checkers rely only on network traffic and on the
//! documented behavior of the services, never on a node's internal state.
//!
//! For each segment that a node sends:
//!
//! - the size respects the MTU, any reported path MTU and the client's MSS, and the checksums are valid;
//! - the connection keeps one initial sequence number and one flow label;
//! - only received bytes are acknowledged, and neither the ACK nor the right window edge moves backward;
//! - the data fits the client's window, and a byte never changes, regardless of which node sends it;
//! - SACK blocks cover only received bytes, timestamps never decrease, and retransmission timeouts back off;
//! - an ECN mark is echoed until the client reacts, and only new data is ECN-capable.
//!
//! A forwarded packet is unchanged, except for addresses and ports ([`forwarded`]) or entirely (`direct.rs`). A
//! [late-bound](late_bound) connection also has its numbers translated.
//!
//! The rules also apply across a takeover, so they detect both the loss of acknowledged bytes and two conflicting
//! primaries. To add a rule, add a method to [`Connection`] and a test that violates the rule.

pub mod ciphertext;
pub mod connection;
mod direct;
pub mod forwarded;
pub mod header;
pub mod late_bound;
mod marks;
pub mod opened;
mod path;
mod ranges;
mod raw;
pub mod segment;
pub mod states;
pub mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use contract::{Directive, GateMode, Role};
use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::shard::Shard;

use crate::coverage::Coverage;
use crate::net::Frame;
use crate::plan::{VMAC, is_service_end, is_vip};
use crate::wire::Header;
use connection::{Advance, Connection, Sender, State};
use direct::Direct;
use forwarded::Forwarded;
use header::Headers;
use late_bound::{Flows, LateBound, Sent};
use opened::ActiveOpens;
use segment::{Segment, flags};

/// Identifies a connection by client address, client port and service port.
pub type Key = (IpAddr, u16, u16);

/// The connection state that a client may rely on after receiving a segment from the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Promise {
    pub flow: Flow,
    /// The client may discard the data below this sequence number. `None` for a SYN to a backend.
    pub ack: Option<SeqNumber>,
    /// The client has seen the service's data below this sequence number, so the service must be able to reproduce that
    /// data. `None` for payload under the *early* commit rule.
    pub end: Option<SeqNumber>,
    /// Whether the connection has been bound late, so that a relay cannot continue it.
    pub is_bound: bool,
}

impl Promise {
    /// Returns whether `shard` can keep this promise, or `None` if the shard does not have the connection.
    #[must_use]
    pub fn is_kept_by(&self, shard: &Shard) -> Option<bool> {
        // The only state of a forwarded connection is the choice of backend.
        let decided = shard.forwarded().return_flow(&self.flow).map(|_| true);
        decided.or_else(|| {
            let state = shard.connections().state_of(&self.flow)?;
            let has_received = self.ack.is_none_or(|ack| state.rcv_nxt.ge(ack));
            let has_sent = self.end.is_none_or(|end| state.snd_nxt.ge(end));
            Some(has_received && has_sent && !self.is_bound)
        })
    }
}

/// Tracks and checks all connections observed on the network.
#[derive(Clone, Debug, Default)]
pub struct Checker {
    connections: BTreeMap<Key, Connection>,
    /// Connections from relays to backends.
    relayed: ActiveOpens,
    /// The addresses of the backends.
    backends: Vec<IpAddr>,
    /// Whether nodes run health checks against the backends.
    health_checks: bool,
    /// Connections that are forwarded to backends.
    forwarded: Option<Forwarded>,
    late_bound: Option<LateBound>,
    /// Forwarded connections whose backends respond directly to the client.
    direct: Option<Direct>,
    /// Number of segments sent on established connections after confirmation by a backup.
    pub replicated: u32,
    /// The latest promise to a client, even if it binds no backup yet.
    pub latest_promise: Option<Promise>,
    /// Whether the service may respond to a SYN with a cookie, without keeping state.
    stateless: bool,
    /// Ports of services that send payload without waiting for log confirmation.
    early: BTreeSet<u16>,
}

/// Returns whether a frame uses the service's MAC address or one of its IP addresses as its source, including as an
/// ARP sender.
fn is_from_service(frame: &[u8]) -> bool {
    let v4 = |at: usize| frame.get(at..at + 4).and_then(|v4| <[u8; 4]>::try_from(v4).ok());
    let v6 = |at: usize| frame.get(at..at + 16).and_then(|v6| <[u8; 16]>::try_from(v6).ok());
    let from = match frame.get(12..14) {
        Some([0x08, 0x00]) => v4(26).map(IpAddr::from),
        Some([0x08, 0x06]) => v4(28).map(IpAddr::from),
        Some([0x86, 0xdd]) => v6(22).map(IpAddr::from),
        _ => None,
    };
    let is_own_segment = |header: Header| is_service_end(header.source, header.destination);
    frame.get(6..12) == Some(&VMAC.0)
        || from.is_some_and(is_vip)
        || Header::read(frame).is_some_and(is_own_segment)
}

impl Checker {
    /// Creates a checker. `stateless` allows SYN cookies, `early` lists the ports with the *early* commit rule, and
    /// `backends` lists the addresses that relays connect to.
    #[must_use]
    pub fn new(stateless: bool, early: BTreeSet<u16>, backends: Vec<IpAddr>) -> Checker {
        Checker { stateless, early, backends, ..Checker::default() }
    }

    /// Sets whether nodes run health checks against the backends from their own addresses.
    #[must_use]
    pub fn with_health_checks(self, health_checks: bool) -> Checker {
        Checker { health_checks, ..self }
    }

    /// Checks forwarded connections on a LAN with this MTU, if there are `headers` for their backends.
    #[must_use]
    pub fn with_forwarded(self, mtu: u16, headers: Option<Headers>) -> Checker {
        let forwarded = headers.clone().map(|headers| Forwarded::new(mtu, headers));
        Checker { forwarded, late_bound: headers.map(LateBound::new), ..self }
    }

    /// Sets whether the relay forwards all connections to backends that respond directly to the client.
    #[must_use]
    pub fn with_direct(self, direct: bool) -> Checker {
        Checker { direct: direct.then(Direct::default), ..self }
    }

    /// Records a frame that a node's NIC received. `handles_icmp` is set if the node must act on ICMP errors.
    pub fn node_received(
        &mut self,
        now_ns: u64,
        frame: &Frame,
        sender: Sender,
        handles_icmp: bool,
    ) {
        if let Some(direct) = &mut self.direct {
            direct.received(&frame.bytes);
        }
        if let Some(forwarded) = &mut self.forwarded {
            forwarded.received(&frame.bytes);
        }
        if let Some(late_bound) = &mut self.late_bound {
            late_bound.received(&frame.bytes);
        }
        if frame.damaged {
            return;
        }
        if let Some((key, seq, mtu)) = path::too_big(&frame.bytes) {
            if let Some(connection) = self.connections.get_mut(&key) {
                connection.on_too_big(now_ns, seq, mtu, handles_icmp.then_some(sender.incarnation));
            }
            return;
        }
        let Ok(Some(segment)) = Segment::parse(&frame.bytes) else { return };
        self.relayed.note_end(&segment);
        let is_syn = segment.has(flags::SYN) && !segment.has(flags::ACK);
        // A node may respond to a retransmitted SYN itself, even though it forwarded the original.
        let is_forwarded =
            !is_syn && self.forwarded.as_ref().is_some_and(|forwarded| forwarded.matches(&segment));
        let is_direct =
            self.direct.is_some() && Direct::matches((segment.source, segment.destination));
        if !is_service_end(segment.destination, segment.source) || is_forwarded || is_direct {
            return;
        }
        if self.backends.contains(&segment.source.0) {
            return self.relayed.on_received(now_ns, &segment, sender);
        }
        let key = (segment.source.0, segment.source.1, segment.destination.1);
        match self.connections.get_mut(&key) {
            Some(connection) if !is_syn || connection.is_opened_by(&segment) => {
                connection.on_received(&segment);
                if self.stateless {
                    connection.on_cookie_ack(&segment);
                }
            }
            _ if is_syn => {
                let connection = Connection::new(&segment, sender);
                self.connections.insert(key, connection);
            }
            _ => {}
        }
    }

    /// Checks a frame that a node sends on the service LAN. Returns any new promise that also binds the backups.
    /// `paired` has the flows of the frame's connection, if the node has bound it late.
    ///
    /// # Errors
    /// Fails if the frame violates an invariant.
    pub fn node_sent(
        &mut self,
        now_ns: u64,
        (frame, paired): (&[u8], Option<Flows>),
        mtu: u16,
        directive: &Directive,
        incarnation: u64,
        coverage: &Coverage,
    ) -> Result<Option<Promise>, String> {
        if is_from_service(frame) && !matches!(directive.role, Role::Primary(_)) {
            return Err("non-primary node sent a frame from a service address".to_owned());
        }
        if frame.len() > usize::from(mtu) + 14 {
            return Err(format!("frame of {} bytes exceeds the MTU of {mtu}", frame.len()));
        }
        // The checker of forwarded connections claims some of a relay's RSTs.
        if Header::read(frame).is_some_and(|header| header.has(flags::FIN | flags::RST))
            && let Ok(Some(segment)) = Segment::parse(frame)
        {
            self.relayed.note_end(&segment);
        }

        let confirmed = directive.role == Role::Primary(GateMode::Confirmed);
        match self.check_late_bound(frame, paired)? {
            Sent::Unbound => {}
            Sent::Binds([(local, remote), _]) => {
                coverage.count("late binding", "bound");
                let [local, remote] = [local, remote].map(|(ip, port)| Endpoint::new(ip, port));
                let flow = Flow { local, remote };
                self.latest_promise = Some(Promise { flow, ack: None, end: None, is_bound: true });
                return Ok(self.latest_promise.filter(|_| confirmed));
            }
            Sent::Bound => {
                late_bound::count(frame, coverage);
                return Ok(None);
            }
        }
        if self.check_forwarded(frame, directive)? {
            coverage.count("service", "forwarded segment");
            // A forwarded SYN promises that the choice of backend has been replicated.
            let is_syn = |segment: &Segment| segment.has(flags::SYN) && !segment.has(flags::ACK);
            let syn = Segment::parse(frame).ok().flatten().filter(is_syn).filter(|_| confirmed);
            return Ok(syn.map(|syn| syn.promise(false)));
        }
        let Some(segment) = Segment::parse(frame)? else { return Ok(None) };
        // After a switchover, the old primary forwards late client segments to the new primary. The last of these can
        // leave after the directive to forward them has ended.
        if !matches!(directive.role, Role::Primary(_))
            && is_service_end(segment.destination, segment.source)
        {
            coverage.count("service", "segment forwarded to the new primary");
            return Ok(None);
        }
        if self.health_checks
            && !is_service_end(segment.source, segment.destination)
            && self.backends.contains(&segment.destination.0)
        {
            coverage.count("service", "health check segment");
            let error = "health check sent by a node that must be silent";
            return if directive.silent { Err(error.to_owned()) } else { Ok(None) };
        }
        if !is_service_end(segment.source, segment.destination) {
            return Err(format!(
                "segment sent from an address that is not a VIP: {}",
                segment.describe()
            ));
        }
        if let Some(late_bound) = &mut self.late_bound {
            late_bound.terminated(&segment);
        }
        let key = (segment.destination.0, segment.destination.1, segment.source.1);
        let sender = Sender { epoch: directive.epoch.0, incarnation };
        if self.backends.contains(&segment.destination.0) {
            let advance = self.relayed.check_sent(now_ns, &segment, sender, coverage);
            let advance = advance.map_err(|error| format!("{error}\n  {}", segment.describe()))?;
            let promises = confirmed && (advance.acknowledged || advance.sent);
            return Ok(promises.then(|| segment.promise(false)));
        }
        let mut shared = false;
        let result = match self.connections.get_mut(&key) {
            Some(connection) => {
                connection.early = self.early.contains(&segment.source.1);
                shared = confirmed && connection.state >= State::Established;
                self.replicated += u32::from(shared);
                if self.stateless && segment.has(flags::SYN) {
                    connection.forget_unacked_offer();
                    if connection.is_late_cookie(&segment) {
                        coverage.count("service", "second cookie for a late duplicate SYN");
                        return Ok(None);
                    }
                }
                connection.check_sent(now_ns, &segment, sender, coverage)
            }
            None if segment.has(flags::RST) => Ok(Advance::default()),
            None => Err("segment sent on an unknown connection".to_owned()),
        };
        let advance = result.map_err(|error| format!("{error}\n  {}", segment.describe()))?;
        let early = self.early.contains(&segment.source.1);
        let binds = !early || segment.has(flags::SYN | flags::FIN);
        let promises = advance.acknowledged || advance.sent && binds;
        // A SYN cookie leaves no state that could keep a promise.
        if promises && !segment.has(flags::SYN) {
            self.latest_promise = Some(segment.promise(early));
        }
        Ok((promises && shared).then(|| segment.promise(early)))
    }

    /// Checks a frame that a backup's kernel sends in routed mode.
    ///
    /// # Errors
    /// Fails unless the frame comes from the other endpoint of a forwarded connection. Only a primary may send a RST.
    pub fn backup_forwarded(&mut self, frame: &[u8], paired: Option<Flows>) -> Result<(), String> {
        let is_forwarded = self.check_late_bound(frame, paired)? != Sent::Unbound
            || self.forwarded.as_mut().map_or(Ok(false), |forwarded| forwarded.sent(frame))?;
        let is_plain = Header::read(frame)
            .is_none_or(|header| !header.has(flags::SYN | flags::FIN | flags::RST));
        (is_forwarded && is_plain)
            .then_some(())
            .ok_or_else(|| "a backup forwarded a packet that needs the primary".into())
    }

    /// Checks a frame if it belongs to a late-bound connection, to which the general rules then no longer apply.
    fn check_late_bound(&mut self, frame: &[u8], paired: Option<Flows>) -> Result<Sent, String> {
        let Some(late_bound) = &mut self.late_bound else { return Ok(Sent::Unbound) };
        let sent = late_bound.sent(frame, paired)?;

        if let Sent::Binds([(vip, client), backend]) = sent {
            self.relayed.hand_over(&backend);
            if let Some(connection) = self.connections.get_mut(&(client.0, client.1, vip.1)) {
                connection.hand_over();
            }
        }
        Ok(sent)
    }

    /// Checks a frame if it belongs to a forwarded connection. Returns whether it does.
    fn check_forwarded(&mut self, frame: &[u8], directive: &Directive) -> Result<bool, String> {
        match (&mut self.direct, &mut self.forwarded) {
            // An old primary forwards late segments to the new primary, so check only the current primary.
            (Some(direct), _) if matches!(directive.role, Role::Primary(_)) => direct.sent(frame),
            (_, Some(forwarded)) => forwarded.sent(frame),
            _ => Ok(false),
        }
    }

    /// Returns the number of client bytes that the service has acknowledged. The client never retransmits them.
    #[must_use]
    pub fn bytes_acked(&self, key: &Key) -> u64 {
        // The SYN also consumes a sequence number.
        let connection = self.connections.get(key);
        connection.map_or(0, |connection| connection.acknowledged().saturating_sub(1))
    }

    /// Returns whether a client's connection has been bound late.
    #[must_use]
    pub fn is_bound(&self, key: &Key) -> bool {
        self.connections.get(key).is_some_and(|connection| connection.is_bound)
    }

    /// Forgets the retransmissions seen so far on all connections.
    pub fn restart_backoff(&mut self) {
        self.connections
            .values_mut()
            .chain(self.relayed.connections_mut())
            .for_each(Connection::restart_backoff);
    }

    /// Adds the final state of each connection to the coverage table.
    pub fn count_states(&self, coverage: &Coverage) {
        for connection in self.connections.values() {
            let state = format!("{:?}", connection.state);
            coverage.count("final connection state", &state);
        }
    }
}
