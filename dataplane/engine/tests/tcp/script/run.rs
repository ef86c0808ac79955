//! Runs a script against a shard. The virtual clock jumps from one event to the next.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use engine::addr::Endpoint;
use engine::egress::{Egress, Outgoing};
use engine::guard::{Guard, MAX_REPLY_LEN, Verdict};
use engine::service::ByteStream;
use engine::service::external::Events;
use engine::shard::{Client, ConnectError, ConnectionId, ConnectionInfo, End, Ready, Shard};
use engine::time::Instant;
use engine::wire::checksum::finish_tcp;
use engine::wire::icmp_error::IcmpError;
use engine::wire::segment::{Segment as Received, reset_for};
use engine::wire::{Checksums, Malformed};

use super::check::{check_equal, compare, render};
use super::flow::{Flow, pattern};
use super::icmp;
use super::ip::{Family, IpFields};
use super::packet::{self, ACK, Packet, SYN};
use super::setup::{self, Setup};
use super::syntax::{
    Assertion, Command, Comparison, Connect, Content, Icmp, Inbound, Line, Number, Script, Segment,
    Service,
};

/// The start time of a script. It is a whole second, so that timers fire on whole milliseconds.
const START_US: u64 = 1_000_000;
/// The allowed error in a packet's send time, since timers fire on whole milliseconds.
const TOLERANCE_US: u64 = 1_000;
/// The number of steps at a single instant after which the shard is considered to be livelocked.
const MAX_STEPS_PER_INSTANT: usize = 10_000;
/// The maximum number of segments that a script delivers in one step.
const MAX_SEGMENTS_PER_STEP: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Normal,
    /// The shard is saved and restored before each line.
    Restored,
}

/// Runs a script once for each IP version that it supports. An error reports the failing line and the expected and
/// actual results.
pub fn run(script: &Script, mode: Mode) -> Result<(), String> {
    let families = setup::families(&script.header);
    let families = families.map_err(|error| format!("{}: {error}", script.path))?;
    families.into_iter().try_for_each(|family| run_for_family(script, mode, family))
}

fn run_for_family(script: &Script, mode: Mode, family: Family) -> Result<(), String> {
    let path = format!("{} over {}", script.path, family.name());
    let line_error = |line: &Line, error: String| {
        format!("{path}:{}: {}\n  {}", line.number, line.text, error.replace('\n', "\n  "))
    };
    let setup = Setup::new(&script.header, family).map_err(|error| format!("{path}: {error}"))?;
    let mut world = World::new(setup, mode);
    let mut lines = script.lines.iter().peekable();
    while let Some(line) = lines.next() {
        let mut together = Vec::new();
        while let Some(next) = lines.next_if(|next| next.joins_previous_step()) {
            together.push(next);
        }
        world.run(line, &together).map_err(|error| line_error(line, error))?;
    }
    let Some(last) = script.lines.last() else {
        return Err(format!("{path}: the script is empty"));
    };
    world
        .check_no_unexpected()
        .map_err(|error| line_error(last, format!("after the last line: {error}")))
}

impl Line {
    fn joins_previous_step(&self) -> bool {
        matches!(self.command, Command::Send { together: true, .. })
    }
}

impl Segment {
    /// Returns a segment without payload, with relative sequence and acknowledgment numbers.
    fn bare(flags: u8, seq: i64, ack: Option<i64>) -> Segment {
        let (seq, ack) = (Some(Number::Relative(seq)), ack.map(Number::Relative));
        Segment { flags, seq, len: Some(0), ack, ..Segment::default() }
    }
}

/// A packet that the shard sent and that no script line has matched yet.
struct Sent {
    at_us: u64,
    flow: Option<String>,
    packet: Packet,
}

#[derive(Default)]
struct Recorder {
    packets: Vec<Vec<u8>>,
}

impl Egress for Recorder {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        let mut bytes = packet.header.to_vec();
        finish_tcp(&mut bytes, packet.ip_header_len.into(), packet.payload);
        packet.payload.iter().for_each(|part| bytes.extend_from_slice(part));
        self.packets.push(bytes);
    }
}

struct World {
    setup: Setup,
    mode: Mode,
    shard: Client,
    /// The guard that screens segments as on a primary, if the script enables it.
    guard: Option<Guard>,
    now_us: u64,
    flows: BTreeMap<String, Flow>,
    sent: VecDeque<Sent>,
    malformed: BTreeMap<&'static str, u64>,
    /// The first invariant violation found in a packet that the shard sent.
    violation: Option<String>,
}

impl World {
    fn new(setup: Setup, mode: Mode) -> World {
        World {
            shard: Shard::new(0, Arc::clone(&setup.config), Arc::default()).into(),
            guard: setup.guarded.then(|| Guard::new(&setup.config, MAX_SEGMENTS_PER_STEP)),
            setup,
            mode,
            now_us: START_US,
            flows: BTreeMap::new(),
            sent: VecDeque::new(),
            malformed: BTreeMap::new(),
            violation: None,
        }
    }

    fn run(&mut self, line: &Line, together: &[&Line]) -> Result<(), String> {
        if self.mode == Mode::Restored {
            self.restore()?;
        }
        let (min, max) = line.wait_us;
        let start_us = self.now_us;
        self.add_flow(&line.flow)?;
        for other in together {
            self.add_flow(&other.flow)?;
        }
        if let Command::Expect(expected) = &line.command {
            return self.expect(&line.flow, expected, (start_us + min, start_us + max));
        }
        self.advance(start_us + min)?;
        if !matches!(line.command, Command::Drain) {
            self.check_no_unexpected()?;
        }
        self.perform(line, together)?;
        self.violation.take().map_or(Ok(()), Err)
    }

    fn perform(&mut self, line: &Line, together: &[&Line]) -> Result<(), String> {
        let name = line.flow.as_str();
        match &line.command {
            Command::Send { .. } => {
                let lines = std::iter::once(&line).chain(together.iter());
                let packets: Vec<_> =
                    lines.map(|line| self.inbound(line)).collect::<Result<_, _>>()?;
                self.deliver(&packets)
            }
            // These commands were already handled in `run`.
            Command::Expect(_) | Command::Nothing => Ok(()),
            Command::Drain => {
                self.sent.clear();
                Ok(())
            }
            Command::Handshake(syn) => self.handshake(name, syn),
            Command::Connected(response) => self.connected(name, response),
            Command::Connect(connect) => self.connect(name, connect),
            Command::Feed { from, to, each } => self.feed(name, *from, *to, *each),
            Command::PeerIsn(number) => {
                let flow = self.flow_mut(name);
                let isn = flow.peer_number(*number);
                flow.restart(isn);
                Ok(())
            }
            Command::Service(action) => self.perform_service_action(name, action),
            Command::Assert(assertion) => self.assert(name, assertion),
        }
    }

    /// Fails if the shard has violated an invariant or sent a packet that no line has matched.
    fn check_no_unexpected(&mut self) -> Result<(), String> {
        if let Some(violation) = self.violation.take() {
            return Err(violation);
        }
        match self.sent.front() {
            None => Ok(()),
            Some(sent) => Err(format!("unexpected packet {}", self.describe(sent))),
        }
    }

    fn describe(&self, sent: &Sent) -> String {
        let at = self.seconds(sent.at_us);
        match &sent.flow {
            Some(name) => format!("at {at}: [{name}] {}", render(&sent.packet, &self.flows[name])),
            None => format!("at {at}: {:?}", sent.packet),
        }
    }

    /// Formats `at_us` as seconds since the start of the script.
    fn seconds(&self, at_us: u64) -> String {
        let us = at_us - START_US;
        format!("{}.{:06}", us / 1_000_000, us % 1_000_000)
    }

    fn add_flow(&mut self, name: &str) -> Result<(), String> {
        let index = name.bytes().next().map_or(0, |letter| letter.wrapping_sub(b'a'));
        if name.len() != 1 || index >= 26 {
            return Err(format!("invalid flow name \"{name}\": expected one lowercase letter"));
        }
        let (local, remote) = self.setup.endpoints(index.into());
        let isn = self.setup.peer_isn;
        self.flows.entry(name.to_owned()).or_insert_with(|| Flow::new(local, remote, isn));
        Ok(())
    }

    fn flow_mut(&mut self, name: &str) -> &mut Flow {
        self.flows.get_mut(name).expect("a line's flows are added before it runs")
    }

    // Virtual time.

    /// Advances the clock to `at_us`, running a step at each deadline along the way.
    fn advance(&mut self, at_us: u64) -> Result<(), String> {
        let mut steps = 0;
        while let Some(due) = self.shard.next_deadline().map(Instant::as_micros) {
            if due > at_us {
                break;
            }
            steps = if due > self.now_us { 0 } else { steps + 1 };
            if steps > MAX_STEPS_PER_INSTANT {
                return Err(format!("the shard livelocked at {}", self.seconds(due)));
            }
            self.now_us = self.now_us.max(due);
            self.step(&[], |_| Ok(()))?;
        }
        self.now_us = self.now_us.max(at_us);
        Ok(())
    }

    /// Delivers `packets` in one step, then runs any work that is immediately due.
    fn deliver(&mut self, packets: &[Vec<u8>]) -> Result<(), String> {
        let mut segments: Vec<Received<'_>> = Vec::new();
        for packet in packets {
            match Received::parse(packet, Checksums::Verify) {
                Ok(segment) => segments.push(segment),
                Err(malformed) => match IcmpError::parse(packet) {
                    Ok(error) => {
                        self.shard.take_in_error(Instant::from_micros(self.now_us), &error);
                    }
                    Err(_) => *self.malformed.entry(malformed.name()).or_default() += 1,
                },
            }
        }
        self.screen(&mut segments)?;
        if !segments.is_empty() {
            self.step(&segments, |_| Ok(()))?;
        }
        self.advance(self.now_us)
    }

    /// Removes the segments that the guard rejects. The guard's replies are recorded like the shard's own.
    fn screen(&mut self, segments: &mut Vec<Received<'_>>) -> Result<(), String> {
        let now = Instant::from_micros(self.now_us);
        if self.guard.as_ref().is_some_and(|guard| guard.wants_step(&self.shard, now)) {
            self.step(&[], |_| Ok(()))?;
        }
        let Some(guard) = &mut self.guard else { return Ok(()) };
        guard.stepped();
        let mut out = Recorder::default();
        let _unmatched = self.shard.connections().look_up(segments);
        segments.retain(|segment| {
            let mut response = [0; MAX_REPLY_LEN];
            let len = match segment.is_unmatched() {
                true => match guard.screen(&self.shard, now, segment, &mut response) {
                    Verdict::Log => return true,
                    Verdict::Reply(len) => len,
                    Verdict::Reset => reset_for(segment, &mut response),
                    Verdict::Drop => 0,
                },
                false => return true,
            };
            out.packets.extend((len > 0).then(|| response[..len].to_vec()));
            false
        });
        self.collect(out);
        Ok(())
    }

    /// Runs one step: receives `segments`, calls `act` as the application, and flushes the output.
    fn step<T>(
        &mut self,
        segments: &[Received<'_>],
        act: impl FnOnce(&mut Client) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut out = Recorder::default();
        self.shard.take_in(Instant::from_micros(self.now_us), segments, &mut out);
        self.collect_events();
        let result = act(&mut self.shard);
        self.collect_events();
        self.shard.flush(&mut out);
        self.collect(out);
        result
    }

    /// Records the events that the shard delivers to the application.
    fn collect_events(&mut self) {
        while let Some(ready) = self.shard.next_ready() {
            let info = self.shard.connections().list(ready.id.0).find(|info| info.id == ready.id.0);
            let Some(info) = info else { continue };
            let flow = self.flows.values_mut().find(|flow| flow.remote == info.flow.remote);
            if let Some(flow) = flow {
                flow.events.extend(event_names(&ready));
            }
        }
    }

    fn collect(&mut self, out: Recorder) {
        for bytes in out.packets {
            let packet = match packet::decode(&bytes) {
                Ok(packet) => packet,
                Err(error) => {
                    self.violation.get_or_insert(format!("{error}: {bytes:02x?}"));
                    continue;
                }
            };
            let remote = Endpoint::new(packet.ip.destination, packet.tcp.destination_port);
            let flow = self.flows.iter_mut().find(|(_, flow)| flow.remote == remote);
            let name = flow.as_ref().map(|(name, _)| (*name).clone());
            let validated = flow
                .map_or(Ok(()), |(_, flow)| flow.observe(&packet, self.setup.config.mtu.into()));
            let sent = Sent { at_us: self.now_us, flow: name, packet };
            if let Err(error) = validated {
                let violation = format!("{error}: {}", self.describe(&sent));
                self.violation.get_or_insert(violation);
            }
            self.sent.push_back(sent);
        }
    }

    fn restore(&mut self) -> Result<(), String> {
        let mut bytes = Vec::new();
        self.shard.save(&mut bytes);
        let shard = Shard::restore(Arc::clone(&self.setup.config), Arc::default(), &bytes)
            .map_err(|error| error.to_string())?;
        if shard.full_digest() != self.shard.full_digest() {
            return Err("the restored shard's digest differs from the original's".to_owned());
        }
        self.shard = shard.into();
        Ok(())
    }

    // Packets from the peer.

    fn inbound(&mut self, line: &Line) -> Result<Vec<u8>, String> {
        let Command::Send { packet, .. } = &line.command else {
            return Err("only packets from the peer can be combined into one step".to_owned());
        };
        match packet {
            Inbound::Segment(segment) => self.peer_segment(&line.flow, segment),
            Inbound::Icmp(icmp) => self.icmp(&line.flow, icmp),
            Inbound::Raw(bytes) => Ok(bytes.clone()),
        }
    }

    fn peer_segment(&mut self, name: &str, segment: &Segment) -> Result<Vec<u8>, String> {
        let now_us = self.now_us;
        let (local, remote) = (self.setup.local, self.setup.remote);
        let flow = self.flow_mut(name);
        let content = flow.content(segment)?;
        let tcp = flow.header(segment, now_us);
        let controls = (tcp.flags & SYN != 0) as u32 + (tcp.flags & packet::FIN) as u32;
        let end = tcp.seq.wrapping_add(content.len() as u32 + controls);
        if end.wrapping_sub(flow.peer_end) as i32 > 0 {
            flow.peer_end = end;
        }
        let ip = ip_fields(segment, remote, local)?;
        let mut bytes = packet::encode(&ip, &tcp, &content);
        if segment.corruption.tcp_checksum {
            bytes[ip.header_len() + 16] ^= 0x55;
        }
        if segment.corruption.ip_checksum {
            bytes[10] ^= 0x55;
        }
        bytes.truncate(bytes.len() - segment.corruption.truncate);
        bytes.resize(bytes.len() + segment.corruption.padding, 0xee);
        Ok(bytes)
    }

    /// Builds an ICMP error that quotes a packet from the shard, whether or not that packet was really sent.
    fn icmp(&mut self, name: &str, icmp: &Icmp) -> Result<Vec<u8>, String> {
        let Setup { local, remote, extra_mtu, .. } = self.setup;
        let flow = self.flow_mut(name);
        let tcp = packet::TcpFields {
            source_port: flow.local.port,
            destination_port: flow.remote.port,
            seq: flow.shard_number(icmp.quote.seq.unwrap_or(Number::Last)),
            flags: icmp.quote.flags,
            ..packet::TcpFields::default()
        };
        let content = vec![0; icmp.quote.len.unwrap_or(0)];
        let quoted = packet::encode(&ip_fields(&icmp.quote, local, remote)?, &tcp, &content);
        let mtu = icmp.mtu + if icmp.mtu > 0 { u32::from(extra_mtu) } else { 0 };
        let ip = IpFields::new(remote, local);
        let mut bytes = icmp::encode(&ip, icmp.kind, mtu, &quoted, icmp.quoted)?;
        if icmp.badsum {
            bytes[ip.header_len() + 2] ^= 0x55;
        }
        Ok(bytes)
    }

    fn send(&mut self, name: &str, segment: &Segment) -> Result<(), String> {
        let packet = self.peer_segment(name, segment)?;
        self.deliver(&[packet])
    }

    fn handshake(&mut self, name: &str, syn: &Segment) -> Result<(), String> {
        let (window, options) = (syn.window, syn.options.clone());
        self.send(name, &Segment { window, options, ..Segment::bare(SYN, 0, None) })?;
        self.expect(name, &Segment::bare(SYN | ACK, 0, Some(1)), (self.now_us, self.now_us))?;
        self.send(name, &Segment { window, ..Segment::bare(ACK, 1, Some(1)) })
    }

    fn connected(&mut self, name: &str, response: &Segment) -> Result<(), String> {
        self.connect(name, &Connect { to: None, fails: None })?;
        let now = (self.now_us, self.now_us);
        self.expect(name, &Segment::bare(SYN, 0, None), now)?;
        let (window, options) = (response.window, response.options.clone());
        self.send(name, &Segment { window, options, ..Segment::bare(SYN | ACK, 0, Some(1)) })?;
        self.expect(name, &Segment::bare(ACK, 1, Some(1)), now)
    }

    fn feed(&mut self, name: &str, from: i64, to: i64, each: usize) -> Result<(), String> {
        for at in (from..to).step_by(each) {
            self.send(name, &Segment { len: Some(each), ..Segment::bare(ACK, at, None) })?;
            self.perform_service_action(name, &Service::Read(Content::All))?;
            self.sent.clear();
        }
        Ok(())
    }

    // Service actions.

    fn connect(&mut self, name: &str, connect: &Connect) -> Result<(), String> {
        let flow = &self.flows[name];
        let (local, mut remote) = (flow.local, flow.remote);
        if let Some(address) = connect.to {
            remote = Endpoint::new(address, remote.port);
        }
        let now = Instant::from_micros(self.now_us);
        let opened = self.step(&[], |shard| Ok(shard.open(now, local, remote, 0)))?;
        match (&connect.fails, opened) {
            (None, Ok(_)) => self.advance(self.now_us),
            (None, Err(error)) => Err(error.to_string()),
            (Some(name), Err(error)) if *name == variant_name(&error) => Ok(()),
            (Some(name), other) => Err(format!("expected {name}, got {other:?}")),
        }
    }

    fn connection(&self, name: &str) -> Option<ConnectionInfo> {
        let flow = &self.flows[name];
        self.shard
            .connections()
            .list(0)
            .find(|info| info.flow.local == flow.local && info.flow.remote == flow.remote)
    }

    fn perform_service_action(&mut self, name: &str, action: &Service) -> Result<(), String> {
        let id = ConnectionId(self.connection(name).ok_or("the flow has no connection")?.id);
        let written = self.flows[name].written.len();
        let outcome = self.step(&[], |shard| {
            let mut stream = shard.stream(id).ok_or("the connection is closed")?;
            act(&mut stream, action, written)
        })?;
        let flow = self.flow_mut(name);
        match (outcome, action) {
            (ActionOutcome::Wrote { bytes, requested }, Service::Write { takes, .. }) => {
                flow.written.extend_from_slice(&bytes);
                let (accepted, expected) = (bytes.len(), takes.unwrap_or(requested));
                if accepted != expected {
                    return Err(format!(
                        "expected the write to accept {expected} bytes, got {accepted}"
                    ));
                }
            }
            (ActionOutcome::Read(bytes), Service::Read(content)) => {
                flow.read += bytes.len();
                validate(&bytes, content, flow.read - bytes.len())?;
            }
            _ => {}
        }
        self.advance(self.now_us)
    }

    // Expectations and assertions.

    fn expect(
        &mut self,
        name: &str,
        expected: &Segment,
        (earliest_us, latest_us): (u64, u64),
    ) -> Result<(), String> {
        let is_on_flow = |sent: &Sent| sent.flow.as_deref() == Some(name);
        let deadline_us = latest_us + TOLERANCE_US;
        while !self.sent.iter().any(is_on_flow) {
            let due = self.shard.next_deadline().map(Instant::as_micros);
            let Some(due) = due.filter(|due| *due <= deadline_us) else { break };
            self.advance(due.max(self.now_us))?;
        }
        if let Some(violation) = self.violation.take() {
            return Err(violation);
        }
        let Some(at) = self.sent.iter().position(is_on_flow) else {
            return Err("expected a packet, but none was sent".to_owned());
        };
        let sent = self.sent.remove(at).expect("the index was just found");
        let text = self.describe(&sent);
        if sent.at_us + TOLERANCE_US < earliest_us || sent.at_us > deadline_us {
            let due = self.seconds(earliest_us);
            return Err(format!("expected at {due}\ngot {text}"));
        }
        let flow = self.flow_mut(name);
        let opens = expected.flags & SYN != 0 && expected.seq == Some(Number::Any);
        if opens {
            flow.iss = Some(sent.packet.tcp.seq);
        }
        compare(expected, &sent.packet, flow).map_err(|error| format!("{error}\ngot {text}"))?;
        // Advance to the send time, clamped to the expected interval. The next line's delay starts there.
        let until_us = earliest_us.max(sent.at_us.min(latest_us));
        self.advance(until_us)
    }

    /// Returns the number of readable bytes and urgent bytes in the service's stream.
    fn stream_status(&mut self, name: &str) -> Result<(usize, u32), String> {
        let id = ConnectionId(self.connection(name).ok_or("the flow has no connection")?.id);

        self.step(&[], |shard| {
            let stream = shard.stream(id).ok_or("the connection is closed")?;
            Ok((stream.readable(), stream.urgent()))
        })
    }

    fn assert(&mut self, name: &str, assertion: &Assertion) -> Result<(), String> {
        let info = self.connection(name);
        match assertion {
            Assertion::State(state) => {
                let got = info.map_or("none", |info| info.state.name());
                check_equal(state.as_str(), got)
            }
            Assertion::Events(expected) => {
                let got = std::mem::take(&mut self.flow_mut(name).events);
                let mut expected: Vec<&str> = expected.iter().map(String::as_str).collect();
                expected.retain(|event| *event != "nothing");
                expected.sort_unstable();
                check_equal(expected.join(" "), got.into_iter().collect::<Vec<_>>().join(" "))
            }
            Assertion::Readable(expected) => {
                let (readable, _) = self.stream_status(name)?;
                check_equal(*expected, readable)
            }
            Assertion::Urgent(expected) => {
                let (_, urgent) = self.stream_status(name)?;
                check_equal(*expected, urgent as usize)
            }
            Assertion::Counter(counter, comparison) => {
                let guard = self.guard.as_ref().map(|guard| guard.of_service(0).0);
                let found = self.shard.stats().iter().find(|(name, _)| name == counter);
                let in_guard = || Some(guard?.iter().find(|(name, _)| name == counter)?.1);
                let found = found.map(|(_, value)| value).or_else(in_guard);
                comparison.check(found.ok_or_else(|| format!("unknown counter {counter}"))?)
            }
            Assertion::Malformed(kind, comparison) => {
                if !Malformed::ALL.iter().any(|known| known.name() == kind) {
                    return Err(format!("unknown kind of malformed packet {kind}"));
                }
                comparison.check(self.malformed.get(kind.as_str()).copied().unwrap_or(0))
            }
            Assertion::Info(field, comparison) => {
                comparison.check(info_field(&info.ok_or("the flow has no connection")?, field)?)
            }
            Assertion::Memory(field, comparison) => {
                let memory = self.shard.memory();
                comparison.check(match field.as_str() {
                    "connections" => memory.connections.into(),
                    "half_open" => memory.half_open.into(),
                    "pool_used" => memory.pool_used.into(),
                    "sent_used" => memory.sent_used.into(),
                    other => return Err(format!("unknown memory field {other}")),
                })
            }
        }
    }
}

impl Comparison {
    fn check(&self, got: u64) -> Result<(), String> {
        let satisfied = match self.relation.as_str() {
            "at-least" => got >= self.value,
            "at-most" => got <= self.value,
            _ => got == self.value,
        };
        if satisfied {
            Ok(())
        } else {
            Err(format!(
                "expected a value matching \"{} {}\", got {got}",
                self.relation, self.value
            ))
        }
    }
}

/// The result of a service action.
enum ActionOutcome {
    Nothing,
    Wrote { bytes: Vec<u8>, requested: usize },
    Read(Vec<u8>),
}

/// Performs a service action on `stream`. `written` is the number of bytes that were written earlier.
fn act(
    stream: &mut impl ByteStream,
    action: &Service,
    written: usize,
) -> Result<ActionOutcome, String> {
    match action {
        Service::Write { content, .. } => {
            let mut bytes = match content {
                Content::Bytes(bytes) => bytes.clone(),
                Content::Len(len) => (written..written + len).map(pattern).collect(),
                Content::All => {
                    return Err(
                        "invalid write: expected a byte count or a quoted string".to_owned()
                    );
                }
            };
            let requested = bytes.len();
            let accepted = stream.write(&bytes);
            bytes.truncate(accepted);
            return Ok(ActionOutcome::Wrote { bytes, requested });
        }
        Service::Read(content) => {
            let len = match content {
                Content::Len(len) => *len,
                Content::Bytes(bytes) => bytes.len(),
                Content::All => stream.readable(),
            };
            let mut bytes = vec![0; len];
            let read = stream.peek(0, &mut bytes);
            stream.consume(read);
            bytes.truncate(read);
            return Ok(ActionOutcome::Read(bytes));
        }
        Service::Close => stream.close(),
        Service::Abort => stream.abort(),
    }
    Ok(ActionOutcome::Nothing)
}

/// Checks that `bytes`, which were read at stream offset `at`, match the expected content.
fn validate(bytes: &[u8], content: &Content, at: usize) -> Result<(), String> {
    let expected: Vec<u8> = match content {
        Content::Bytes(expected) => expected.clone(),
        Content::Len(len) => (at..at + len).map(pattern).collect(),
        Content::All => return Ok(()),
    };
    if bytes.len() < expected.len() {
        return Err(format!("expected {} bytes, got {}", expected.len(), bytes.len()));
    }
    let same = expected.iter().zip(bytes).take_while(|(a, b)| a == b).count();
    if same == bytes.len() { Ok(()) } else { Err(format!("content mismatch at byte {same}")) }
}

fn ip_fields(segment: &Segment, source: IpAddr, destination: IpAddr) -> Result<IpFields, String> {
    let ip = &segment.ip;
    let source = ip.source.unwrap_or(source);
    let destination = ip.destination.unwrap_or(destination);
    let uses_ipv4_fields =
        ip.fragment.is_some() || !ip.options.is_empty() || segment.corruption.ip_checksum;
    let uses_ipv6_fields = ip.flow_label.is_some() || !ip.extensions.is_empty();
    let family = Family::of(source);
    let wrong_family = if family == Family::V4 { uses_ipv6_fields } else { uses_ipv4_fields };
    if wrong_family || Family::of(destination) != family {
        return Err(format!(
            "the segment has an address or attribute that is invalid for {}",
            family.name()
        ));
    }
    let mut fields = IpFields::new(source, destination);
    fields.traffic_class = ip.dscp.unwrap_or(0) << 2 | ip.ecn.unwrap_or(0);
    fields.ttl = ip.ttl.unwrap_or(fields.ttl);
    fields.fragment = ip.fragment.unwrap_or(fields.fragment);
    fields.options.clone_from(&ip.options);
    fields.flow_label = ip.flow_label.unwrap_or(0);
    fields.extensions.clone_from(&ip.extensions);
    Ok(fields)
}

/// Returns the script names of the events in `ready`.
fn event_names(ready: &Ready) -> impl Iterator<Item = &'static str> {
    let events = [
        (Events::OPENED, "opened"),
        (Events::READABLE, "readable"),
        (Events::WRITABLE, "writable"),
        (Events::PEER_CLOSED, "peer-closed"),
        (Events::TIMER, "timer"),
        (Events::URGENT, "urgent"),
    ];
    let end = ready.end.map(|end| match end {
        End::Closed => "closed",
        End::Refused => "refused",
        End::Reset => "reset",
        End::TimedOut => "timed-out",
        End::Aborted => "aborted",
    });
    let delivered = ready.events;
    events
        .into_iter()
        .filter(move |(event, _)| delivered.has(*event))
        .map(|(_, name)| name)
        .chain(end)
}

fn variant_name(error: &ConnectError) -> String {
    let debug = format!("{error:?}");
    debug.split('(').next().unwrap_or_default().to_owned()
}

fn info_field(info: &ConnectionInfo, field: &str) -> Result<u64, String> {
    Ok(match field {
        "recv_queue" => info.recv_queue,
        "send_queue" => info.send_queue,
        "srtt_us" => info.srtt_us.into(),
        "rttvar_us" => info.rttvar_us.into(),
        "rto_us" => info.rto_us,
        "cwnd" => info.cwnd.into(),
        "ssthresh" => info.ssthresh.into(),
        "in_flight" => info.in_flight.into(),
        "retransmissions" => info.retransmissions.into(),
        "mss" => info.mss.into(),
        "send_window" => info.send_window.into(),
        "recv_window" => info.recv_window.into(),
        "bytes_in" => info.bytes_in,
        "bytes_out" => info.bytes_out,
        other => return Err(format!("unknown connection field {other}")),
    })
}
